import { spawn } from "node:child_process";
import { generateKeyPairSync } from "node:crypto";
import dns from "node:dns";
import { once } from "node:events";
import { chmod } from "node:fs/promises";
import { createServer } from "node:http";
import { type AddressInfo, connect, createServer as createTcpServer, type Socket } from "node:net";
import { setTimeout as delay } from "node:timers/promises";
import { createServer as createTlsServer } from "node:tls";
import { Aedes } from "aedes";
import { connectAsync } from "mqtt";
import t, { type Test } from "tap";
import { TlsClient } from "../../../agent/core/tls/tls-client.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { isClockSynchronized } from "../../../agent/platform/process/clock-sync.ts";
import type { Enrolment } from "../../../agent/protocol/documents/enrolment.ts";
import type { BrokerAccess } from "../../../agent/protocol/link/broker-stream.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { Uplink } from "../../../agent/services/fleet/link/uplink.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { needPrograms } from "../../harness/programs.ts";
import { selfSigned } from "../../harness/self-signed.ts";
import { testScope } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { AUTHORITY, CRL, type Issued, issue, SERVER } from "./certificates.ts";

needPrograms("openssl");

const PLACE = { fleet: "shop", site: "0421" };
const { publicKey, privateKey } = generateKeyPairSync("ed25519");

/** Starts an uplink that reconnects immediately after a disconnect, and records what it receives. */
function start(
  t: Test,
  access: Partial<BrokerAccess> & Pick<BrokerAccess, "broker">,
  password = "pw",
  clock = systemClock,
) {
  const documents: string[] = [];
  const retained: string[] = [];
  const enrolment: Enrolment = {
    ...PLACE,
    password,
    operators: [publicKey],
    identity: privateKey,
    authorities: null,
    certificate: null,
    proxy: null,
    backups: { url: null, keys: [] },
    ...access,
  };
  const uplink = new Uplink({
    scope: testScope(clock),
    enrolment,
    clock,
    random: { float: () => 0, bytes: (length) => new Uint8Array(length) },
    logger: { log: () => undefined },
    onDocuments: (found) =>
      documents.push(...Object.values(found).map((body) => Buffer.from(body).toString())),
    onTooLarge: (name) => documents.push(`${name} is too large`),
    onAppMessage: ({ app, bytes }) => documents.push(`app ${app} is ${bytes}`),
    onReportRequested: () => undefined,
    onRetainedReport: (report, hadReported) => hadReported && retained.push(report.toString()),
  });
  t.teardown(() => uplink.close(true));
  return { uplink, documents, retained };
}

t.test("an uplink reads one report after a reconnect, and none that is older than its own", async (t) => {
  const [port = 0] = await freePorts(1);
  const broker = await Mosquitto.start({ port, users: null });
  t.teardown(() => broker.end());
  const { status, site } = fleetTopics(PLACE);
  const other = await connectAsync(broker.url);
  t.teardown(() => other.endAsync(true));
  const seen: string[] = [];
  other.on("message", (_, payload) => seen.push(payload.toString()));
  await other.subscribeAsync(status);
  await other.publishAsync(status, "earlier", { retain: true, qos: 1 });
  const { uplink, documents, retained } = start(t, { broker: broker.url });
  uplink.publishReport(Buffer.from("own"));
  await until("it has reported", DEADLINE_MS, async () => seen.includes("own") || null);
  await other.publishAsync(status, "rival", { retain: true, qos: 1 });
  await other.publishAsync(site, "later", { retain: true, qos: 1 });
  await until("all has arrived", DEADLINE_MS, async () => documents.includes("later") || null);
  t.strictSame([retained, uplink.fault], [[], null]);

  const rival = await connectAsync(broker.url, { clientId: PLACE.site, reconnectPeriod: 0 });
  t.teardown(() => rival.endAsync(true));
  await until("it has reconnected", DEADLINE_MS, async () => documents.length > 1 || null);
  t.strictSame([retained, uplink.fault], [["rival"], null]);
});

