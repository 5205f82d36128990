import t from "tap";
import { parseClusterKey } from "../../../agent/cli/agent-settings.ts";
import { ConfigError, nearestWord } from "../../../agent/core/config/config-error.ts";
import { parseDuration } from "../../../agent/core/config/duration.ts";
import { loadSettings, type SettingsInput } from "../../../agent/core/config/load-settings.ts";
import { formatHostPort, isLoopbackHost, parseHostPort } from "../../../agent/core/config/setting-kind.ts";
import { SETTINGS, type Setting, type Settings, variableOf } from "../../../agent/core/config/settings.ts";
import { fc } from "../../harness/fast-check.ts";

function load(input: Partial<SettingsInput> & { readonly yaml?: string }): Settings {
  const { yaml, ...rest } = input;
  return loadSettings({
    flags: yaml === undefined ? {} : { config: "/etc/trivet.yaml" },
    env: {},
    machine: { hostname: "box-7" },
    readFile: () => yaml ?? "",
    ...rest,
  }).settings;
}

/** The problems as `source: found` lines. */
function problemsOf(run: () => unknown): string[] {
  try {
    run();
  } catch (error) {
    if (error instanceof ConfigError) return error.problems.map(({ source, found }) => `${source}: ${found}`);
    throw error;
  }
  return [];
}

t.test("loadSettings() has a default for everything", async (t) => {
  t.same(load({}), {
    data: "/var/lib/trivet",
    timeZone: null,
    name: "box-7",
    cluster: "trivet",
    key: null,
    token: null,
    tokenFile: null,
    http: { host: "127.0.0.1", port: 4001 },
    httpTokens: "off",
    socket: null,
    siteFile: null,
    fleetKeepaliveS: 300,
    remoteAccess: "on",
    tunnelBytesPerS: 262_144,
    httpAdmin: "off",
    httpOrigins: [],
    appDirectory: null,
    updateChannel: null,
    updateWindow: null,
    restartAttempt: 1,
    updateBytesPerS: 1024 * 1024,
    artifactKeys: "/etc/trivet/artifact-keys",
    installerSocket: "/run/trivet-update.sock",
    https: null,
    etcd: null,
    etcdSocket: null,
    siteAddress: null,
    kubernetes: "auto",
    kubernetesDatastore: [],
    kubernetesClusterCidr: "10.42.0.0/16",
    kubernetesServiceCidr: "10.43.0.0/16",
    kubernetesNames: [],
    kubernetesAudit: "off",
    addons: null,
    metricsTo: null,
    dnsForwarders: [],
    dnsHosts: [],
    httpsCert: null,
    httpsKey: null,
    mqtt: { host: "127.0.0.1", port: 1883 },
    deviceMqtt: null,
    devicePacketBytes: 1_048_576,
    deviceConnections: 2_000,
    devicePacketsPerS: 2_000,
    deviceSubscriptions: 20_000,
    deviceSessions: 10_000,
    deviceRetainedBytes: 33_554_432,
    certificateLifeS: 90 * 86_400,
    peers: [],
    peerCa: null,
    discovery: "off",
    bootstrapExpect: 1,
    heartbeatMs: 150,
    idleHeartbeatMs: 1_000,
    electionTimeoutMs: 900,
    electionTimeoutMsMax: 10_000,
    logRetainBytes: 8 * 1024 * 1024,
    requestTimeoutMs: 10_000,
    requestTimeoutMsMax: 60_000,
    queryTimeoutMs: 10_000,
    bodyBytesMax: 4 * 1024 * 1024,
    diskWatermarkBytes: 64 * 1024 * 1024,
    etcdQuotaBytes: 2 * 1024 * 1024 * 1024,
    upgradeDelayS: 3_600,
    capture: null,
    streamLimitBytes: 128 * 1024 * 1024,
    backupDirectory: null,
    backupTo: null,
    backupPassword: null,
    backupIntervalS: 86_400,
    backupKeep: 7,
    voter: "auto",
    labels: {},
    logLevel: "info",
  });
});

