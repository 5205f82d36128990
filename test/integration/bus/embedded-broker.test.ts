import { spawn } from "node:child_process";
import { once } from "node:events";
import type { Socket } from "node:net";
import { join } from "node:path";
import { generate } from "mqtt-packet";
import t from "tap";
import { EmbeddedBroker } from "../../../agent/core/bus/broker/embedded-broker.ts";
import { type BusLimits, DEFAULT_BUS_LIMITS } from "../../../agent/core/bus/bus-limits.ts";
import {
  BROKER_ID_TOPIC,
  inboxTopic,
  presenceFilter,
  presenceTopic,
} from "../../../agent/core/bus/topics.ts";
import { nextTurn, systemClock } from "../../../agent/platform/clock.ts";
import {
  CLUSTER,
  certificateOf,
  connectAs,
  eventually,
  identityOf,
  nodeIdOf,
  quietLogger,
  rawClient,
} from "../../harness/bus/bus-fixture.ts";
import { MqttPackets } from "../../harness/mqtt-packets.ts";
import { testScope } from "../../harness/test-scope.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

interface Teardown {
  teardown(run: () => Promise<void>): void;
}

const KIB = 1024;
const D = nodeIdOf("d");
const E = nodeIdOf("e");

async function openBroker(t: Teardown, limits: Partial<BusLimits> = {}): Promise<EmbeddedBroker> {
  const scope = testScope();
  const broker = await EmbeddedBroker.open({
    nodeId: nodeIdOf("a"),
    certificate: certificateOf(identityOf("a").identity, scope),
    listen: { host: "127.0.0.1", port: 0 },
    limits: { ...DEFAULT_BUS_LIMITS, ...limits },
    clock: systemClock,
    logger: quietLogger,
  });
  scope.defer(() => broker.close());
  t.teardown(() => scope.close());
  return broker;
}

function connectTo(broker: EmbeddedBroker): Socket {
  const { hostname, port } = new URL(broker.url);
  return connectAs("f", { host: hostname, port: Number(port) }).on("error", () => undefined);
}

async function rawSocket(broker: EmbeddedBroker): Promise<Socket> {
  const socket = connectTo(broker);
  await once(socket, "secureConnect");
  return socket;
}

function connectPacket(keepaliveS: number): Buffer {
  return generate({
    cmd: "connect",
    protocolVersion: 4,
    clean: true,
    clientId: nodeIdOf("f"),
    keepalive: keepaliveS,
  });
}

t.test("a client that never reads", async (t) => {
  const limits = { brokerClientQueueBytesMax: 256 * KIB, linkQueueBytesMax: 256 * KIB };

  await t.test("uses a bounded queue and delays no other client", async (t) => {
    const broker = await openBroker(t, limits);
    const slow = await rawClient(broker.url, { clientId: `${E}-slow` });
    await slow.client.subscribeAsync(inboxTopic(CLUSTER, E));
    slow.socket.unpipe();
    slow.socket.pause();
    const fast = await rawClient(broker.url, { clientId: `${D}-fast` });
    await fast.client.subscribeAsync(inboxTopic(CLUSTER, D));
    const publisher = await rawClient(broker.url);
    let arrived = 0;
    let queuedBytes = 0;
    fast.client.on("message", () => {
      arrived += 1;
      queuedBytes = Math.max(queuedBytes, broker.backlogBytes(inboxTopic(CLUSTER, E)));
    });
    const block = Buffer.alloc(64 * KIB);
    const rounds = 400;
    for (let round = 0; round < rounds; round++) {
      publisher.client.publish(inboxTopic(CLUSTER, E), block);
      publisher.client.publish(inboxTopic(CLUSTER, D), Buffer.from([1]));
      if (publisher.socket.writableLength > 1024 * KIB) await once(publisher.socket, "drain");
    }
    await eventually("the other client got everything", () => arrived === rounds);
    t.ok(broker.droppedSlow > 0, `${broker.droppedSlow} dropped`);
    t.ok(queuedBytes > 64 * KIB && queuedBytes < 1024 * KIB, `at most ${queuedBytes} bytes were queued`);
    let taken = 0;
    while (taken < 10 && broker.send(inboxTopic(CLUSTER, E), block)) taken += 1;
    t.ok(taken < 10, "send() reports that the path is full");
    for (const { client } of [slow, fast, publisher]) client.end(true);
  });

  await t.test("is disconnected if it does not read presence", async (t) => {
    const broker = await openBroker(t, limits);
    const slow = await rawClient(broker.url, { clientId: `${E}-slow` });
    await slow.client.subscribeAsync(presenceFilter(CLUSTER), { qos: 1 });
    slow.socket.unpipe();
    slow.socket.pause();
    const publisher = await rawClient(broker.url, { clientId: `${D}-p` });
    const body = Buffer.alloc(16 * KIB, " ");
    let rounds = 0;
    while (broker.connections === 2 && rounds < 4_000) {
      rounds += 1;
      await publisher.client.publishAsync(presenceTopic(CLUSTER, D), body, { qos: 1, retain: true });
    }
    t.equal(broker.connections, 1);
    slow.socket.destroy();
    publisher.client.end(true);
  });
});

