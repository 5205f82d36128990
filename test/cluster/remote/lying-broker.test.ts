import { generateKeyPairSync } from "node:crypto";
import { writeFile } from "node:fs/promises";
import { connectAsync } from "mqtt";
import { t } from "tap";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { FRAME } from "../../../agent/protocol/tunnel/frames.ts";
import { Desk } from "../../harness/fleet/desk.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { testRandom } from "../../harness/test-random.ts";

const TOPICS = fleetTopics({ fleet: "shop", site: "0421" });

t.test("a broker can disturb a tunnel, but can neither read nor forge it", async (t) => {
  // The operator and the site each have a Mosquitto of their own, and this test carries the messages between the two.
  const start = async (port: number) => {
    const broker = await Mosquitto.start({ port, users: null });
    t.teardown(() => broker.end());
    const client = await connectAsync(broker.url);
    t.teardown(() => client.endAsync(true));
    return { url: broker.url, client };
  };
  const [nearPort = 0, farPort = 0] = await freePorts(2);
  const near = await start(nearPort);
  const far = await start(farPort);
  const carried: Buffer[] = [];
  let tamper = (frame: Buffer): readonly (readonly [frame: Buffer, delayMs: number])[] => [[frame, 0]];
  for (const [from, to, topic] of [
    [near, far, TOPICS.tunnelIn],
    [far, near, TOPICS.tunnelOut],
  ] as const) {
    from.client.on("message", (_, frame) => {
      carried.push(frame);
      for (const [each, delayMs] of tamper(frame))
        setTimeout(() => to.client.publish(topic, each, () => undefined), delayMs);
    });
    await from.client.subscribeAsync(topic);
  }
  await near.client.publishAsync(TOPICS.online, "online", { retain: true, qos: 1 });
  const desk = new Desk(t.testdir());
  await desk.run(`fleet init shop --broker ${near.url}`);
  await desk.run(`site create 0421 --broker ${far.url}`);
  const site = await TestCluster.start(2, ["--site-file", desk.path("secrets/0421.site")]);
  t.teardown(() => site.end());
  const box = await site.untilLed();
  await box.execute(["CREATE TABLE sale (what)"]);
  await desk.until("--site 0421 --node n2 status", /^HA/);
  const countSales = async () =>
    (await box.query("SELECT count(*) FROM sale", "linearizable")).results?.[0]?.values;

  await t.test("a command works once, although frames are lost, repeated and reordered", async (t) => {
    const delay = () => 50 * testRandom.float();
    let nth = 0;
    tamper = (frame) =>
      ++nth % 7 === 0
        ? []
        : nth % 3 === 0
          ? [
              [frame, delay()],
              [frame, delay()],
            ]
          : [[frame, delay()]];
    await desk.run("--site 0421 sql", "INSERT INTO sale VALUES ('secret tea')");
    t.match(
      await desk.run("--site 0421 --node n2 sql --mode csv", "SELECT what, hex(zeroblob(99999)) FROM sale"),
      /"secret tea",0{199998}\n/,
    );
    t.notMatch(Buffer.concat(carried).toString("latin1"), /secret tea|INSERT|signatures|"bo"/);
  });

  await t.test("a replay does nothing", async (t) => {
    tamper = (frame) => [[frame, 0]];
    for (const frame of carried.splice(0)) await far.client.publishAsync(TOPICS.tunnelIn, frame, { qos: 1 });
    await desk.run("--site 0421 status");
    t.strictSame(await countSales(), [[1]]);
  });

  await t.test("a changed byte, or a change of the box, fails the command", async (t) => {
    const edit = (change: (frame: ReturnType<typeof FRAME.decode>) => typeof frame) => (bytes: Buffer) => [
      [FRAME.encode(change(FRAME.decode(bytes))), 0] as const,
    ];
    tamper = edit((frame) => {
      const data = frame.segment.data.map((byte, nth) =>
        frame.segment.number === 1 && nth === 30 ? byte ^ 1 : byte,
      );
      return { ...frame, segment: { ...frame.segment, data } };
    });
    t.match(await desk.try("--site 0421 sql", "INSERT INTO sale VALUES (2)"), {
      code: 1,
      stderr: /Cannot open a tunnel/,
    });
    tamper = edit((frame) => ({ ...frame, node: "n1" }));
    t.match(await desk.try("--site 0421 --node n2 node leave"), {
      code: 1,
      stderr: /has refused the tunnel/,
    });
    t.strictSame(await countSales(), [[1]]);
  });

  await t.test("the operator tells nothing to an end that lacks the site's key", async (t) => {
    tamper = (frame) => [[frame, 0]];
    const fleet = JSON.parse(await desk.read("fleet.json"));
    fleet.sites["0421"].key = generateKeyPairSync("ed25519").publicKey.export({
      type: "spki",
      format: "pem",
    });
    await writeFile(desk.path("fleet.json"), JSON.stringify(fleet));
    t.match(await desk.try("--site 0421 status"), { code: 1, stderr: /does not have the site's key/ });
  });
});