t.test("loadSettings() derives a node name from any host name", async (t) => {
  const pattern = /^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$/;
  const isNamed = (hostname: string): boolean => pattern.test(load({ machine: { hostname } }).name);
  await t.resolves(fc.assert(fc.property(fc.string(), isNamed)));
});

t.test("loadSettings() prefers the flag, then the variable, then the file, then the default", async (t) => {
  const sources = { flag: "shop-1", env: "shop-2", file: "shop-3" };
  const property = fc.property(fc.boolean(), fc.boolean(), fc.boolean(), (flag, env, file) => {
    const { settings } = loadSettings({
      flags: { config: "f.yaml", ...(flag ? { name: sources.flag } : {}) },
      env: env ? { TRIVET_NAME: sources.env } : {},
      readFile: () => (file ? `name: ${sources.file}` : ""),
      machine: { hostname: "box-7" },
    });
    const expected = flag ? sources.flag : env ? sources.env : file ? sources.file : "box-7";
    return settings.name === expected;
  });
  await t.resolves(fc.assert(property));
});

t.test("loadSettings() treats an empty variable as unset", async (t) => {
  t.equal(load({ env: { TRIVET_HTTP: "", TRIVET_CONFIG: "" } }).http.port, 4001);
});

t.test("loadSettings() reads the same values from flags, variables and the file", async (t) => {
  const settings = {
    http: { host: "::1", port: 0 },
    mqtt: null,
    peers: [
      { url: "mqtt://127.0.0.1:1884", login: { user: "a", password: "b,c@" } },
      { url: "mqtt://localhost:1883", login: null },
    ],
    bootstrapExpect: 3,
    logLevel: "debug",
  };
  const texts = { key: "k", http: "[::1]:0", mqtt: "off", "bootstrap-expect": "3", "log-level": "debug" };
  const peers = ["mqtt://a:b%2Cc%40@127.0.0.1:1884/", "mqtt://localhost", "mqtt://127.0.0.1:1884"];
  t.match(load({ flags: { ...texts, peer: peers } }), settings);
  const env = Object.entries({ ...texts, peer: peers.join(", ") }).map(([name, text]) => [
    variableOf(name),
    text,
  ]);
  t.match(load({ env: Object.fromEntries(env) }), settings);
  const yaml = `
    key: k
    http: "[::1]:0"
    mqtt: off
    bootstrap-expect: 3
    log-level: debug
    peer: [${peers.map((peer) => JSON.stringify(peer)).join(", ")}]
  `;
  t.match(load({ yaml }), settings);
});

t.test("loadSettings() reads labels from flags, a variable, and a map in the file", async (t) => {
  const labels = { domain: "rack-2", floor: "3" };
  t.strictSame(load({ flags: { label: ["domain=rack-2", "floor=3"] } }).labels, labels);
  t.strictSame(load({ env: { TRIVET_LABEL: "domain=rack-2, floor=3" } }).labels, labels);
  t.strictSame(load({ yaml: "labels:\n  domain: rack-2\n  floor: 3\nvoter: never" }), {
    ...load({}),
    labels,
    voter: "never",
  });
  const plain = [
    "08",
    "007",
    "1.10",
    "1e3",
    "0x10",
    "1_000",
    "no",
    "on",
    "null",
    "true",
    "2026-12-24",
    "0.0",
  ];
  for (const value of plain) {
    const { labels, name, cluster } = load({
      yaml: `labels: {domain: ${value}}\nname: ${value}\ncluster: ${value}`,
    });
    t.strictSame({ domain: labels["domain"], name, cluster }, { domain: value, name: value, cluster: value });
  }
  t.match(
    problemsOf(() => load({ yaml: "labels: {domain: ~}\nname: ~" })),
    [/^name in .*"~"/, /^labels in .*"~"/],
  );
  const numbers = "heartbeat-ms: 1e2\nbody-limit: 0x10000\nbackup-keep: 5";
  t.match(load({ yaml: numbers }), { heartbeatMs: 100, bodyBytesMax: 65536, backupKeep: 5 });
  t.match(load({ yaml: "mqtt: False\nhttps: OFF\nsocket: FALSE" }), {
    mqtt: null,
    socket: null,
  });
  for (const nothing of ["null", "~", "Null", ""])
    t.throws(() => load({ yaml: `backup-dir: ${nothing}` }), { message: /backup-dir/ }, nothing);
  t.match(load({ yaml: "mqtt: false\nhttps: off\nsocket: false" }), {
    mqtt: null,
    https: null,
    socket: null,
  });
  for (const wrong of [
    "domain",
    "domain=",
    "=a",
    "Domain=a",
    "domain=a b",
    "domain=a=b",
    `a=${"x".repeat(64)}`,
  ])
    t.match(
      problemsOf(() => load({ flags: { label: [wrong] } })),
      [/^--label: /],
      wrong,
    );
  t.match(
    problemsOf(() => load({ yaml: "labels: {domain: [a]}" })),
    [/^labels in /],
  );
  t.throws(() => load({ yaml: "label: {domain: a}" }), { message: /did you mean "labels"/ });
});

