import { type ChildProcess, spawn } from "node:child_process";
import { generateKeyPairSync, randomBytes } from "node:crypto";
import { once } from "node:events";
import { readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { connectAsync } from "mqtt";
import { chromium } from "playwright-core";
import { t } from "tap";
import { encryptMessage, signReceipt } from "../../../agent/services/fleet/private-message.ts";
import { parseKeyLine } from "../../../agent/services/fleet/signature.ts";
import { parseEnrolment } from "../../../agent/services/fleet/site/enrolment.ts";
import { fleetTopics } from "../../../agent/services/fleet/site/uplink.ts";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { BUNDLE } from "../../harness/bundle.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { operate } from "../../harness/key-cluster.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { needPrograms, pathOf } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { selfSigned } from "../network/self-signed.ts";
import { publishOf, RawClient } from "./raw-client.ts";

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
  const fleet = (args: readonly string[], input = "") =>
    runTrivet(["fleet", ...args], { cwd: desk, input, timeoutMs: DEADLINE_MS });
  await fleet(["init", "shop", "--broker", mosquitto.url, "--broker-ca", "tls.crt"]);
  for (const site of ["0421", "0007"]) await fleet(["enrol", site, "--password-file", "password"]);
  const [, to = ""] = (await readFile(join(desk, "secrets/collector.key.pem"), "utf8")).split("\n");
  const publish = async (document: object) => {
    await writeFile(join(desk, "shop.yaml"), JSON.stringify({ fleet: "shop", ...document }));
    return fleet(["publish", "shop.yaml", "--replace", ...as("operator")]);
  };
  const document = {
    settings: { capture: ["sale"], "stream-limit": 2 * 2 ** 20 },
    send: { topics: ["$rows/#", "fridge/#"], to, "kbit-per-second": KBIT_PER_SECOND },
  };
  t.match(await publish({ send: { topics: ["a/#/b"], to: "x" } }), {
    stderr: /`send.topics` must be.*`send.to` must be/,
  });
  t.match(await publish({ settings: { "backup-to": "https://a:b@s3.example/x" } }), {
    stderr: /encrypt the value with trivet fleet seal/,
  });
  t.match(await publish(document), { code: 0 });

  const startSite = async (size: number): Promise<TestCluster> => {
    const flags = (name: string, nth: number) => [
      ...["--site-file", join(desk, "secrets/0421.site"), "--device-mqtt", `127.0.0.1:${devicePorts[nth]}`],
      ...["--backup-dir", join(desk, `backups-${size}-${name}`)],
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
  const office = await TestCluster.start(1);
  t.teardown(() => office.end());
  const database = await office.untilLed();
  let site = await startSite(3);
  await (await site.untilLed()).execute(["CREATE TABLE sale (id INTEGER PRIMARY KEY, what)"]);
  await untilCapturing(await site.untilLed());

  let collector: ChildProcess | null = null;
  let collected = "";
  const startCollector = (into = database.url): void => {
    const flags = ["--into", into, "--metrics", `127.0.0.1:${metricsPort}`, ...as("collector")];
    const [program = "", ...args] = [
      ...KILL_WITH_PARENT,
      process.execPath,
      BUNDLE,
      "fleet",
      "collect",
      ...flags,
    ];
    collector = spawn(program, args, { cwd: desk });
    for (const output of [collector.stdout, collector.stderr])
      output?.on("data", (chunk) => {
        collected += chunk;
      });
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
  const sales = () =>
    rows(
      "SELECT payload ->> '$.row.id' FROM message WHERE topic = '$rows/sale' AND payload ->> 'op' = 'insert' ORDER BY seq",
    );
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
      for (const receipt of [signReceipt(bytes, forger), Buffer.alloc(64), bytes.subarray(0, 64)])
        await spy.publishAsync(TOPICS.receipt, receipt);
      startCollector();
      await until(
        "the collector runs",
        WAIT_MS,
        async () => collected.includes(`Collecting. sites=2 to=`) || null,
      );
      const message = { id: 1, at: 1, topic: "forged", text: "{}" };
      const forged = await encryptMessage({ kind: "data", fleet: "shop", site: "0421" }, [message], {
        from: forger,
        to: parseKeyLine(to) ?? bytes,
      });
      await spy.publishAsync(TOPICS.data, forged ?? "");
      await untilLastSale();
      t.ok(
        packets.slice(seen).some((each) => each.bytes.equals(bytes)),
        "the site has sent the same batch again",
      );
      await spy.publishAsync(TOPICS.data, bytes);
      await until(
        "the device's message",
        WAIT_MS,
        async () => (await rows("SELECT 1 FROM message WHERE topic = 'fridge/1'"))[0] ?? null,
      );
      t.strictSame(await sales(), allSales());
      t.strictSame(
        await rows("SELECT topic, hex(payload) FROM message WHERE topic NOT IN ('$rows/sale', '$audit')"),
        ["fridge/1", "00FF"],
      );
      t.match(collected, /Rejected a packet.* site=0421/);
    },
  );

  await t.test("a batch that the database refuses holds up no other site", async (t) => {
    await database.execute([
      "CREATE TRIGGER picky BEFORE INSERT ON message WHEN new.topic = 'bad' BEGIN SELECT raise(ABORT, 'no'); END",
    ]);
    for (const [site, topic] of [
      ["0007", "bad"],
      ["0421", "good"],
    ] as const) {
      const { identity } = parseEnrolment(await readFile(join(desk, `secrets/${site}.site`), "utf8"));
      const place = { kind: "data", fleet: "shop", site } as const;
      const packet = await encryptMessage(place, [{ id: 1, at: 1, topic, text: "" }], {
        from: identity,
        to: parseKeyLine(to) ?? Buffer.of(),
      });
      await spy.publishAsync(fleetTopics(place).data, packet ?? "");
    }
    await until(
      "the good batch",
      WAIT_MS,
      async () => (await rows("SELECT 1 FROM message WHERE topic = 'good'"))[0] ?? null,
    );
    const warning = /Cannot write to the database.* site=0007/;
    await until(`the warning: ${collected}`, DEADLINE_MS, async () => warning.test(collected) || null);
    t.strictSame(await rows("SELECT 1 FROM message WHERE topic = 'bad'"), []);
  });

  await t.test("all sites at a glance", async (t) => {
    await until(
      "a healthy site with a backup",
      WAIT_MS,
      async () => (await rows("SELECT 1 FROM site WHERE health = 'ok' AND report ->> 'backupAt'"))[0] ?? null,
    );
    const metrics = await (await fetch(`http://127.0.0.1:${metricsPort}/metrics`)).text();
    t.match(metrics, /^trivet_site_info{site="0007",health="never seen",state="unknown"} 1$/m);
    t.match(metrics, /^trivet_site_failures_tolerated{site="0421"} 1$/m);
    const browser = await chromium.launch({ executablePath: pathOf("chromium") });
    t.teardown(() => browser.close());
    const page = await browser.newPage();
    await page.goto(database.url);
    const sites = page.getByRole("region", { name: "Sites" });
    await sites.getByText("1 never seen, 1 ok").waitFor();
    t.strictSame(await sites.locator("td:first-child").allTextContents(), ["0007", "0421"]);
    await page.getByRole("searchbox").fill("042");
    await sites.getByText("0007").waitFor({ state: "detached" });
    t.match(await sites.locator("tbody").textContent(), /^0421okapplied3.* min ago/);
    await database.execute(["UPDATE site SET checked = checked - 3600"]);
    await sites.getByText("2 no collector").waitFor();
  });

  await t.test("head office gets the audit trail, although `send` does not name it", async (t) => {
    const found = await rows(
      "SELECT payload ->> 'event', payload ->> 'document', length(payload ->> 'signer') FROM message WHERE topic = '$audit' ORDER BY seq LIMIT 1",
    );
    t.strictSame(found, ["document applied", "fleet", 32]);
  });

  await t.test(
    "head office has every sale once, while site, broker, collector and database are killed in turn",
    async (t) => {
      const leader = await site.untilLed();
      const victims = [
        [() => leader.kill(), () => leader.start()],
        [() => mosquitto.kill(), () => mosquitto.start()],
        [killCollector, startCollector],
        [() => database.kill(), () => database.start()],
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
        await until("the spy is connected", WAIT_MS, async () => spy.connected || null);
      }
      t.strictSame(await sales(), allSales());
      // The broker has lost the document.
      await publish(document);
    },
  );

  await t.test("a site that is rebuilt from a backup uses ids again, and still loses nothing", async (t) => {
    await operate(await site.untilLed(), "backup", join(desk, "site.db"));
    await site.end();
    site = await startSite(1);
    const box = await site.untilLed();
    await operate(box, "restore", join(desk, "site.db"), "--yes", "--no-backup");
    await untilCapturing(box);
    await sell(10);
    await untilLastSale();
    t.strictSame(await sales(), allSales());
    t.ok((await rows("SELECT count(*) - count(DISTINCT id) FROM message"))[0] !== 0, "ids were used again");
  });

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
    const [lost] = await rows("SELECT sum(payload ->> 'count') FROM message WHERE topic = '$lost'");
    const arrived = (await sales()).slice(before);
    t.ok(
      Number(lost) > 50 && arrived.length + Number(lost) === 200,
      `${arrived.length} arrived, ${lost} lost`,
    );
    await until(
      "the report counts them",
      WAIT_MS,
      async () => (await rows("SELECT report ->> 'lost' FROM site WHERE site = '0421'"))[0] === lost || null,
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
        /^{"site":"0421","id":\d+,"at":\d+,"topic":"fridge\/2","text":"4"}$/m.test(collected) || null,
    );
    t.match(collected, /"topic":"\$lost","text":".*count\\":1}/);
    const { stdout } = await fleet(
      ["seal", "0421", "--json"],
      `http://key:secret@127.0.0.1:${metricsPort}/bucket`,
    );
    const recipient = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p";
    await publish({
      site: "0421",
      settings: { "backup-to": JSON.parse(stdout), "backup-recipient": recipient },
    });
    // The collector's metrics respond with 200, as a captive portal would.
    const box = await site.untilLed();
    await until(
      "the upload is tried",
      WAIT_MS,
      async () => box.lines.find((line) => /Cannot upload a backup.*HTTP 200/.test(line)) ?? null,
    );
  });

  await t.test("a new key loses none of the messages that a site's own document sends", async (t) => {
    const box = await site.untilLed();
    const apply = async (content: object, ...keys: readonly string[]) => {
      const count = () => box.lines.filter((line) => line.includes("Applied the fleet documents")).length;
      const before = count();
      await writeFile(join(desk, "shop.yaml"), JSON.stringify({ fleet: "shop", ...content }));
      t.match(await fleet(["publish", "shop.yaml", ...keys, "--replace", ...as("operator")]), { code: 0 });
      await until("the site applies it", WAIT_MS, async () => count() > before || null);
    };
    const own = { site: "0421", send: { ...document.send, topics: ["oven"] } };
    await apply(own);
    await fleet(["keygen", "new.key"]);
    await apply(document, "--new-key", "new.key");
    const [device] = await RawClient.connect({ port: devicePorts[site.agents.indexOf(box)] ?? 0 });
    device.send(publishOf("oven", "warm", { qos: 0 }), publishOf("oven", "hot"), publishOf("fridge/3", "4"));
    // A sender that followed the fleet's document alone would now send the last message, and skip the other two.
    await delay(25_000);
    await apply(own, "--key", "new.key");
    await until(
      "both messages",
      DEADLINE_MS,
      async () => /"text":"warm".*"text":"hot"/s.test(collected) || null,
    );
  });
});