t.test("an uplink reaches its broker", async (t) => {
  const [plain = 0, secure = 0, web = 0, secureWeb = 0, nobody = 0] = await freePorts(5);
  const { certificate, key } = await selfSigned(t.testdir({}));
  const tls = "cafile DIR/tls.crt\ncertfile DIR/tls.crt\nkeyfile DIR/tls.key\n";
  const listener = (port: number, ...more: readonly string[]): string =>
    [`listener ${port} 127.0.0.1`, ...more].join("\n");
  const broker = await Mosquitto.start({
    port: secure,
    config: "fleet",
    users: { "0421": "pw", operator: "boss" },
    files: { "tls.crt": certificate, "tls.key": key },
    more: [
      listener(plain),
      listener(web, "protocol websockets"),
      // This listener requires a client certificate.
      listener(secureWeb, "protocol websockets", "require_certificate true", tls),
    ].join("\n"),
  });
  t.teardown(() => broker.end());
  const operator = await connectAsync(`mqtt://operator:boss@127.0.0.1:${plain}`);
  t.teardown(() => operator.endAsync());
  await operator.publishAsync(fleetTopics(PLACE).site, "what is wanted", { retain: true, qos: 1 });
  const proxy = await startProxy(t);
  const portal = new URL(proxy.url).host;
  resolveTestNames(t);

  const faults: readonly (readonly [string, RegExp, Parameters<typeof start>[1], string?])[] = [
    // The first case loads the WebSocket module. An error that has no listener yet would crash the agent.
    ["a broker that is down, by WebSocket", /ECONNREFUSED/, { broker: `ws://127.0.0.1:${nobody}/mqtt` }],
    ["a broker with an untrusted certificate", /self.signed/, { broker: `mqtts://127.0.0.1:${secure}` }],
    ["another password", /Not authorized/, { broker: `mqtt://127.0.0.1:${plain}` }, "other"],
    [
      "a proxy that lets nothing through",
      /HTTP 403/,
      { broker: `mqtt://127.0.0.1:${plain}`, proxy: proxy.url.replace("secret", "wrong") },
    ],
    ["a network that is down", /connect E/, { broker: "mqtt://255.255.255.255:1883" }],
    ["a web server that is no broker", /404/, { broker: `ws://${portal}/mqtt` }],
    ["a captive portal", /captive portal/, { broker: `mqtt://${portal}` }],
    ["a captive portal, with TLS", /captive portal/, { broker: `mqtts://${portal}` }],
    ["a captive portal, by WebSocket", /captive portal/, { broker: `ws://${portal}/mqtt` }],
    [
      "a name that does not exist",
      /host nowhere.test not found|DNS lookup of nowhere.test/,
      { broker: "mqtt://nowhere.test:1883" },
    ],
    [
      "the same of a proxy",
      /host nowhere.test not found|DNS lookup of nowhere.test/,
      { broker: "mqtt://b:1883", proxy: "http://nowhere.test" },
    ],
    ["two addresses that both fail", /127.0.0.1.*::1/, { broker: `mqtt://both.test:${nobody}` }],
    [
      "a client certificate that OpenSSL does not take",
      /PEM/,
      { broker: `mqtts://127.0.0.1:${secure}`, certificate: { chain: "none", key: "none" } },
    ],
  ];
  for (const [name, why, access, password] of faults)
    await t.test(name, async (t) => {
      const { uplink } = start(t, access, password);
      await until("it says so", DEADLINE_MS, async () => (uplink.fault === null ? null : true));
      t.match(uplink.fault, why);
    });

  const authorities = certificate;
  const ways: Readonly<Record<string, Pick<BrokerAccess, "broker"> & Partial<BrokerAccess>>> = {
    "by MQTT": { broker: `mqtt://127.0.0.1:${plain}` },
    "with TLS": { broker: `mqtts://127.0.0.1:${secure}`, authorities },
    "in a WebSocket": { broker: `ws://127.0.0.1:${web}/mqtt` },
    "in a WebSocket with TLS and its own certificate, through a proxy": {
      broker: `wss://127.0.0.1:${secureWeb}/mqtt`,
      authorities,
      certificate: { chain: certificate, key },
      proxy: proxy.url,
    },
  };
  for (const [name, access] of Object.entries(ways))
    await t.test(name, async (t) => {
      const { uplink, documents } = start(t, access);
      await until("the document is there", DEADLINE_MS, async () => (documents.length > 0 ? true : null));
      t.strictSame(documents, ["what is wanted"]);
      t.equal(uplink.fault, null);
    });
  t.strictSame(proxy.asked, [`127.0.0.1:${secureWeb} Basic ${Buffer.from("me:secret").toString("base64")}`]);

  await t.test("a message that is too large for a document is skipped and reported", async (t) => {
    const { fleet } = fleetTopics(PLACE);
    await operator.publishAsync(fleet, Buffer.alloc(100_000), { retain: true, qos: 1 });
    const { documents } = start(t, { broker: `mqtt://127.0.0.1:${plain}` });
    await until("the other document is there", DEADLINE_MS, async () => (documents.length > 1 ? true : null));
    t.strictSame(documents, ["fleet is too large", "what is wanted"]);
    await operator.publishAsync(fleet, "", { retain: true, qos: 1 });
  });

  await t.test("a team's oversized message counts against its own app", async (t) => {
    await operator.publishAsync(`${fleetTopics(PLACE).app}till`, Buffer.alloc(70_000), {
      retain: true,
      qos: 1,
    });
    const { uplink, documents } = start(t, { broker: `mqtt://127.0.0.1:${plain}` });
    uplink.followApps(new Map([["till", Buffer.from("report")]]));
    await until("the site's document is there", DEADLINE_MS, async () => documents.length > 1 || null);
    t.strictSame(documents.toSorted(), ["app till is too large", "what is wanted"]);
  });

  await t.test("another client connects as this site", async (t) => {
    const { uplink } = start(t, { broker: `mqtt://127.0.0.1:${plain}` });
    const login = { username: PLACE.site, password: "pw", reconnectPeriod: 0 };
    const isReported = (): boolean => /another client may be using this site's id/.test(uplink.fault ?? "");
    await until("it says so", DEADLINE_MS, async () => {
      if (isReported()) return true;
      if (uplink.isConnected) {
        const other = await connectAsync(`mqtt://127.0.0.1:${plain}`, { ...login, clientId: PLACE.site });
        other.on("error", () => undefined);
        await until("one of them goes", DEADLINE_MS, async () =>
          other.connected && !isReported() ? null : true,
        );
      }
      return null;
    });
  });
});