t.test("a header that announces a packet above the limit closes the connection", async (t) => {
  const broker = await openBroker(t);
  const hugeLength = [0xff, 0xff, 0xff, 0x7f];
  await t.test("before CONNECT", async () => {
    const socket = await rawSocket(broker);
    socket.write(Buffer.from([0x10, ...hugeLength, 0, 4]));
    await once(socket, "close");
  });
  await t.test("after it, byte by byte", async () => {
    const socket = await rawSocket(broker);
    socket.setNoDelay(true);
    socket.write(connectPacket(60));
    await once(socket, "data");
    for (const byte of [0x30, ...hugeLength]) socket.write(Buffer.from([byte]));
    await once(socket, "close");
  });
  await t.test("garbage too", async () => {
    const socket = await rawSocket(broker);
    socket.write("GET / HTTP/1.1\r\n\r\n");
    await once(socket, "close");
  });
  const still = await rawClient(broker.url);
  t.ok(still.client.connected, "the broker is still there");
  still.client.end(true);
});

t.test("data that arrives while CONNECT is being handled is not lost", async (t) => {
  const broker = await openBroker(t);
  const subscribe = generate({
    cmd: "subscribe",
    messageId: 1,
    subscriptions: [{ topic: presenceFilter(CLUSTER), qos: 0 }],
  });
  for (let round = 0; round < 30; round++) {
    const socket = await rawSocket(broker);
    socket.setNoDelay(true);
    const answers = new MqttPackets();
    const answered = new Promise<void>((resolve) => {
      socket.on("data", (chunk: Buffer) => {
        // SUBACK, MQTT 3.1.1, 3.9.
        if (answers.push(chunk).some(([type]) => type === 0x90)) resolve();
      });
    });
    socket.write(connectPacket(60));
    for (const half of [subscribe.subarray(0, 10), subscribe.subarray(10)]) {
      await new Promise((resolve) => setImmediate(resolve));
      socket.write(half);
    }
    await answered;
    socket.destroy();
  }
});

t.test("a client that sends thousands of messages at once is served and stays connected", async (t) => {
  const broker = await openBroker(t);
  const inbox = inboxTopic(CLUSTER, D);
  let heard = 0;
  broker.subscribe(inbox, () => {
    heard += 1;
    return true;
  });
  const { client, ended } = await rawClient(broker.url);
  t.teardown(async () => {
    client.end(true);
  });
  for (let nth = 0; nth < 5_000; nth++) client.publish(inbox, Buffer.alloc(300));
  await Promise.race([ended, eventually("all are heard", () => heard === 5_000)]);
  t.equal(heard, 5_000);
});

t.test("a silent connection is closed", async (t) => {
  const broker = await openBroker(t, { brokerConnectTimeoutMs: 50, brokerKeepaliveMaxS: 60 });
  await t.test("without CONNECT, after the connect timeout", async () => {
    const socket = await rawSocket(broker);
    await once(socket, "close");
  });
  await t.test("after one and a half times its keep-alive", async () => {
    const socket = await rawSocket(broker);
    socket.resume();
    socket.write(connectPacket(1));
    await once(socket, "close");
  });
  await t.test("immediately, if it asks for no keep-alive or one that is too long", async (t) => {
    for (const keepalive of [0, 61]) {
      const refused = await rawClient(broker.url, { keepalive });
      t.equal(refused.client.connected, false);
      await refused.ended;
    }
  });
});

