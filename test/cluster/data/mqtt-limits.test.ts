import { once } from "node:events";
import { connect } from "node:net";
import { join } from "node:path";
import { connectAsync } from "mqtt";
import { generate, type IConnectPacket, type Packet } from "mqtt-packet";
import { t } from "tap";
import { WebSocket } from "ws";
import { fieldsOf } from "../../../agent/platform/encoding/codec.ts";
import { publishOf, RawClient } from "../../harness/clients/raw-client.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { operate } from "../../harness/key-cluster.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const BAD_PASSWORD = 0x86;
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

  await t.test("a message has at most 5,000 user properties", async (t) => {
    const client = await enter();
    const publish = (count: number) =>
      client.publish("a", "", { properties: { userProperties: { name: new Array(count).fill("value") } } });
    t.match(await publish(5_000), { cmd: "puback" });
    t.match(await publish(5_001), { cmd: "disconnect", reasonCode: QUOTA_EXCEEDED });
  });

  await t.test("200 addresses cannot guess a password quickly, or lock the real devices out", async (t) => {
    const file = join(t.testdir({ password: "correct horse" }), "password");
    await operate(agent, "token", "create", "plug", "--topics", "plug/#", "--password-file", file);
    const logIn = async (localAddress: string, password: string) => {
      const login = { protocolVersion: 5, username: "plug", password: Buffer.from(password) } as const;
      const [client, answer] = await RawClient.connect({ port, localAddress }, login);
      client.socket.destroy();
      return fieldsOf(answer).reasonCode;
    };
    // The cluster is only a second old, and its node may still be loading the tokens.
    await until(
      "the token works",
      DEADLINE_MS,
      async () => (await logIn("127.6.1.1", "correct horse")) === 0 || null,
    );
    const [answers, startMs] = [[], performance.now()] as [number[], number];
    for (let round = 0; round < 5; round++)
      answers.push(
        ...(await Promise.all(
          Array.from({ length: 200 }, (_, nth) => logIn(`127.6.0.${1 + nth}`, `guess ${round}`)),
        )),
      );
    const checked = answers.filter((code) => code === BAD_PASSWORD).length;
    t.ok(
      checked <= 200 + 21 + (performance.now() - startMs) / 6_000,
      `${checked} of 1,000 guesses were checked`,
    );
    t.equal(await logIn("127.6.1.1", "correct horse"), 0, "a known device");
    t.equal(await logIn("127.6.1.2", "correct horse"), 0, "a new one");
    await agent.untilStatus("status warns", ({ problems }) =>
      problems.some(({ text }) => /wrong passwords.* plug\b/.test(text)),
    );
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
    const publisher = await enter();
    const stuck = await enter({ properties: { receiveMaximum: 1 } });
    for (const topic of ["held/1", "held/2"]) await publisher.publish(topic, "retained", { retain: true });
    await stuck.subscribe("held/#");
    const before = await dropped();
    const properties = { correlationData: Buffer.alloc(60_000) };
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
    const startMs = performance.now();
    const padding = Buffer.alloc(125);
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

  await t.test("a stranger's silent connections push no client out", async (t) => {
    const place = { port, localAddress: "127.4.0.1" };
    const clients = await Promise.all(
      Array.from({ length: 20 }, async () => (await RawClient.connect(place))[0]),
    );
    const sockets = [];
    for (let nth = 0; nth < 2_300; nth++) {
      const socket = connect({ port, host: "127.0.0.1", localAddress: `127.5.0.${1 + (nth % 250)}` });
      sockets.push(socket.on("error", () => undefined));
      await once(socket, "connect");
    }
    for (const client of clients) t.match(await client.request({ cmd: "pingreq" }), { cmd: "pingresp" });
    for (const socket of sockets) socket.destroy();
  });

  await t.test("a token gets only its share of the deliveries", async (t) => {
    const password = Buffer.from(
      await operate(agent, "token", "create", "echo", "--share", "2", "--topics", "echo"),
    );
    const echo = await enter({ username: "any", password });
    const other = await enter();
    const publisher = await enter();
    const subscriptions = Array.from(
      { length: 15 },
      (_, nth) => ({ topic: `$share/${nth}/echo`, qos: 0 }) as const,
    );
    await echo.request({ cmd: "subscribe", messageId: 1, subscriptions });
    await other.subscribe("echo");
    const before = await dropped();
    publisher.send(...Array.from({ length: 500 }, () => publishOf("echo", "", { qos: 0 })));
    await other.receive(500);
    t.ok((await dropped()) - before > 0);
    t.match(
      JSON.stringify(await agent.status()),
      /the token echo have used up its share of messages that a box delivers/,
    );
  });

  await t.test("a token gets only its share of the packets, from however many addresses", async (t) => {
    const password = Buffer.from(await operate(agent, "token", "create", "swarm", "--share", "1"));
    const clients = await Promise.all(Array.from({ length: 10 }, () => enter({ username: "any", password })));
    const pings = Array.from({ length: 50 }, () => ({ cmd: "pingreq" }) as const);
    for (const client of clients) client.send(...pings);
    for (const client of clients) for (const _ of pings) await client.next();
    for (const client of clients) t.match(await client.request({ cmd: "pingreq" }), { cmd: "pingresp" });
    t.match(JSON.stringify(await agent.status()), /the token swarm have used up its share of packets/);
  });

  await t.test("many subscriptions get each of their retained messages once, with few reads", async (t) => {
    const topics = Array.from({ length: 600 }, (_, nth) => `lamp/${nth}`);
    const publisher = await enter();
    const payloadOf = (nth: number) => Buffer.alloc(nth === 300 ? 70_000 : 1);
    publisher.send(...topics.map((topic, nth) => publishOf(topic, payloadOf(nth), { retain: true })));
    for (const _ of topics) await publisher.next();
    // This share allows a burst of 2,000 packets and 2,000 deliveries. A read for each subscription would exceed both.
    const password = Buffer.from(await operate(agent, "token", "create", "home", "--share", "5"));
    const home = await enter({ username: "any", password });
    const filters = ["none/#", ...topics.slice(0, 300), "lamp/+", ...topics.slice(300), "none"];
    home.send(
      ...filters.map(
        (topic, nth): Packet => ({
          cmd: "subscribe",
          messageId: nth + 1,
          subscriptions: [{ topic, qos: 0 }],
        }),
      ),
    );
    const acknowledged: unknown[] = [];
    const received: string[] = [];
    while (acknowledged.length < filters.length || received.length < 2 * topics.length) {
      const packet = await home.next();
      if (packet?.cmd === "publish") received.push(packet.topic);
      else acknowledged.push(packet?.messageId);
    }
    t.strictSame(
      acknowledged,
      filters.map((_, nth) => nth + 1),
    );
    t.strictSame(received.sort(), [...topics, ...topics].sort());
    t.match(await home.request({ cmd: "pingreq" }), { cmd: "pingresp" });
    t.notMatch(JSON.stringify(await agent.status()), /the token home/);
  });

  await t.test("a large packet also arrives over WebSocket", async (t) => {
    const client = await connectAsync(`ws://127.0.0.1:${port}`, { reconnectPeriod: 0 });
    t.teardown(() => client.end(true));
    await client.subscribeAsync("photo");
    const received = new Promise((resolve) => client.once("message", (_, { length }) => resolve(length)));
    for (const _ of [1, 2]) await client.publishAsync("photo", Buffer.alloc(300_000), { qos: 1 });
    t.equal(await received, 300_000);
  });

  await t.test(
    "a token's clients send only a few large packets at a time, and hold up no other token",
    async (t) => {
      const login = async (name: string) => ({
        username: name,
        password: Buffer.from(
          await operate(agent, "token", "create", name, "--role", "writer", "--share", "1"),
        ),
      });
      const camera = await login("camera");
      const scale = await login("scale");
      const packet = generate(publishOf("large", Buffer.alloc(200_000)), { protocolVersion: 5 });
      const slow = await enter(camera);
      const waiting = await enter(camera);
      slow.socket.write(packet.subarray(0, 100_000));
      const other = await enter(scale);
      waiting.socket.write(packet);
      let isAnswered = false;
      const answer = waiting.next().finally(() => {
        isAnswered = true;
      });
      for (const _ of [1, 2]) t.match(await other.publish("large", Buffer.alloc(200_000)), { reasonCode: 0 });
      t.notOk(isAnswered);
      slow.socket.write(packet.subarray(100_000));
      t.match([await slow.next(), await answer], [{ reasonCode: 0 }, { reasonCode: 0 }]);
    },
  );
});