t.test("close() ends the connection to a broker that no longer responds", async (t) => {
  const server = createTcpServer();
  t.teardown(() => server.close());
  await new Promise<void>((resolve) => server.listen(0, "127.0.0.1", resolve));
  const { uplink } = start(t, { broker: `mqtt://127.0.0.1:${(server.address() as AddressInfo).port}` });
  const [socket] = (await once(server, "connection")) as [Socket];
  t.teardown(() => socket.destroy());
  const closed = once(socket.on("error", () => undefined).resume(), "close");
  // The broker accepts the site (MQTT 3.1.1, 3.2), and is silent from then on.
  socket.write(Buffer.from([0x20, 2, 0, 0]));
  await until("it is connected", DEADLINE_MS, async () => (uplink.isConnected ? true : null));
  await uplink.close(false);
  t.ok(await Promise.race([closed, delay(DEADLINE_MS, false, { ref: false })]));
});

t.test("close() during the login does not crash the agent when the broker then accepts it", async (t) => {
  const server = createTcpServer({ allowHalfOpen: true });
  t.teardown(() => server.close());
  await once(server.listen(0, "127.0.0.1"), "listening");
  const { uplink } = start(t, { broker: `mqtt://127.0.0.1:${(server.address() as AddressInfo).port}` });
  const [socket] = (await once(server, "connection")) as [Socket];
  await once(
    socket.on("error", () => undefined),
    "data",
  );
  await uplink.close(false);
  socket.end(Buffer.from([0x20, 2, 0, 0]));
  await once(socket, "close");
  t.equal(uplink.isReaching, false);
});