t.test("a client of MQTT 5 is refused, and leaves nothing behind", async (t) => {
  const broker = await openBroker(t);
  const topic = presenceTopic(CLUSTER, nodeIdOf("f"));
  const heard: string[] = [];
  broker.subscribe(topic, (_, payload) => heard.push(payload.toString()) > 0);
  const socket = await rawSocket(broker);
  const packets = [
    {
      cmd: "connect",
      protocolVersion: 5,
      clean: true,
      clientId: nodeIdOf("f"),
      will: { topic, payload: "will" },
    },
    { cmd: "publish", topic, payload: "presence", retain: true },
  ];
  socket.write(Buffer.concat(packets.map((packet) => generate(packet, { protocolVersion: 5 }))));
  const answer = Buffer.concat(await socket.toArray());
  t.strictSame(answer, generate({ cmd: "connack", returnCode: 1, sessionPresent: false }));
  await eventually("the broker has closed its end", () => broker.connections === 0);
  t.strictSame(heard, []);
});

t.test("a forbidden action closes only that client's connection", async (t) => {
  const broker = await openBroker(t, { brokerRetainedMax: 2 });
  const witness = await rawClient(broker.url);
  const presence = presenceTopic(CLUSTER, D);
  const attempts = [
    { name: "another topic", topic: "home/light", qos: 0, retain: false },
    { name: "the broker's own topics", topic: "$SYS/x", qos: 0, retain: false },
    { name: "the broker ID", topic: BROKER_ID_TOPIC, qos: 1, retain: true },
    { name: "another node's presence", topic: presenceTopic(CLUSTER, E), qos: 1, retain: true },
    { name: "QoS 2", topic: inboxTopic(CLUSTER, E), qos: 2, retain: false },
    { name: "a retained datagram", topic: inboxTopic(CLUSTER, E), qos: 0, retain: true },
    { name: "presence above the limit", topic: presence, qos: 1, retain: true, bytes: 17 * KIB },
  ] as const;
  for (const { name, topic, qos, retain, ...rest } of attempts) {
    await t.test(`publish ${name}`, async () => {
      const { client, ended } = await rawClient(broker.url, { clientId: `${D}-bad` });
      client.publish(topic, Buffer.alloc("bytes" in rest ? rest.bytes : 2, " "), { qos, retain });
      await ended;
    });
  }

  await t.test("presence for more nodes than the broker can hold", async () => {
    for (const digit of ["1", "2"]) {
      const { client } = await rawClient(broker.url, { clientId: nodeIdOf(digit) });
      const topic = presenceTopic(CLUSTER, nodeIdOf(digit));
      await client.publishAsync(topic, "x", { qos: 1, retain: true });
      client.end(true);
    }
    const { client, ended } = await rawClient(broker.url, { clientId: nodeIdOf("3") });
    client.publish(presenceTopic(CLUSTER, nodeIdOf("3")), "x", { qos: 1, retain: true });
    await ended;
  });

  await t.test("a persistent session", async (t) => {
    const { client, ended } = await rawClient(broker.url, { clean: false, clientId: `${D}-keep` });
    await ended;
    t.equal(client.connected, false);
  });

  await t.test("subscriptions to other nodes' topics are refused", async (t) => {
    const { client } = await rawClient(broker.url, { clientId: `${D}-nosy` });
    for (const filter of ["#", "$SYS/#", "trivet/#", inboxTopic(CLUSTER, E), "trivet/1/cluster/+/inbox/+"]) {
      await t.rejects(client.subscribeAsync(filter), `refused: ${filter}`);
    }
    const granted = await client.subscribeAsync([
      BROKER_ID_TOPIC,
      inboxTopic(CLUSTER, D),
      presenceFilter(CLUSTER),
    ]);
    t.strictSame(
      granted.map(({ qos }) => qos),
      [0, 0, 0],
    );
    client.end(true);
  });

  await t.test("more subscriptions than the limit are refused", async (t) => {
    const { client } = await rawClient(broker.url);
    const filters = Array.from({ length: 40 }, (_, index) => presenceFilter(`cluster${index}`));
    let granted = 0;
    for (const filter of filters) {
      await client.subscribeAsync(filter).then(
        () => granted++,
        () => 0,
      );
    }
    t.equal(granted, DEFAULT_BUS_LIMITS.brokerSubscriptionsMax);
    client.end(true);
  });

  t.ok(witness.client.connected, "another client is unaffected");
  witness.client.end(true);
});

t.test("connections above the limit are closed", async (t) => {
  const broker = await openBroker(t, { brokerConnectionsMax: 2 });
  const sockets = [await rawSocket(broker), await rawSocket(broker)];
  await new Promise((resolve) => connectTo(broker).once("close", resolve));
  for (const socket of sockets) socket.destroy();
});