t.test("loadSettings() names every problem at once, with its source", async (t) => {
  const run = (): Settings =>
    load({
      flags: { config: "a.yaml", http: "nowhere", peer: ["http://127.0.0.1:1"] },
      env: { TRIVET_HEARTBEAT_MS: "soon" },
      readFile: () => "bootstrap-expect: 10\nclutser: x\n",
    });
  t.same(problemsOf(run).sort(), [
    '--http: "nowhere"',
    '--peer: ["http://127.0.0.1:1"]',
    'TRIVET_HEARTBEAT_MS: "soon"',
    'a.yaml: the key "clutser"',
    'bootstrap-expect in a.yaml: "10"',
  ]);
  t.throws(run, { name: "ConfigError", message: /did you mean "cluster"\?/ });
});

t.test("loadSettings() does not show the password of a broker that it rejects", async (t) => {
  const wrong = [
    "mqtt://shop:secret@host/path",
    "mqtt://shop:sec@ret@host",
    "shop:secret@host",
    "mqtt://a:sec%ret@host",
  ];
  for (const peer of wrong) {
    const shown = problemsOf(() => load({ flags: { peer: [peer] }, env: {} }));
    t.match(shown, [/^--peer: \["\.\.\.@host/]);
    t.match(
      problemsOf(() => load({ env: { TRIVET_PEER: `${peer},mqtt://b` } })),
      [/^TRIVET_PEER: "\.\.\.@host/],
    );
  }
  t.strictSame(
    problemsOf(() => load({ flags: { peer: ["mqtt://shop:secret@shop-1"] } })),
    ['--peer: "mqtt://shop-1:1883"'],
    "not without a cluster key",
  );
});

t.test("loadSettings() refuses a file that it cannot read as a mapping", async (t) => {
  const readFile = (): string => {
    throw new Error("EACCES: permission denied");
  };
  t.match(
    problemsOf(() => load({ flags: { config: "a.yaml" }, readFile })),
    [/^a.yaml: EACCES/],
  );
  t.match(
    problemsOf(() => load({ yaml: "- a\n- b" })),
    [/^\/etc\/trivet.yaml: /],
  );
  t.match(
    problemsOf(() => load({ yaml: "name: [" })),
    [/line 1/],
  );
  t.match(
    problemsOf(() => load({ yaml: "name: a\nname: b" })),
    [/duplicated/],
  );
  t.match(
    problemsOf(() => load({ yaml: "name: &a [x]\ndata: *a" })),
    [/alias/i],
  );
  t.match(
    problemsOf(() => load({ yaml: `name: ${"x".repeat(300_000)}` })),
    [/characters/],
  );
});

t.test("loadSettings() keeps numbers within their range, whatever is written", async (t) => {
  const numbers = Object.entries(SETTINGS).filter(([, { kind }]) => kind.allowed.includes("whole number"));
  t.equal(numbers.length, 16);
  for (const [key, setting] of numbers as [keyof Settings, Setting<unknown>][]) {
    const [min = 0, max = 0] = setting.kind.allowed.match(/\d+/g)?.map(Number) ?? [];
    const isRead = (text: string): boolean => {
      const value = setting.kind.parse(text);
      return value === undefined || (Number.isInteger(value) && Number(value) >= min && Number(value) <= max);
    };
    const texts = fc.oneof(fc.string(), fc.integer().map(String), fc.double().map(String));
    await t.resolves(fc.assert(fc.property(texts, isRead)), key);
    t.equal(setting.kind.parse(String(min)), min);
    t.equal(setting.kind.parse(max), max);
    t.equal(setting.kind.parse(min - 1), undefined);
    t.equal(setting.kind.parse(String(max + 1)), undefined);
  }
});

t.test("parseDuration() reads Go's durations, and days", async (t) => {
  const known = {
    "5s": 5000,
    "300ms": 300,
    "1m30s": 90_000,
    "1.5h": 5_400_000,
    ".5s": 500,
    "1.1h": 3_960_000,
    "2d": 172_800_000,
    "0": 0,
    "10us": 0.01,
  };
  for (const [text, ms] of Object.entries(known)) t.equal(parseDuration(text), ms, text);
  for (const text of ["", "5", "s", "-1s", "1 s", "1w", "1e3s", "..s"])
    t.equal(parseDuration(text), undefined, text);
});

t.test("every duration setting takes a bare number or a unit, within its range", async (t) => {
  const all: readonly Setting<unknown>[] = Object.values(SETTINGS);
  const durations = all.filter(({ kind }) => kind.placeholder === "DURATION");
  t.equal(durations.length, 11);
  for (const { name, kind } of durations) {
    const [unit, unitMs] = name.endsWith("-ms") ? ["ms", 1] : ["s", 1_000];
    for (const found of [120, "120", `120${unit}`]) t.equal(kind.parse(found), 120, `${name}: ${found}`);
    const [, min = "", max = ""] = /from (\w+) to (\w+)/.exec(kind.allowed) ?? [];
    const [least = 0, most = 0] = [min, max].map((text) => Number(parseDuration(text)) / unitMs);
    t.strictSame([kind.parse(min), kind.parse(max)], [least, most], name);
    for (const found of [least - 1, most + 1, "120.5", "soon", "", [120], null])
      t.equal(kind.parse(found), undefined, `${name}: ${found}`);
  }
});

t.test("loadSettings() refuses a body limit that lets 10 MB through", async (t) => {
  t.match(
    problemsOf(() => load({ flags: { "body-limit": "10000000" } })),
    ['--body-limit: "10000000"'],
  );
});

t.test(
  "loadSettings() refuses an election timeout of less than 3 heartbeats, naming where it came from",
  async (t) => {
    t.match(
      problemsOf(() => load({ env: { TRIVET_HEARTBEAT_MS: "400" } })),
      ["election-timeout-ms (default): 900"],
    );
    t.equal(load({ flags: { "heartbeat-ms": "300" } }).electionTimeoutMs, 900);
  },
);

t.test("loadSettings() rejects a maximum election timeout below the election timeout", async (t) => {
  t.match(
    problemsOf(() => load({ flags: { "election-timeout-ms": "20000" } })),
    ["election-timeout-max-ms (default): 10000"],
  );
});

t.test("loadSettings() refuses timeouts above their maximum", async (t) => {
  const flags = { "request-timeout-max-ms": "5000" };
  t.equal(problemsOf(() => load({ flags })).length, 2);
});

t.test("loadSettings() allows only loopback addresses without a key", async (t) => {
  const open = [
    "0.0.0.0:1",
    "10.0.0.1:1",
    "[::]:1",
    "[fe80::1]:1",
    "example.org:1",
    "127.0.0.1.example.org:1",
  ];
  for (const address of open) {
    t.same(problemsOf(() => load({ flags: { mqtt: address } })).length, 1, `mqtt ${address}`);
    t.same(problemsOf(() => load({ flags: { http: address } })).length, 1, `http ${address}`);
    t.same(problemsOf(() => load({ flags: { peer: [`mqtt://${address}`] } })).length, 1, `peer ${address}`);
  }
  for (const address of [
    "127.0.0.1:1",
    "127.8.9.10:1",
    "[::1]:1",
    "[0:0::0:1]:1",
    "localhost:1",
    "LOCALHOST:1",
  ]) {
    t.same(
      problemsOf(() => load({ flags: { mqtt: address, http: address } })),
      [],
    );
    t.equal(problemsOf(() => load({ flags: { peer: [`mqtt://${address}`] } })).length, 1, "but no peer");
  }
});

t.test("loadSettings() accepts brokers with TLS and logins, and shows no password", async (t) => {
  const peer = ["mqtts://localhost", "MQTTS://box:p%40ss@127.0.0.1/", "mqtt://box:@127.0.0.1:1884"];
  t.same(load({ flags: { peer, key: "k" } }).peers, [
    { url: "mqtts://localhost:8883", login: null },
    { url: "mqtts://127.0.0.1:8883", login: { user: "box", password: "p@ss" } },
    { url: "mqtt://127.0.0.1:1884", login: { user: "box", password: "" } },
  ]);
  for (const wrong of [
    "mqtts://box:secret@example.org",
    "mqtts://box:secret@127.0.0.1/path",
    "mqtt://box@[::1]",
    "mqtt://box:%ff@[::1]",
  ]) {
    const problems = problemsOf(() => load({ flags: { peer: [wrong] } }));
    t.equal(problems.length, 1, wrong);
    t.notMatch(problems, [/secret/]);
  }
});

t.test("loadSettings() allows remote brokers with a key, but never remote plain HTTP", async (t) => {
  const key = "/etc/trivet.key";
  const flags = { mqtt: "0.0.0.0:1883", peer: ["mqtt://10.0.0.7:1883"] };
  t.match(load({ flags: { ...flags, key } }), { key, mqtt: { host: "0.0.0.0" } });
  t.equal(load({ flags, env: { TRIVET_KEY: key } }).key, key);
  t.equal(load({ yaml: `key: ${key}` }).key, key);
  const machine = { hostname: "box-7", keyCredential: "/run/credentials/trivet-key" };
  t.equal(load({ flags, machine }).key, machine.keyCredential);
  t.equal(load({ flags: { key }, machine }).key, key);
  t.strictSame(
    problemsOf(() => load({ flags: { key, http: "0.0.0.0:4001" } })),
    ['--http: "0.0.0.0"'],
  );
});

t.test("loadSettings() allows the etcd API on the network only with a cluster key", async (t) => {
  const etcd = "0.0.0.0:2379";
  t.match(load({ flags: { etcd, key: "/etc/trivet.key" } }), { etcd: { host: "0.0.0.0", port: 2379 } });
  t.same(
    problemsOf(() => load({ flags: { etcd } })),
    ['--etcd: "0.0.0.0"'],
  );
});

t.test("loadSettings() allows the API on the network with a certificate", async (t) => {
  const https = "0.0.0.0:4443";
  const pair = { "https-cert": "/etc/cert.pem", "https-key": "/etc/key.pem" };
  t.match(load({ flags: { https, key: "/etc/trivet.key" } }), { https: { host: "0.0.0.0", port: 4443 } });
  t.match(load({ flags: { https, key: "k", ...pair } }), { httpsCert: "/etc/cert.pem" });
  t.same(
    problemsOf(() => load({ flags: { https } })),
    ['--https: "0.0.0.0"'],
  );
  const half = { https, key: "/etc/trivet.key", "https-cert": "/etc/cert.pem" };
  t.match(
    problemsOf(() => load({ flags: half })),
    [/only one file/],
  );
  const machine = { hostname: "box-7", runtimeDirectory: "/run/trivet" };
  t.equal(load({ machine }).socket, "/run/trivet/api.sock");
  t.equal(load({ machine, flags: { socket: "off" } }).socket, null);
});

t.test("parseClusterKey() takes 32 bytes in hexadecimal digits or base64, and nothing else", async (t) => {
  const key = Buffer.from(Array.from({ length: 32 }, (_, nth) => 255 - nth));
  const texts = [key.toString("hex"), key.toString("hex").toUpperCase(), key.toString("base64")];
  for (const text of [...texts, key.toString("base64").replace("=", ""), ` ${texts[0]}\r\n`])
    t.same(parseClusterKey(text), key, text);
  const wrong = [key.subarray(1).toString("hex"), key.subarray(1).toString("base64"), `${texts[0]}00`];
  for (const text of ["", ...wrong, `${texts[0]}\n${texts[0]}`, "g".repeat(64)])
    t.equal(parseClusterKey(text), undefined, text);
});

t.test("parseHostPort() is the inverse of formatHostPort()", async (t) => {
  const host = fc.oneof(fc.ipV4(), fc.ipV6(), fc.domain());
  const isInverse = (host: string, port: number): boolean => {
    const parsed = parseHostPort(formatHostPort({ host, port }));
    return parsed?.host === host.toLowerCase() || parsed?.host === host ? parsed.port === port : false;
  };
  await t.resolves(fc.assert(fc.property(host, fc.integer({ min: 0, max: 65_535 }), isInverse)));
});

t.test("parseHostPort() rejects invalid addresses", async (t) => {
  for (const text of [
    "",
    ":1",
    "a",
    "a:",
    "a:65536",
    "1.2.3:1",
    "256.1.1.1:1",
    "::1:1",
    "[::1]",
    "[x]:1",
    "a b:1",
    "a:1:2",
  ]) {
    t.equal(parseHostPort(text), undefined, text);
  }
});

t.test("isLoopbackHost() recognizes every IPv6 notation", async (t) => {
  t.ok(isLoopbackHost("0000:0::1"));
  t.notOk(isLoopbackHost("::2"));
  t.notOk(isLoopbackHost("fe80::1%eth0"));
  t.notOk(isLoopbackHost("::ffff:10.0.0.1"));
});

t.test("nearestWord() corrects typos, and suggests nothing for unrelated words", async (t) => {
  const words = ["agent", "status", "sql", "cluster"];
  t.equal(nearestWord("agnet", words), "agent");
  t.equal(nearestWord("statu", words), "status");
  t.equal(nearestWord("sqll", words), "sql");
  t.equal(nearestWord("slq", words), "sql", "a swap is one typo");
  t.equal(nearestWord("ssh", words), undefined, "two typos are too many for a short word");
  t.equal(nearestWord("x", words), undefined);
  t.equal(nearestWord("backup", words), undefined);
});

t.test(
  "loadSettings() uses the fleet's settings where the box has none, and reports their source",
  async (t) => {
    const remote = {
      "log-level": { value: "debug", origin: "fleet" },
      voter: { value: "never", origin: "site rule" },
      labels: { value: { domain: "north" }, origin: "site" },
    };
    const { settings, sources } = loadSettings({
      flags: { "log-level": "warn" },
      env: {},
      machine: { hostname: "box-7" },
      readFile: () => "",
      remote,
    });
    t.match(settings, { logLevel: "warn", voter: "never", labels: { domain: "north" } });
    t.match(Object.fromEntries(sources), {
      logLevel: "--log-level",
      voter: "site rule",
      labels: "site",
      data: "default",
    });
  },
);

t.test("loadSettings() rejects ranges for Kubernetes that are invalid or overlap", async (t) => {
  const problemsWith = (flags: SettingsInput["flags"]) => problemsOf(() => load({ flags }));
  t.strictSame(problemsWith({ "kubernetes-cluster-cidr": "10.50.0.0/24" }), [
    '--kubernetes-cluster-cidr: "10.50.0.0/24"',
  ]);
  t.strictSame(problemsWith({ "kubernetes-cluster-cidr": "10.43.0.0/16" }), [
    'kubernetes-service-cidr (default): "10.43.0.0/16"',
  ]);
  for (const range of ["10.32.0.0/12", "10.42.7.0/24"])
    t.strictSame(problemsWith({ "kubernetes-service-cidr": range }), [
      `--kubernetes-service-cidr: "${range}"`,
    ]);
  t.strictSame(problemsWith({ "kubernetes-service-cidr": "10.96.0.0/12" }), []);
});