t.test("a site is served as soon as its broker's access list is fixed", async (t) => {
  let isOpen = false;
  const broker = await Aedes.createBroker({ authorizeForward: (_, packet) => (isOpen ? packet : null) });
  const server = createTcpServer(broker.handle);
  await new Promise<void>((resolve) => server.listen(0, "127.0.0.1", resolve));
  t.teardown(() => new Promise<void>((resolve) => broker.close(() => server.close(() => resolve()))));
  const url = `mqtt://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const operator = await connectAsync(url);
  t.teardown(() => operator.endAsync());
  await operator.publishAsync(fleetTopics(PLACE).site, "what is wanted", { retain: true, qos: 1 });
  const { uplink, documents } = start(t, { broker: url }, "pw", hastyClock());
  await until("it is not served", DEADLINE_MS, async () => (uplink.fault === null ? null : true));
  t.strictSame(documents, []);
  isOpen = true;
  await until("it is served", DEADLINE_MS, async () => (uplink.fault === null ? true : null));
  await until("the document is there", DEADLINE_MS, async () => (documents.length > 0 ? true : null));
});

t.test("a subscription that fails is soon tried again, and then ever more rarely", async (t) => {
  const { fleet } = fleetTopics(PLACE);
  let failures = 8;
  const broker = await Aedes.createBroker({
    authorizeSubscribe: (_, wanted, done) =>
      done(null, wanted.topic === fleet && failures-- > 0 ? null : wanted),
  });
  const server = createTcpServer(broker.handle);
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.teardown(() => new Promise<void>((resolve) => broker.close(() => server.close(() => resolve()))));
  const url = `mqtt://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const operator = await connectAsync(url);
  t.teardown(() => operator.endAsync());
  await operator.publishAsync(fleet, "what is wanted", { retain: true, qos: 1 });
  const waitsS: number[] = [];
  const { uplink, documents } = start(t, { broker: url }, "pw", hastyClock(waitsS));
  await until("the document is there", DEADLINE_MS, async () => documents[0] ?? null);
  t.strictSame(waitsS, [10, 20, 40, 80, 160, 320, 600, 600]);
  t.equal(uplink.fault, null);
});

t.test("an address that takes a second to respond is not abandoned for one that fails", async (t) => {
  resolveTestNames(t);
  // While it is stopped and its backlog is full, the kernel drops a SYN. The client sends the next one after a second.
  const script = `const server = net.createServer((socket) => socket.on("error", () => {}).write(Buffer.from([0x20, 2, 0, 0])));
    server.listen({ port: 0, host: "127.0.0.1", backlog: 1 }, () => { fs.writeSync(1, String(server.address().port)); fs.readSync(0, Buffer.alloc(1)); });`;
  const child = spawn(process.execPath, ["-e", script], { env: {}, stdio: ["pipe", "pipe", "inherit"] });
  t.teardown(() => child.kill("SIGKILL"));
  const port = Number(await once(child.stdout, "data"));
  const backlog = [1, 2].map(() => connect(port, "127.0.0.1").on("error", () => undefined));
  await Promise.all(backlog.map((socket) => once(socket, "connect")));
  const { uplink } = start(t, { broker: `mqtt://both.test:${port}` });
  // Longer than the 250 ms that Node gives an address by default.
  await delay(600);
  t.equal(uplink.fault, null);
  child.stdin.write("\n");
  await until("it is connected", DEADLINE_MS, async () => uplink.isConnected || null);
});

