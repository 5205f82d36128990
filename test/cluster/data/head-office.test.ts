import { type ChildProcess, spawn } from "node:child_process";
import { generateKeyPairSync, type KeyObject, randomBytes } from "node:crypto";
import { once } from "node:events";
import { openSync, readFileSync } from "node:fs";
import { readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { connectAsync } from "mqtt";
import { t } from "tap";
import { parseEnrolment } from "../../../agent/protocol/documents/enrolment.ts";
import { parseKeyLine } from "../../../agent/protocol/keys/signature.ts";
import {
  type SentMessage,
  STORED,
  sealBatch,
  sealReceipt,
} from "../../../agent/protocol/link/private-message.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { BUNDLE } from "../../harness/bundle.ts";
import { publishOf, RawClient } from "../../harness/clients/raw-client.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { Postgres } from "../../harness/postgres.ts";
import { needPrograms } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { selfSigned } from "../../harness/self-signed.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

needPrograms("openssl");

/** A site that has lost the broker reconnects after a random delay of up to two minutes. */
const WAIT_MS = 4 * DEADLINE_MS;
const KBIT_PER_SECOND = 2_000;
const TOPICS = fleetTopics({ fleet: "shop", site: "0421" });

t.test("a site and its head office", async (t) => {
  const desk = t.testdir({ password: "pw" });
  const [port = 0, metricsPort = 0, ...devicePorts] = await freePorts(5);
  const { certificate, key } = await selfSigned(desk);
  const users = { "0421": "pw", operator: "pw", collector: "pw", spy: "pw" };
  const files = { "tls.crt": certificate, "tls.key": key };
  const mosquitto = await Mosquitto.start({
    port,
    config: "fleet",
    users,
    files,
    moreRules: "user spy\ntopic readwrite #\n",
  });
  t.teardown(() => mosquitto.end());
  const as = (user: string) => ["--broker", mosquitto.url.replace("//", `//${user}:pw@`)];
  const trivet = (args: readonly string[], input = "") =>
    runTrivet(args, { cwd: desk, input, timeoutMs: DEADLINE_MS });
  await trivet(["fleet", "init", "shop", "--broker", mosquitto.url, "--broker-ca", "tls.crt"]);
  for (const site of ["0421", "0007"]) await trivet(["site", "create", site, "--password-file", "password"]);
  const [, to = ""] = (await readFile(join(desk, "secrets/collector.key.pem"), "utf8")).split("\n");
  const publish = async (document: object) => {
    await writeFile(join(desk, "shop.yaml"), JSON.stringify({ fleet: "shop", ...document }));
    return trivet(["fleet", "publish", "shop.yaml", "--replace", ...as("operator")]);
  };
  const document = {
    settings: { capture: ["sale"], "stream-limit": 2 * 2 ** 20 },
    send: { topics: ["$rows/#", "fridge/#"], to, "kbit-per-second": KBIT_PER_SECOND },
  };
  t.match(await publish({ send: { topics: ["a/#/b"], to: "x" } }), {
    stderr: /`send.topics\[0\]` must be.*`send.to` must be/,
  });
  t.match(await publish({ settings: { "backup-to": "https://a:b@s3.example/x" } }), {
    stderr: /encrypt the value with trivet fleet seal/,
  });
  t.match(await publish(document), { code: 0 });

  const startSite = async (size: number): Promise<TestCluster> => {
    const flags = (name: string, nth: number) => [
      "--site-file",
      join(desk, "secrets/0421.site"),
      "--device-mqtt",
      `127.0.0.1:${devicePorts[nth]}`,
      "--backup-dir",
      join(desk, `backups-${size}-${name}`),
    ];
    const started = await TestCluster.start(size, flags);
    t.teardown(() => started.end());
    return started;
  };
  const untilCapturing = (agent: AgentProcess) =>
    until(
      "the site captures",
      WAIT_MS,
      async () =>
        /captures \$rows\/sale/.test((await runTrivet(["status", "--api", agent.url])).stdout) || null,
    );
  const directory = join(tmpdir(), `trivet-postgres-${port}`);
  const database = await Postgres.start(directory);
  t.teardown(() => database.kill("SIGQUIT").then(() => rm(directory, { recursive: true, maxRetries: 10 })));
  const site = await startSite(3);
  await (await site.untilLed()).execute(["CREATE TABLE sale (id INTEGER PRIMARY KEY, what)"]);
  await untilCapturing(await site.untilLed());

  let collector: ChildProcess | null = null;
  let collected = "";
  const startCollector = (into = database.url): void => {
    const flags = ["--into", into, "--http", `127.0.0.1:${metricsPort}`, ...as("collector")];
    const [program = "", ...args] = [
      ...KILL_WITH_PARENT,
      process.execPath,
      BUNDLE,
      "fleet",
      "collect",
      ...flags,
    ];
    collector = spawn(program, args, {
      cwd: desk,
      stdio: ["ignore", openSync(join(desk, "lines"), "a"), "pipe"],
    });
    collector.stderr?.on("data", (chunk) => {
      collected += chunk;
    });
  };
  const lines = (): string => readFileSync(join(desk, "lines"), "utf8");
  const other = parseKeyLine(to) ?? Buffer.of();
  const seal = async (site: string, own: KeyObject, message: SentMessage): Promise<Buffer> => {
    const header = {
      timeline: "f",
      ancestors: [],
      previous: null,
      last: 1,
      isPartial: false,
      backlog: 0,
      keepPurged: [],
    };
    return (
      (await sealBatch({ fleet: "shop", site, own, other }, { ...header, messages: [message] })) ??
      Buffer.of()
    );
  };
  const killCollector = async (): Promise<void> => {
    if (collector?.kill("SIGKILL")) await once(collector, "exit");
  };
  t.teardown(killCollector);

  let sold = 0;
  const sell = async (count: number, what = "'tea'"): Promise<void> => {
    for (const end = sold + count; sold < end; sold++)
      await until("a sale", WAIT_MS, async () => {
        const agent = site.agents.find(({ isRunning }) => isRunning);
        const answer = await agent
          ?.execute([`INSERT OR IGNORE INTO sale VALUES (${sold + 1}, ${what})`])
          .catch(() => null);
        return answer?.status === 200 || null;
      });
  };
  const rows = async (sql: string) => (await database.rows(sql).catch(() => [])).flat();
  const sales = async () =>
    (
      await rows(
        "SELECT payload -> 'row' ->> 'id' FROM trivet_message WHERE payload ->> 'op' = 'insert' ORDER BY received_at, id",
      )
    ).map(Number);
  const untilLastSale = () =>
    until(
      `sale ${sold} at head office: ${collected}`,
      WAIT_MS,
      async () => (await sales()).includes(sold) || null,
    );
  const allSales = () => Array.from({ length: sold }, (_, nth) => nth + 1);
  const spy = await connectAsync(mosquitto.url, { username: "spy", password: "pw", ca: certificate });
  t.teardown(() => spy.endAsync(true));
  const packets: { readonly atMs: number; readonly bytes: Buffer }[] = [];
  spy
    .on("error", () => undefined)
    .on("message", (_, bytes) => packets.push({ atMs: performance.now(), bytes }));
  await spy.subscribeAsync(TOPICS.data);

  await t.test(
    "the broker can neither read nor forge data, and a forged receipt moves nothing",
    async (t) => {
      const forger = generateKeyPairSync("ed25519").privateKey;
      await sell(3);
      const [device] = await RawClient.connect({ port: devicePorts[0] ?? 0 });
      device.send(publishOf("fridge/1", Buffer.of(0, 255), { qos: 0 }));
      await device.publish("private/1", "stays at the site");
      const { bytes } = await until("a batch", WAIT_MS, async () => packets.at(-1) ?? null);
      t.notMatch(bytes.toString("latin1"), /sale/);
      const seen = packets.length;
      for (const receipt of [
        sealReceipt({ fleet: "shop", site: "0421", own: forger, other }, bytes, STORED),
        Buffer.alloc(64),
        bytes.subarray(0, 64),
      ])
        await spy.publishAsync(TOPICS.receipt, receipt);
      startCollector();
      await until(
        "the collector runs",
        WAIT_MS,
        async () => collected.includes(`Collecting. sites=2 to=`) || null,
      );
      await spy.publishAsync(
        TOPICS.data,
        await seal("0421", forger, { id: 1, at: 1, topic: "forged", text: "{}" }),
      );
      await untilLastSale();
      t.ok(
        packets.slice(seen).some((each) => each.bytes.equals(bytes)),
        "the site has sent the same batch again",
      );
      await spy.publishAsync(TOPICS.data, bytes);
      await until(
        "the device's message",
        WAIT_MS,
        async () => (await rows("SELECT 1 FROM trivet_message WHERE topic = 'fridge/1'"))[0] ?? null,
      );
      t.strictSame(await sales(), allSales());
      t.strictSame(
        await rows(
          "SELECT topic, encode(bytes, 'hex') FROM trivet_message WHERE topic NOT IN ('$rows/sale', '$audit')",
        ),
        ["fridge/1", "00ff"],
      );
      t.match(collected, /Rejected a packet.* site=0421/);
    },
  );

  await t.test("a batch that the database refuses holds up no other site", async (t) => {
    await database.rows("ALTER TABLE trivet_message ADD CHECK (topic <> 'bad')");
    for (const [site, topic] of [
      ["0007", "bad"],
      ["0421", "good"],
    ] as const) {
      const { identity } = parseEnrolment(await readFile(join(desk, `secrets/${site}.site`), "utf8"));
      await spy.publishAsync(
        fleetTopics({ fleet: "shop", site }).data,
        await seal(site, identity, { id: 1, at: 1, topic, text: "" }),
      );
    }
    await until(
      "the good batch",
      WAIT_MS,
      async () => (await rows("SELECT 1 FROM trivet_message WHERE topic = 'good'"))[0] ?? null,
    );
    const warning = /Cannot write to the database.* site=0007/;
    await until(`the warning: ${collected}`, DEADLINE_MS, async () => warning.test(collected) || null);
    t.strictSame(await rows("SELECT 1 FROM trivet_message WHERE topic = 'bad'"), []);
  });

  await t.test("the collector keeps the reports, and serves them as metrics", async (t) => {
    await until(
      "a healthy site with a backup",
      WAIT_MS,
      async () =>
        (await rows("SELECT 1 FROM trivet_site WHERE health = 'ok' AND report ? 'backupAt'"))[0] ?? null,
    );
    const metrics = await (await fetch(`http://127.0.0.1:${metricsPort}/metrics`)).text();
    t.match(metrics, /^trivet_site_info{site="0007",health="never seen",state="unknown"} 1$/m);
    t.match(metrics, /^trivet_site_failures_tolerated{site="0421"} 1$/m);
  });

  await t.test("head office gets the audit trail, although `send` does not name it", async (t) => {
    const found = await rows(
      "SELECT payload ->> 'event', payload ->> 'document', length(payload ->> 'signer') FROM trivet_message WHERE topic = '$audit' ORDER BY id LIMIT 1",
    );
    t.strictSame(found, ["document applied", "fleet", "32"]);
  });

  await t.test(
    "head office has every sale once, while the leader, the collector and all boxes are killed in turn",
    async (t) => {
      const leader = await site.untilLed();
      const victims = [
        [() => leader.kill(), () => leader.start()],
        [killCollector, startCollector],
        [
          () => Promise.all(site.agents.map((agent) => agent.kill())),
          () => site.agents.map((agent) => agent.start()),
        ],
      ] as const;
      for (const [kill, start] of victims) {
        // Kill while a batch is on its way: after the site has published it, and most likely before its receipt.
        const killed = new Promise((resolve) => spy.once("message", () => resolve(kill())));
        await sell(20);
        await killed;
        if (site.agents.some(({ isRunning }) => isRunning)) await sell(20);
        await start();
        await sell(1);
        await untilLastSale();
      }
      t.strictSame(await sales(), allSales());
    },
  );

  await t.test("what does not fit is counted, and catching up keeps to the rate", async (t) => {
    await killCollector();
    const box = await site.untilLed();
    const before = sold;
    await sell(200, "hex(randomblob(10000))");
    const warning = /The stream is full, and is deleting messages that head office has not read/;
    await until(
      "status warns",
      WAIT_MS,
      async () => warning.test((await runTrivet(["status", "--api", box.url])).stdout) || null,
    );
    const seen = packets.length;
    startCollector();
    await untilLastSale();
    const [lost] = await rows(
      "SELECT sum((payload -> 'count')::int) FROM trivet_message WHERE topic = '$lost'",
    );
    const arrived = (await sales()).slice(before);
    t.ok(
      Number(lost) > 50 && arrived.length + Number(lost) === 200,
      `${arrived.length} arrived, ${lost} lost`,
    );
    await until(
      "the report counts them",
      WAIT_MS,
      async () =>
        (await rows("SELECT report ->> 'lost' FROM trivet_site WHERE site = '0421'"))[0] === lost || null,
    );
    await until(
      "a snapshot has all rows",
      WAIT_MS,
      async () => Number(await rows("SELECT count(*) FROM sale")) === sold || null,
    );
    // The first packet may have been sent long before the collector was back.
    const sent = packets.slice(seen + 1);
    const bits = 8 * sent.slice(0, -1).reduce((sum, { bytes }) => sum + bytes.length, 0);
    const rate = bits / (Number(sent.at(-1)?.atMs) - Number(sent[0]?.atMs));
    t.ok(
      sent.length > 8 && rate < 1.1 * KBIT_PER_SECOND,
      `${sent.length} packets at ${Math.round(rate)} kbit/s`,
    );
  });

  await t.test("JSON lines, a message that is too large to send, and a sealed setting", async (t) => {
    await killCollector();
    startCollector("-");
    const [device] = await RawClient.connect({ port: devicePorts[0] ?? 0 });
    await device.publish("fridge/photo", randomBytes(200_000));
    await device.publish("fridge/2", "4");
    await until(
      "the line",
      WAIT_MS,
      async () =>
        /^{"site":"0421","keyId":"\w+","timeline":"\w+","id":\d+,"at":\d+,"topic":"fridge\/2","text":"4"}$/m.test(
          lines(),
        ) || null,
    );
    t.match(lines(), /"topic":"\$lost","text":".*count\\":1}/);
    const { stdout } = await trivet(
      ["fleet", "seal", "0421", "--json"],
      `http://key:secret@127.0.0.1:${metricsPort}/bucket`,
    );
    await publish({
      site: "0421",
      settings: { "backup-to": JSON.parse(stdout) },
    });
    // The collector's web server is no S3 server.
    await until(
      "the upload is tried",
      WAIT_MS,
      async () =>
        site.agents
          .flatMap(({ lines }) => lines)
          .find((line) => RegExp(`Cannot make a backup.*127.0.0.1:${metricsPort}`).test(line)) ?? null,
    );
  });

  await t.test("a new key loses none of the messages that a site's own document sends", async (t) => {
    const box = await site.untilLed();
    const apply = async (content: object, ...keys: readonly string[]) => {
      const count = () => box.lines.filter((line) => line.includes("Applied the fleet documents")).length;
      const before = count();
      await writeFile(join(desk, "shop.yaml"), JSON.stringify({ fleet: "shop", ...content }));
      t.match(await trivet(["fleet", "publish", "shop.yaml", ...keys, "--replace", ...as("operator")]), {
        code: 0,
      });
      await until("the site applies it", WAIT_MS, async () => count() > before || null);
    };
    const own = { site: "0421", send: { ...document.send, topics: ["oven"] } };
    await apply(own);
    await trivet(["key", "create", "--signing", "new.key"]);
    await apply(document, "--new-key", "new.key");
    const [device] = await RawClient.connect({ port: devicePorts[site.agents.indexOf(box)] ?? 0 });
    device.send(publishOf("oven", "warm", { qos: 0 }), publishOf("oven", "hot"), publishOf("fridge/3", "4"));
    // A sender that followed the fleet's document alone would now send the last message, and skip the other two.
    await delay(25_000);
    await apply(own, "--key", "new.key");
    await until(
      "both messages",
      DEADLINE_MS,
      async () => /"text":"warm".*"text":"hot"/s.test(lines()) || null,
    );
  });
});
