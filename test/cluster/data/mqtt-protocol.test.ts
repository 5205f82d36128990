import { execFile } from "node:child_process";
import { once } from "node:events";
import { writeFile } from "node:fs/promises";
import { createConnection } from "node:net";
import { networkInterfaces } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { connectAsync } from "mqtt";
import { generate, type IConnectPacket, type Packet } from "mqtt-packet";
import { t } from "tap";
import { publishOf, RawClient } from "../../harness/clients/raw-client.ts";
import { fc } from "../../harness/fast-check.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { newKeyFile, operate } from "../../harness/key-cluster.ts";
import { parameter } from "../../harness/parameter.ts";
import { needPrograms } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

needPrograms("mosquitto_pub");

const V5 = { protocolVersion: 5 } as const;
const ORIGIN = "http://kitchen.example";
const run = promisify(execFile);
const trivet = async (...args: readonly string[]) => (await runTrivet(args)).stdout;

t.test("the MQTT listener of one box", async (t) => {
  const [port = 0] = await freePorts(1);
  const desk = t.testdir();
  const flags = [
    "--key",
    await newKeyFile(desk),
    "--http-origin",
    ORIGIN,
    "--stream-limit",
    `${4 * 2 ** 20}`,
  ];
  const cluster = await TestCluster.start(1, [...flags, "--device-mqtt", `127.0.0.1:${port}`]);
  t.teardown(() => cluster.end());
  const agent = await cluster.untilLed();
  const connect = (options: Partial<IConnectPacket> = {}) => RawClient.connect({ port }, options);
  const enter = async (options: Partial<IConnectPacket> = {}) => (await connect(options))[0];
  const subscribed = async (filter: string, options: Partial<IConnectPacket> = {}) => {
    const client = await enter(options);
    await client.subscribe(filter);
    return client;
  };
  const publisher = await enter(V5);
  const metric = async (name: string) =>
    Number((await (await fetch(`${agent.url}/metrics`)).text()).split(`\n${name} `)[1]?.split("\n")[0]);

  await t.test("messages arrive in order, with the lower of the two QoS", async (t) => {
    const one = await enter();
    const zero = await enter();
    t.match(await one.subscribe("order/+", { qos: 2 }), { cmd: "suback", granted: [1] });
    await zero.subscribe("order/#", { qos: 0 });
    const numbers = Array.from({ length: 500 }, (_, nth) => `${nth}`);
    publisher.send(...numbers.map((text, nth) => publishOf("order/a", text, { messageId: nth + 1 })));
    const acknowledged = [];
    for (const _ of numbers) acknowledged.push(`${Number((await publisher.next())?.messageId) - 1}`);
    t.strictSame(acknowledged, numbers);
    t.strictSame(
      await one.receive(500),
      numbers.map((text) => `order/a=${text}`),
    );
    t.match(await zero.next(), { qos: 0, payload: Buffer.from("0") });
    publisher.send(publishOf("order/b", "", { qos: 0 }));
    t.match(await one.next(), { topic: "order/b", qos: 0, retain: false });
  });

  await t.test("retained messages", async (t) => {
    const live = await subscribed("kept/#");
    for (const [topic, payload] of [
      ["kept", "0"],
      ["kept/a", "1"],
      ["kept/a", "2"],
      ["kept/b", "3"],
      ["kept/b", ""],
      ["keptx", "4"],
    ] as const)
      await publisher.publish(topic, payload, { retain: true });
    t.match(await live.next(), { topic: "kept", retain: false });
    const late = await subscribed("kept/#");
    t.match(await late.next(), { topic: "kept", retain: true });
    const silent = await enter(V5);
    await silent.subscribe("kept/#", { rh: 2, rap: true });
    await publisher.publish("kept/c", "5", { retain: true });
    t.strictSame(await late.receive(2), ["kept/a=2", "kept/c=5"]);
    t.match(await silent.next(), { topic: "kept/c", retain: true });
    const many = Array.from({ length: 600 }, (_, nth) => `many/${1_000 + nth}/state`);
    publisher.send(...many.map((topic) => publishOf(topic, "on", { retain: true })));
    for (const _ of many) await publisher.next();
    t.strictSame(
      await (await subscribed("many/+/state")).receive(600),
      many.map((topic) => `${topic}=on`),
    );
  });

  await t.test("a session keeps its subscriptions and its unacknowledged messages", async (t) => {
    const session = { clientId: "screen", clean: false };
    await publisher.publish("session/0", "before");
    const [first, connack] = await connect(session);
    t.match(connack, { sessionPresent: false });
    await first.subscribe("session/+");
    for (const text of "12") await publisher.publish(`session/${text}`, text);
    await first.receive();
    const unacknowledged = await first.next();
    await first.disconnect();
    await publisher.publish("session/3", "3");
    const [second, again] = await connect(session);
    t.match(again, { sessionPresent: true });
    t.match(await second.next(), { topic: "session/2", dup: true, messageId: unacknowledged?.messageId });
    t.match(await second.next(), { topic: "session/3", dup: false });
    t.match((await connect({ ...session, clean: true }))[1], { sessionPresent: false });
    t.equal(await second.next(), null, "the older connection is closed");
    t.match((await connect(session))[1], { sessionPresent: false }, "a clean session is never resumed");
  });

  await t.test("QoS 2 is stored once, also if it is sent again on a new connection", async (t) => {
    const reader = await subscribed("once");
    const session = { clientId: "scanner", clean: false };
    t.match(await (await enter(session)).publish("once", "a", { qos: 2, messageId: 7 }), { cmd: "pubrec" });
    const again = await enter(session);
    t.match(await again.publish("once", "a", { qos: 2, messageId: 7, dup: true }), { cmd: "pubrec" });
    t.match(await again.request({ cmd: "pubrel", messageId: 7 }), { cmd: "pubcomp", messageId: 7 });
    await again.publish("once", "b", { qos: 2, messageId: 7 });
    t.strictSame(await reader.receive(2), ["once=a", "once=b"]);
  });

  await t.test("wills", async (t) => {
    const watcher = await subscribed("will/#");
    const willOf = (name: string, properties = {}) =>
      ({ clientId: name, will: { topic: `will/${name}`, payload: "gone", qos: 1, properties } }) as const;
    await (await enter(willOf("polite"))).disconnect();
    await enter(willOf("replaced"));
    await enter({ clientId: "replaced" });
    t.strictSame(await watcher.receive(), ["will/replaced=gone"]);
    const lasting = { ...V5, clean: false, properties: { sessionExpiryInterval: 60 } };
    (await enter({ ...lasting, ...willOf("returns", { willDelayInterval: 2 }) })).socket.destroy();
    await enter({ ...lasting, clientId: "returns" });
    (await enter(willOf("crashed"))).socket.destroy();
    t.strictSame(await watcher.receive(), ["will/crashed=gone"]);
    const silent = await enter({ ...V5, ...willOf("silent"), keepalive: 1 });
    t.match(await silent.next(), { cmd: "disconnect", reasonCode: 0x8d });
    (await enter({ ...lasting, ...willOf("delayed", { willDelayInterval: 1 }) })).socket.destroy();
    t.strictSame(await watcher.receive(2), ["will/silent=gone", "will/delayed=gone"]);
  });

  await t.test("MQTT 5", async (t) => {
    const [client, connack] = await connect({
      ...V5,
      clientId: "",
      properties: { receiveMaximum: 1, maximumPacketSize: 300 },
    });
    t.match(connack, {
      reasonCode: 0,
      properties: { assignedClientIdentifier: /./, maximumPacketSize: 2 ** 20 },
    });
    const subscriptions = [
      { topic: "five/#", qos: 1, nl: true },
      { topic: "$share/a/b", qos: 1 },
      { topic: "a/".repeat(40), qos: 1 },
    ] as const;
    const subscribe: Packet = {
      cmd: "subscribe",
      messageId: 1,
      subscriptions: [...subscriptions],
      properties: { subscriptionIdentifier: 9 },
    };
    t.match(await client.request(subscribe), { granted: [1, 1, 0x8f] });
    await client.publish("five/own", "");
    const properties = {
      contentType: "a/b",
      responseTopic: "r",
      correlationData: Buffer.of(0, 255),
      userProperties: { a: ["1", "2"], b: "3" },
    };
    await publisher.publish("five/large", Buffer.alloc(300));
    await publisher.publish("five/first", "", { properties });
    await publisher.publish("five/second", "");
    const first = await client.next();
    t.match(first, { topic: "five/first", properties: { ...properties, subscriptionIdentifier: 9 } });
    t.match(
      await client.request({ cmd: "pingreq" }),
      { cmd: "pingresp" },
      "the second message waits for the acknowledgement",
    );
    t.match(await client.request({ cmd: "puback", messageId: first?.messageId ?? 0 }), {
      topic: "five/second",
    });
    t.match(await client.request({ cmd: "unsubscribe", messageId: 2, unsubscriptions: ["five/#", "x"] }), {
      granted: [0, 0x11],
    });

    await publisher.publish("expiry/a", "x", { retain: true, properties: { messageExpiryInterval: 1 } });
    await publisher.publish("expiry/b", "x", { retain: true, properties: { messageExpiryInterval: 1_000 } });
    const left = await until("the first has expired", DEADLINE_MS, async () => {
      const packet = await (await subscribed("expiry/+", V5)).next();
      return packet?.cmd === "publish" && packet.topic === "expiry/b"
        ? packet.properties?.messageExpiryInterval
        : null;
    });
    t.ok(Number(left) > 900 && Number(left) <= 1_000);
  });

  await t.test("a violation of the protocol ends the connection, with a reason", async (t) => {
    const bytesOf = (packet: Packet) => generate(packet, V5);
    const cases: readonly (readonly [what: string, bytes: Buffer, reasonCode: number])[] = [
      ["a second CONNECT", bytesOf({ cmd: "connect", clientId: "x", ...V5 }), 0x82],
      ["a wildcard in a topic", bytesOf(publishOf("a/+", "")), 0x90],
      ["a NUL in a topic", bytesOf(publishOf("a\0", "")), 0x81],
      ["invalid UTF-8", Buffer.from("30040001ff00", "hex"), 0x81],
      ["packet id 0", bytesOf(publishOf("a", "", { messageId: 0 })), 0x82],
      ["a topic alias", bytesOf(publishOf("a", "", { properties: { topicAlias: 1 } })), 0x94],
      ["a repeated property", Buffer.from("300c000161080300016103000162", "hex"), 0x82],
      ["QoS 3", Buffer.from("3600", "hex"), 0x81],
      ["a packet that is too large", Buffer.from("30ffff7f", "hex"), 0x95],
      ["a control character in a topic", bytesOf(publishOf("a\tb", "")), 0x81],
      ["a repeated property whose value is 0", Buffer.from("30080001610401000100", "hex"), 0x82],
      ["a property of another packet", Buffer.from("3009000161051100000001", "hex"), 0x81],
      ["extra bytes", Buffer.from("c00100", "hex"), 0x81],
      [
        "a broken filter",
        bytesOf({ cmd: "subscribe", messageId: 1, subscriptions: [{ topic: "a/#/b", qos: 0 }] }),
        0x81,
      ],
      ["a server's packet", bytesOf({ cmd: "pingresp" }), 0x82],
    ];
    for (const [what, bytes, reasonCode] of cases) {
      const client = await enter(V5);
      client.socket.write(bytes);
      t.match([await client.next(), await client.next()], [{ cmd: "disconnect", reasonCode }, null], what);
    }
    t.match((await connect({ ...V5, username: "a\0b" }))[1], { reasonCode: 0x81 }, "a NUL in a user name");
    const future = new RawClient({ port });
    future.socket.write(Buffer.from("100d00044d51545406020000000178", "hex"));
    t.match(await future.next(), { cmd: "connack", returnCode: 1 });
    t.match(await publisher.publish("$rows/sale", "{}"), { cmd: "puback", reasonCode: 0x87 });
  });

  await t.test("row changes reach subscribers, and messages reach GET /stream", async (t) => {
    await agent.execute(["CREATE TABLE sale (id INTEGER PRIMARY KEY)"]);
    await trivet("capture", "sale", "--api", agent.url);
    const kitchen = await subscribed("$rows/sale");
    await agent.execute(["INSERT INTO sale VALUES (1)"]);
    t.strictSame(await kitchen.receive(), ['$rows/sale={"op":"insert","key":{"id":1},"row":{"id":1}}']);
    for (const payload of ['{\n"a": 1}', "on", Buffer.of(255)]) await publisher.publish("forms", payload);
    let text = "";
    for await (const chunk of (await fetch(`${agent.url}/stream?topic=forms&from=0`)).body ?? []) {
      text += Buffer.from(chunk);
      if (text.includes("hex")) break;
    }
    t.match(
      text
        .trim()
        .split("\n")
        .slice(-3)
        .map((line) => JSON.parse(line)),
      [{ payload: { a: 1 } }, { text: "on" }, { hex: "ff" }],
    );
  });

  await t.test("tokens", async (t) => {
    const create = async (...args: readonly string[]) =>
      Buffer.from(await operate(agent, "token", "create", ...args));
    const fridge = await create("fridge", "--role", "writer", "--topics", "fridge/#");
    const screen = await create("screen");
    const login = (password: Buffer) => ({ ...V5, username: "any", password, clientId: "same" });
    t.match((await connect(login(Buffer.from("guess"))))[1], { reasonCode: 0x86 });
    const viewer = await subscribed("fridge/#", login(screen));
    const device = await subscribed("#", login(fridge));
    t.match(
      await viewer.publish("fridge/1", ""),
      { reasonCode: 0x87 },
      "a reader is still connected, and cannot publish",
    );
    t.match(await device.publish("till/1", ""), { reasonCode: 0x87 });
    for (const topic of ["till/1", "fridge/1"]) await publisher.publish(topic, "x");
    t.strictSame(await device.receive(), ["fridge/1=x"], "a device gets only its own topics");
    const headers = {
      authorization: `Bearer ${await create("limited", "--role", "admin", "--topics", "#")}`,
    };
    t.not(
      (await fetch(`${agent.url}/cluster/access`, { headers })).status,
      200,
      "a limited token does not work for the API",
    );
    await operate(agent, "token", "revoke", "fridge");
    t.match(await device.next(), { cmd: "disconnect", reasonCode: 0x87 });
    const lan = Object.values(networkInterfaces())
      .flat()
      .find((each) => each?.family === "IPv4" && !each.internal);
    const skip = lan === undefined && "this machine has only loopback addresses";
    await t.test("a client without a token gets in only from loopback", { skip }, async (t) => {
      t.match((await RawClient.connect({ port, localAddress: lan?.address ?? "" }))[1], { returnCode: 5 });
    });
  });

  await t.test("TLS and WebSocket, on the same port", async (t) => {
    const reader = await subscribed("ways/+");
    const ca = await trivet("key", "show", "--ca", "--data", agent.directory);
    for (const scheme of ["mqtt", "mqtts", "ws", "wss"]) {
      const client = await connectAsync(`${scheme}://localhost:${port}`, {
        ca,
        reconnectPeriod: 0,
        wsOptions: { origin: ORIGIN },
      });
      await client.publishAsync(`ways/${scheme}`, "x", { qos: 2 });
      await client.endAsync();
      t.strictSame(await reader.receive(), [`ways/${scheme}=x`]);
    }
    const upgrade = async (origin: string, host: string): Promise<string> => {
      const socket = createConnection(port, "127.0.0.1");
      const key = "sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==";
      socket.write(
        `GET / HTTP/1.1\r\nhost: ${host}\r\norigin: ${origin}\r\nconnection: upgrade\r\nupgrade: websocket\r\n${key}\r\n\r\n`,
      );
      const [head] = await once(socket, "data");
      socket.destroy();
      return `${head}`.slice(9, 12);
    };
    t.equal(await upgrade("http://evil.example", `127.0.0.1:${port}`), "403");
    t.equal(await upgrade(`http://evil.example:${port}`, `evil.example:${port}`), "403", "DNS rebinding");
    t.equal(await upgrade(`http://127.0.0.1:${port}`, `127.0.0.1:${port}`), "101", "as Paho sends it");
  });

  await t.test("mosquitto_pub and mosquitto_sub", async (t) => {
    await writeFile(join(desk, "ca.pem"), await trivet("key", "show", "--ca", "--data", agent.directory));
    for (const version of ["311", "5"]) {
      const common = ["-p", `${port}`, "-V", version, "-t", `real/${version}`];
      const subscribe = (...more: readonly string[]) =>
        run("mosquitto_sub", [...common, "-c", "-i", `real-${version}`, "-q", "2", "-W", "30", ...more]);
      await subscribe("-E");
      await run("mosquitto_pub", [...common, "-q", "1", "-m", "one"]);
      await run("mosquitto_pub", [...common, "-q", "2", "-m", "two", "--cafile", join(desk, "ca.pem")]);
      t.equal((await subscribe("-C", "2")).stdout, "one\ntwo\n", version);
      // This removes the session, which would otherwise be the reader that is furthest behind in a later test.
      await run("mosquitto_sub", [...common, "-i", `real-${version}`, "-E"]);
    }
  });

  await t.test("a burst of QoS 0 is delivered even if its sender closes at once", async (t) => {
    const reader = await subscribed("burst");
    const sender = await enter();
    sender.send(...Array.from({ length: 1_000 }, (_, nth) => publishOf("burst", `${nth}`, { qos: 0 })), {
      cmd: "disconnect",
    });
    sender.socket.end();
    t.equal((await reader.receive(1_000)).at(-1), "burst=999");
  });

  await t.test("so is a burst of retained messages, which have to wait for the store", async (t) => {
    const reader = await subscribed("flush/#");
    const sender = await enter({ will: { topic: "flush/will", payload: "" } });
    sender.send(
      ...Array.from({ length: 300 }, (_, nth) => publishOf("flush/a", `${nth}`, { qos: 0, retain: true })),
      { cmd: "disconnect" },
    );
    sender.socket.end();
    t.equal((await reader.receive(300)).at(-1), "flush/a=299");
  });

  await t.test("a QoS 0 message does not overtake the SUBACK or an older retained message", async (t) => {
    await publisher.publish("door", "old", { retain: true });
    const client = await enter();
    client.send({ cmd: "subscribe", messageId: 1, subscriptions: [{ topic: "door", qos: 0 }] });
    const flood = setInterval(() => publisher.send(publishOf("door", "new", { qos: 0 })), 1);
    t.teardown(() => clearInterval(flood));
    t.match(await client.next(), { cmd: "suback" });
    t.strictSame(await client.receive(2), ["door=old", "door=new"]);
  });

  await t.test(
    "a client that subscribes right after a retained QoS 0 message gets that as retained",
    async (t) => {
      const client = await enter();
      const subscribe: Packet = { cmd: "subscribe", messageId: 1, subscriptions: [{ topic: "own", qos: 0 }] };
      client.send(publishOf("own", "1", { qos: 0, retain: true }), subscribe);
      t.match(
        [await client.next(), await client.next()],
        [{ cmd: "suback" }, { topic: "own", retain: true }],
      );
    },
  );

  await t.test("a session that is resumed with no expiry is not found again", async (t) => {
    const lasting = { ...V5, clientId: "short", clean: false, properties: { sessionExpiryInterval: 600 } };
    await subscribed("short", lasting);
    const [second, connack] = await connect({ ...lasting, properties: {} });
    t.match(connack, { sessionPresent: true });
    await second.subscribe("other");
    t.match((await connect(lasting))[1], { sessionPresent: false });
  });

  await t.test("a box's filters have a limit", async (t) => {
    const client = await enter(V5);
    const subscriptions = Array.from(
      { length: 400 },
      (_, nth) => ({ topic: `${"+/".repeat(31)}${nth}`, qos: 0 }) as const,
    );
    t.match(await client.request({ cmd: "subscribe", messageId: 1, subscriptions }), {
      granted: { 0: 0, 399: 0x97 },
    });
    await client.disconnect();
  });

  await t.test("a byte order mark stays in a topic, and in an SQL value", async (t) => {
    const text = `\uFEFF$rows/${"x".repeat(70)}`;
    const reader = await subscribed(text);
    await publisher.publish(text, "1");
    t.strictSame(await reader.receive(), [`${text}=1`]);
    await agent.execute(["CREATE TABLE note (text)", ["INSERT INTO note VALUES (?)", text]]);
    t.strictSame(await agent.rows("SELECT hex(substr(text, 1, 1)) FROM note"), [["EFBBBF"]]);
  });

  await t.test("a subscriber that does not read holds up nobody, and is told what it has lost", async (t) => {
    const password = Buffer.from(await operate(agent, "token", "create", "bulk", "--topics", "bulk"));
    const stuck = await subscribed("bulk", { clientId: "stuck", clean: false, username: "any", password });
    const healthy = await subscribed("bulk");
    await stuck.subscribe("$lost");
    stuck.socket.pause();
    const payload = Buffer.alloc(100_000, "x");
    const count = 200;
    for (let nth = 0; nth < count; nth += 10) {
      const senders = await Promise.all(Array.from({ length: 10 }, () => enter()));
      await Promise.all([...senders.map((sender) => sender.publish("bulk", payload)), healthy.receive(10)]);
    }
    const warning =
      /The stream is full, and is deleting messages that MQTT client "stuck" of bulk has not read/;
    await until(
      "status warns",
      DEADLINE_MS,
      async () => warning.test(await trivet("status", "--api", agent.url)) || null,
    );
    stuck.socket.resume();
    let accounted = 0;
    while (accounted < count) {
      const [text = ""] = await stuck.receive();
      accounted += text.startsWith("$lost=") ? JSON.parse(text.slice(6)).count : 1;
    }
    t.equal(accounted, count);
    t.ok((await metric('trivet_mqtt_missed_messages_total{reason="trimmed"}')) > 0);
  });

  await t.test("fuzzing", async (t) => {
    const properties = {
      contentType: "a",
      responseTopic: "r",
      correlationData: Buffer.of(1),
      userProperties: { a: "b" },
      messageExpiryInterval: 99,
    };
    const will = {
      topic: "fuzz/will",
      payload: "w",
      qos: 1,
      properties: { ...properties, willDelayInterval: 1 },
    } as const;
    const samples: readonly Packet[] = [
      ...([0, 1, 2] as const).map((qos) =>
        publishOf("fuzz/a", "hello", { qos, retain: qos === 1, properties }),
      ),
      {
        cmd: "subscribe",
        messageId: 1,
        subscriptions: [{ topic: "fuzz/#", qos: 1 }],
        properties: { subscriptionIdentifier: 1 },
      },
      { cmd: "unsubscribe", messageId: 1, unsubscriptions: ["fuzz/#"] },
      ...(["puback", "pubrec", "pubrel", "pubcomp"] as const).map((cmd) => ({ cmd, messageId: 1 })),
      { cmd: "pingreq" },
      { cmd: "disconnect", reasonCode: 4, properties: { sessionExpiryInterval: 1 } },
    ];
    const conversation = fc.record({
      protocolVersion: fc.constantFrom(4 as const, 5 as const),
      clientId: fc.constantFrom("fuzz-a", "fuzz-b", "fuzz-c", "fuzz-d"),
      clean: fc.boolean(),
      packets: fc.array(fc.constantFrom(...samples), { maxLength: 8 }),
      flips: fc.array(fc.tuple(fc.nat(), fc.nat(255)), { maxLength: 3 }),
    });
    const witness = await subscribed("fuzz/#", V5);
    const all = await fc.sample(conversation, { numRuns: parameter("RUNS", 600) });
    const talk = async ({ packets, flips, ...options }: (typeof all)[number], nth: number): Promise<void> => {
      const hello = { cmd: "connect", will, properties: { sessionExpiryInterval: 5 }, ...options } as const;
      const bytes = Buffer.concat([hello, ...packets].map((packet) => generate(packet, options)));
      for (const [at, byte] of flips) bytes[at % bytes.length] = byte;
      const socket = createConnection({
        port,
        host: "127.0.0.1",
        localAddress: `127.2.0.${1 + (nth % 250)}`,
      });
      await new Promise((resolve) =>
        socket
          .on("error", () => undefined)
          .on("close", resolve)
          .resume()
          .end(bytes),
      );
    };
    for (let from = 0; from < all.length; from += 20)
      await Promise.all(all.slice(from, from + 20).map((each, nth) => talk(each, from + nth)));
    await publisher.publish("fuzz/end", "");
    let count = 0;
    while ((await witness.receive())[0] !== "fuzz/end=") count += 1;
    t.ok(count > 50, `a subscriber has survived ${count} of the fuzzer's messages`);
  });

  t.strictSame(
    agent.lines.filter((line) => / error /.test(line)),
    [],
  );
  const stopped = agent.stop();
  t.match(await publisher.next(), { cmd: "disconnect", reasonCode: 0x8b });
  t.equal(await stopped, 0);
});