t.test(
  "a clock that may be behind waives the start of a certificate's validity, and nothing else",
  async (t) => {
    if (await isClockSynchronized()) {
      t.plan(0, "the clock of this machine is synchronized");
      return;
    }
    const directory = t.testdir({ timedatectl: "#!/bin/sh\necho yes\n" });
    const make = (name: string, extensions: readonly string[], by?: Issued, fromDay = 10) =>
      issue(directory, name, { extensions, fromDay, ...(by && { by }) });
    const root = await make("root", [AUTHORITY]);
    const under = async (extensions: readonly string[], by = root, fromDay = 10) =>
      make("broker", [SERVER], await make("issuer", extensions, by, fromDay));
    const good = await under([`${AUTHORITY},pathlen:0`]);
    const broker = await Aedes.createBroker();
    t.teardown(() => new Promise<void>((resolve) => broker.close(resolve)));
    /** Why an uplink and a link to a site broker each reject this certificate, or null where it is accepted. */
    const faultsOf = async (t: Test, { chain, key }: Issued): Promise<readonly (string | null)[]> => {
      let bytes = 0;
      const server = createTlsServer({ cert: chain, key }, (socket) => {
        broker.handle(socket);
        socket.once("readable", () => {
          bytes += socket.bytesRead;
        });
      });
      t.teardown(() => server.close());
      await once(server.listen(0, "127.0.0.1"), "listening");
      const { port } = server.address() as AddressInfo;
      const authorities = root.certificate + CRL;
      const { uplink } = start(t, { broker: `mqtts://127.0.0.1:${port}`, authorities });
      await until(
        "it has tried",
        DEADLINE_MS,
        async () => uplink.isConnected || uplink.fault !== null || null,
      );
      const { fault } = uplink;
      await uplink.close(true);
      t.equal(bytes > 0, fault === null, "the password goes to a trusted broker only");
      const client = new TlsClient({ certificate: null, siteAuthorities: authorities });
      const socket = client.connect({ host: "127.0.0.1", port });
      const peer = await new Promise<string | null>((resolve) => {
        socket.on("error", ({ message }) => resolve(message)).write("x", (error) => error || resolve(null));
      });
      socket.destroy();
      return [fault, peer];
    };
    await t.test("a good chain", async (t) => t.strictSame(await faultsOf(t, good), [null, null]));
    const alsoGood = {
      "an issuer for this host only": await under([
        AUTHORITY,
        "nameConstraints=permitted;IP:127.0.0.0/255.0.0.0",
      ]),
      "an issuer that starts later": await under([AUTHORITY], root, 20),
      "a root that starts later, and is not sent": await make("broker", [SERVER], { ...root, chain: "" }, 5),
    };
    for (const [name, issued] of Object.entries(alsoGood))
      await t.test(name, async (t) => t.strictSame(await faultsOf(t, issued), [null, null]));

    const bad: readonly (readonly [string, Issued])[] = [
      ["it signs itself", await make("broker", [SERVER])],
      ["another root of the same name", await make("broker", [SERVER], await make("root", [AUTHORITY]))],
      ["another host", await make("broker", ["subjectAltName=IP:127.0.0.2"], root)],
      ["for clients only", await make("broker", [SERVER, "extendedKeyUsage=clientAuth"], root)],
      ["an issuer that is no authority", await under(["basicConstraints=CA:FALSE"])],
      ["an issuer that has expired", await under([AUTHORITY], root, -60)],
      [
        "an issuer for other hosts",
        await under([AUTHORITY, "nameConstraints=excluded;IP:127.0.0.0/255.0.0.0"]),
      ],
      [
        "a path that is too long",
        await under([AUTHORITY], await make("top", [`${AUTHORITY},pathlen:0`], root)),
      ],
      ["it starts after its root has expired", await make("broker", [SERVER], root, 60)],
      ["it has expired", await make("broker", [SERVER], root, -60)],
    ];
    for (const [name, issued] of bad)
      await t.test(name, async (t) => t.match(await faultsOf(t, issued), [/certificate/, /certificate/]));

    t.intercept(process, "env", { value: { PATH: directory } });
    await t.test("without openssl", async (t) =>
      t.match(await faultsOf(t, good), [/install openssl/, /install openssl/]),
    );
    await chmod(`${directory}/timedatectl`, 0o755);
    await t.test("once the clock is synchronized", async (t) =>
      t.match(await faultsOf(t, good), [/not valid until/, /not valid until/]),
    );
  },
);