t.test("the broker tells a client which node it belongs to", async (t) => {
  const broker = await openBroker(t);
  const { client } = await rawClient(broker.url);
  const message = new Promise<readonly [string, Buffer]>((resolve) => {
    client.once("message", (topic, payload) => resolve([topic, payload]));
  });
  await client.subscribeAsync(BROKER_ID_TOPIC);
  const [topic, payload] = await message;
  t.equal(`${topic} ${payload}`, `${BROKER_ID_TOPIC} ${nodeIdOf("a")}`);
  client.end(true);
});

t.test("close() leaves no handle open: a process that has done its work exits by itself", async (t) => {
  const child = spawn(process.execPath, [join(import.meta.dirname, "bus-exit-child.ts")], {
    stdio: ["ignore", "ignore", "inherit"],
    timeout: DEADLINE_MS,
  });
  const [code, signal] = await once(child, "exit");
  t.strictSame({ code, signal }, { code: 0, signal: null });
});

t.test("datagrams for the broker's own node, which bypass aedes", async (t) => {
  const inbox = inboxTopic(CLUSTER, nodeIdOf("a"));
  const publish = (payload: string, fields = {}): Buffer =>
    generate({ cmd: "publish", topic: inbox, payload, qos: 0, retain: false, dup: false, ...fields });
  /** Opens a broker and a client, and sends one datagram through aedes first. */
  const begin = async (t: Teardown, limits: Partial<BusLimits> = {}, keepaliveS = 30) => {
    const broker = await openBroker(t, limits);
    const heard: string[] = [];
    broker.subscribe(inbox, (_, payload) => heard.push(payload.toString()) > 0);
    const socket = (await rawSocket(broker)).setNoDelay();
    socket.write(connectPacket(keepaliveS));
    await once(socket, "data");
    socket.write(publish("first"));
    await eventually("the first has come", () => heard.pop() === "first");
    return { broker, socket, heard };
  };

  await t.test("arrive once and in order, however the stream is split", async (t) => {
    const { socket, heard } = await begin(t);
    // Payload bytes that look like a packet must not be parsed as one.
    const sent = Array.from(
      { length: 600 },
      (_, nth) =>
        `${nth} ${publish("forged")
          .toString()
          .repeat(nth % 3)}`,
    );
    const ping = generate({ cmd: "pingreq" });
    const bytes = Buffer.concat(
      sent.flatMap((text, nth) => (nth % 200 === 0 ? [ping, publish(text)] : publish(text))),
    );
    for (let at = 0, nth = 1; at < bytes.length; nth++) {
      const end = nth % 2 === 0 ? bytes.indexOf(publish("forged"), at + 1) : at + nth ** 2;
      socket.write(bytes.subarray(at, end < 0 ? undefined : end));
      at = end < 0 ? bytes.length : end;
      await nextTurn(systemClock);
    }
    await eventually("all have come", () => heard.length >= sent.length);
    t.strictSame(heard, sent);
  });

  for (const [name, packet] of Object.entries({
    "a retained one": publish("x", { retain: true }),
    "one with QoS 1": publish("x", { qos: 1, messageId: 1 }),
    "another topic": publish("x", { topic: BROKER_ID_TOPIC }),
    "one above the limit": publish("x".repeat(KIB)),
  }))
    await t.test(`open no loophole for ${name}`, async (t) => {
      const { socket, heard } = await begin(t, { packetBytesMax: KIB });
      socket.write(Buffer.concat([publish("good"), packet]));
      await new Promise((resolve) => socket.once("close", resolve));
      t.strictSame(heard, ["good"]);
    });

  await t.test("reach another subscriber, too", async (t) => {
    const { broker, socket } = await begin(t);
    const { client } = await rawClient(broker.url, { clientId: `${nodeIdOf("a")}-twin` });
    t.teardown(() => client.end(true));
    await client.subscribeAsync(inbox);
    const seen: string[] = [];
    client.on("message", (_, payload) => seen.push(payload.toString()));
    for (const text of ["1", "2", "3"]) {
      socket.write(publish(text));
      await eventually(`${text} has come`, () => seen.includes(text));
    }
    t.strictSame(seen, ["1", "2", "3"]);
  });

  await t.test("keep a client alive that sends no ping", async (t) => {
    const { socket, heard } = await begin(t, {}, 2);
    // The broker waits for one and a half times the keep-alive.
    for (const endMs = performance.now() + 3_500; performance.now() < endMs;) {
      socket.write(publish("more"));
      await eventually("it has come", () => heard.pop() === "more");
    }
    t.notOk(socket.closed);
  });
});
