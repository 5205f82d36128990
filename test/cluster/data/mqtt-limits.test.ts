import { once } from "node:events";
import { generate, type IConnectPacket } from "mqtt-packet";
import { t } from "tap";
import { WebSocket } from "ws";
import { freePorts } from "../../harness/free-ports.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { publishOf, RawClient } from "./raw-client.ts";

const QUOTA_EXCEEDED = 0x97;

t.test("a device cannot use up the memory or the CPU of its box", async (t) => {
  const [port = 0] = await freePorts(1);
  const cluster = await TestCluster.start(1, ["--device-mqtt", `127.0.0.1:${port}`]);
  t.teardown(() => cluster.end());
  const agent = await cluster.untilLed();
  const enter = async (options: Partial<IConnectPacket> = {}) =>
    (await RawClient.connect({ port }, { protocolVersion: 5, ...options }))[0];
  const dropped = async () =>
    Number(/reason="slow"} (\d+)/.exec(await (await fetch(`${agent.url}/metrics`)).text())?.[1]);

  await t.test("a message has at most 32 user properties", async (t) => {
    const client = await enter();
    const publish = (count: number) =>
      client.publish("a", "", { properties: { userProperties: { name: new Array(count).fill("value") } } });
    t.match(await publish(32), { cmd: "puback" });
    t.match(await publish(33), { cmd: "disconnect", reasonCode: QUOTA_EXCEEDED });
  });

  await t.test("the limit on unreleased QoS 2 messages does not apply to QoS 1", async (t) => {
    const client = await enter();
    const messages = Array.from({ length: 1_024 }, (_, nth) =>
      publishOf("a", "", { qos: 2, messageId: nth + 1 }),
    );
    client.send(...messages);
    for (const _ of messages) await client.next();
    t.match(await client.publish("a", "", { messageId: 2_000 }), { cmd: "puback" });
    t.match(await client.publish("a", "", { qos: 2, messageId: 2_001 }), { reasonCode: QUOTA_EXCEEDED });
  });

  await t.test("the properties of QoS 0 messages count while the messages are held back", async (t) => {
    const [publisher, stuck] = [await enter(), await enter({ properties: { receiveMaximum: 1 } })];
    for (const topic of ["held/1", "held/2"]) await publisher.publish(topic, "retained", { retain: true });
    await stuck.subscribe("held/#");
    const [before, properties] = [await dropped(), { correlationData: Buffer.alloc(60_000) }];
    for (let nth = 0; nth < 10; nth++) publisher.send(publishOf("held/3", "", { qos: 0, properties }));
    await publisher.publish("a", "");
    t.equal((await dropped()) - before, 5);
  });

  await t.test("WebSocket frames without MQTT data count against the rate limit", async (t) => {
    const socket = new WebSocket(`ws://127.0.0.1:${port}`, "mqtt");
    t.teardown(() => socket.terminate());
    await once(socket, "open");
    socket.send(generate({ cmd: "connect", clientId: "browser", keepalive: 0 }));
    await once(socket, "message");
    const [startMs, padding] = [performance.now(), Buffer.alloc(125)];
    for (let bytes = 0; bytes < 5_000_000; bytes += padding.length) socket.pong(padding);
    socket.send(generate({ cmd: "pingreq" }));
    await once(socket, "message");
    t.ok(performance.now() - startMs > 3_000, "after a burst, the agent reads 1 MB a second");
  });

  await t.test("a flood of WebSocket pings gets few pongs", async (t) => {
    const socket = new WebSocket(`ws://127.0.0.1:${port}`, "mqtt");
    t.teardown(() => socket.terminate());
    const [[response]] = await Promise.all([once(socket, "upgrade"), once(socket, "open")]);
    let pongs = 0;
    socket.on("pong", () => pongs++);
    // A thousand empty, masked pings in one write (RFC 6455, 5.2).
    response.socket.write(Buffer.alloc(6_000, "898000000000", "hex"));
    socket.send(generate({ cmd: "connect", clientId: "pinger", keepalive: 0 }));
    await once(socket, "message");
    t.ok(pongs > 0 && pongs < 100, `${pongs} pongs`);
  });

  await t.test("delayed wills have a limit", async (t) => {
    const watcher = await enter();
    await watcher.subscribe("will");
    const will = {
      topic: "will",
      payload: "gone",
      qos: 1,
      properties: { willDelayInterval: 3_600 },
    } as const;
    const crash = async () =>
      (await enter({ will, properties: { sessionExpiryInterval: 3_600 } })).socket.destroy();
    for (let count = 0; count <= 4_000; count += 100) await Promise.all(Array.from({ length: 100 }, crash));
    t.strictSame(await watcher.receive(), ["will=gone"]);
  });
});