t.test("the keepalive shortens behind a balancer that closes idle connections", async (t) => {
  const broker = await Aedes.createBroker();
  const keepalives: number[] = [];
  broker.preConnect = (_, { keepalive = 0 }, done) => {
    keepalives.push(keepalive);
    done(null, true);
  };
  const sockets: Socket[] = [];
  const server = createTcpServer((socket) => {
    sockets.push(socket);
    broker.handle(socket);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.teardown(() => new Promise<void>((resolve) => broker.close(() => server.close(() => resolve()))));
  let skippedMs = 0;
  const clock = { ...systemClock, nowMs: () => systemClock.nowMs() + skippedMs };
  const url = `mqtt://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const { uplink, documents } = start(t, { broker: url }, "pw", {
    ...clock,
    setTimer: (ms, fire) => systemClock.setTimer(ms === 5_000 ? 500 : ms, fire),
  });
  const operator = await connectAsync(url, { keepalive: 0 });
  t.teardown(() => operator.endAsync());
  await operator.publishAsync(fleetTopics(PLACE).site, "what is wanted", { retain: true, qos: 1 });
  for (const [nth, idleMs] of [50_000, 20_000, 8_000].entries()) {
    // The uplink delivers a document once the connection has settled. From then on it is idle.
    await until("it is idle", DEADLINE_MS, async () => documents.length > nth || null);
    skippedMs += idleMs;
    sockets.findLast((socket) => socket.remotePort !== (operator.stream as Socket).localPort)?.destroy();
  }
  await until(
    "it reconnects immediately, because no other client is using this site's ID",
    DEADLINE_MS,
    async () => documents.length > 3 || null,
  );
  t.strictSame(keepalives.filter(Boolean), [300, 25, 10, 5]);
  t.equal(uplink.fault, null);
});

/** Returns a clock that skips the waits after a denial, and adds them to `waitsS`. The deadline for acknowledgements stays. */
function hastyClock(waitsS: number[] = []): typeof systemClock {
  const setTimer: typeof systemClock.setTimer = (delayMs, fire) => {
    const isRetry = delayMs >= 10_000 && delayMs !== 450_000;
    if (isRetry) waitsS.push(delayMs / 1_000);
    return systemClock.setTimer(isRetry ? 100 : delayMs, fire);
  };
  return { ...systemClock, setTimer };
}

/** Stands in for the DNS: `both.test` has an IPv4 and an IPv6 address, and `nowhere.test` does not exist. */
function resolveTestNames(t: Test): void {
  const { lookup } = dns;
  const value = (
    hostname: string,
    options: dns.LookupAllOptions,
    done: (...found: unknown[]) => void,
  ): void => {
    const addresses = [
      { address: "127.0.0.1", family: 4 },
      { address: "::1", family: 6 },
    ];
    const missing = Object.assign(new Error("getaddrinfo ENOTFOUND"), { code: "ENOTFOUND", hostname });
    if (hostname === "both.test") setImmediate(done, null, addresses);
    else if (hostname === "nowhere.test") setImmediate(done, missing);
    else lookup(hostname, options, done);
  };
  t.intercept(dns, "lookup", { value: value as typeof lookup });
}

/** An HTTP proxy that only admits `me:secret`, and records that user's requests. */
async function startProxy(t: Test): Promise<{ readonly url: string; readonly asked: readonly string[] }> {
  const asked: string[] = [];
  const server = createServer((_, response) => response.writeHead(404).end());
  server.on("connect", ({ url = "", headers }, client) => {
    // An uplink that closes with the response unread resets the connection.
    client.on("error", () => undefined);
    const login = headers["proxy-authorization"];
    if (login !== `Basic ${Buffer.from("me:secret").toString("base64")}`) {
      client.end("HTTP/1.1 403 Forbidden\r\n\r\n");
      return;
    }
    asked.push(`${url} ${login}`);
    const { hostname, port } = new URL(`http://${url}`);
    const target = connect(Number(port), hostname, () => {
      client.write("HTTP/1.1 200 Connection established\r\n\r\n");
      target.pipe(client).pipe(target);
    });
    target.on("error", () => client.destroy());
    client.on("close", () => target.destroy());
  });
  await new Promise<void>((resolve) => server.listen(0, "127.0.0.1", resolve));
  t.teardown(() => server.close());
  return { url: `http://me:secret@127.0.0.1:${(server.address() as AddressInfo).port}`, asked };
}
