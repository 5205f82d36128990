import { once } from "node:events";
import { connect, type Socket } from "node:net";
import { setTimeout as delay } from "node:timers/promises";
import { connectAsync } from "mqtt";
import { generate, type Packet, parser } from "mqtt-packet";
import { freePorts } from "../harness/free-ports.ts";
import { newKeyFile } from "../harness/key-cluster.ts";
import { Mosquitto } from "../harness/mosquitto.ts";
import { TestCluster } from "../harness/test-cluster.ts";
import { compare, KIB, median, print } from "./compare.ts";
import { diskBytesOf } from "./load.ts";
import { memoryOf } from "./process-memory.ts";

/**
 * 1,000 devices and one subscriber, on three agents and on one Mosquitto. All devices connect to one follower, as they would at the site
 * address, and the subscriber to another box. Mosquitto keeps its messages in memory only.
 */
const DEVICES = 1_000;
const PAYLOAD_BYTES = 100;
const SECONDS = 8;
/** The rates at which latency is measured, in messages a second. */
const STEADY_RATES = [500, 10];
/** This many devices send packets of 1 MiB as fast as their rate limit allows. */
const LARGE_SENDERS = 8;
/** About as many as Home Assistant makes in a large house. */
const SUBSCRIPTIONS = 3_000;
/** With `--retained`, only the time to get retained values is measured. */
const IS_ONLY_RETAINED = process.argv.includes("--retained");
/** V8 grows its young generation during a burst of work, and shrinks it only after about half a minute without one. */
const SETTLE_MS = Number(process.env["TRIVET_SETTLE_MS"] ?? 60_000);

interface Broker {
  readonly members: readonly { readonly pid: number }[];
  /** The devices' port, and the subscriber's. */
  readonly ports: readonly [number, number];
}

interface Device {
  readonly socket: Socket;
  onPacket: (packet: Packet) => void;
}

async function enter(port: number, nth: number, filter: string): Promise<Device> {
  const socket = connect({
    port,
    host: "127.0.0.1",
    localAddress: `127.3.${nth >> 7}.${1 + (nth & 127)}`,
    noDelay: true,
  });
  const device: Device = { socket, onPacket: () => socket.emit("packet") };
  const reader = parser().on("packet", (packet) => device.onPacket(packet));
  socket.on("data", (chunk) => reader.parse(chunk));
  const subscribe: Packet = { cmd: "subscribe", messageId: 1, subscriptions: [{ topic: filter, qos: 1 }] };
  for (const packet of [{ cmd: "connect", clientId: `device-${nth}`, keepalive: 0 } as const, subscribe]) {
    socket.write(generate(packet));
    await once(socket, "packet");
  }
  return device;
}

function publish({ socket }: Device, nth: number, qos: 0 | 1, bytes = PAYLOAD_BYTES): void {
  const payload = Buffer.alloc(bytes);
  payload.writeDoubleBE(performance.now());
  socket.write(
    generate({
      cmd: "publish",
      topic: `sensor/${nth}/value`,
      payload,
      qos,
      messageId: 1,
      dup: false,
      retain: false,
    }),
  );
}

async function measure(broker: Broker): Promise<ReadonlyMap<string, number | null>> {
  const figures = IS_ONLY_RETAINED ? new Map<string, number | null>() : await measureDevices(broker);
  for (const each of [500, 1])
    for (const clean of [true, false]) {
      const title = `s for 3,000 retained, ${each} a packet, ${clean ? "clean" : "persistent"}`;
      figures.set(title, await measureRetained(broker.ports[0], each, clean));
    }
  return figures;
}

async function measureDevices(broker: Broker): Promise<Map<string, number | null>> {
  const figures = new Map<string, number | null>();
  const rss = () => memoryOf(broker.members[0]?.pid ?? 0).rss;
  await delay(SETTLE_MS);
  const emptyMiB = rss();
  const devices: Device[] = [];
  while (devices.length < DEVICES)
    devices.push(
      ...(await Promise.all(
        Array.from({ length: 50 }, (_, nth) =>
          enter(broker.ports[0], devices.length + nth, `command/${devices.length + nth}`),
        ),
      )),
    );
  await delay(5_000);
  figures.set("MiB more 5 s after 1,000 devices have connected", rss() - emptyMiB);
  await delay(SETTLE_MS);
  figures.set("MiB more after they have been idle for a minute", rss() - emptyMiB);

  const subscriber = await enter(broker.ports[1], DEVICES, "sensor/#");
  let latencies: number[] = [];
  let onDelivered: (nth: number) => void = () => undefined;
  subscriber.onPacket = (packet) => {
    if (packet.cmd !== "publish") return;
    latencies.push(performance.now() - Buffer.from(packet.payload).readDoubleBE());
    if (packet.qos > 0)
      subscriber.socket.write(generate({ cmd: "puback", messageId: packet.messageId ?? 0 }));
    onDelivered(Number(packet.topic.split("/")[1]));
  };
  const untilQuiet = async (): Promise<void> => {
    for (let count = -1; count !== latencies.length; await delay(1_000)) count = latencies.length;
    latencies = [];
  };

  for (const qos of [1, 0] as const) {
    // Each device sends its next message once the last is acknowledged, or with QoS 0 once it is delivered.
    let done = 0;
    let isOn = true;
    const next = (nth: number): void => {
      const device = devices[nth];
      done += 1;
      if (isOn && device) publish(device, nth, qos);
    };
    for (const [nth, device] of devices.entries()) device.onPacket = () => next(nth);
    onDelivered = qos === 0 ? next : () => undefined;
    devices.forEach((_, nth) => void next(nth));
    await delay(3_000);
    const doneBefore = done;
    const deliveredBefore = latencies.length;
    const diskBefore = diskBytesOf(broker);
    await delay(1_000 * SECONDS);
    isOn = false;
    if (qos === 1) figures.set("QoS 1, acknowledged a second", (done - doneBefore) / SECONDS);
    figures.set(`QoS ${qos}, delivered a second`, (latencies.length - deliveredBefore) / SECONDS);
    figures.set(
      `QoS ${qos}, KiB to disk per message, all boxes`,
      (diskBytesOf(broker) - diskBefore) / KIB / (done - doneBefore),
    );
    await untilQuiet();

    for (const rate of STEADY_RATES) {
      const startMs = performance.now();
      const steadyDisk = diskBytesOf(broker);
      for (let sent = 0; sent < rate * SECONDS; await delay(1))
        for (; sent < (rate * (performance.now() - startMs)) / 1_000; sent++)
          publish(devices[sent % DEVICES] ?? subscriber, sent % DEVICES, qos);
      const sorted = latencies.toSorted((a, b) => a - b);
      const title = `QoS ${qos} at ${rate} a second`;
      figures.set(`${title}, median ms to the subscriber`, median(sorted));
      figures.set(`${title}, 99th percentile ms`, sorted[Math.floor(0.99 * sorted.length)] ?? null);
      figures.set(
        `${title}, KiB to disk per message`,
        (diskBytesOf(broker) - steadyDisk) / KIB / sorted.length,
      );
      await untilQuiet();
    }
  }
  figures.set("MiB of the devices' process in the end", rss());
  for (const { socket } of [...devices, subscriber]) socket.destroy();
  return figures;
}

/** Returns the seconds until one client has the retained values of `SUBSCRIPTIONS` topics, with `each` filters in a SUBSCRIBE packet. */
async function measureRetained(port: number, each: number, clean: boolean): Promise<number> {
  const topics = Array.from({ length: SUBSCRIPTIONS }, (_, nth) => `zigbee2mqtt/bulb ${nth}/state`);
  const url = `mqtt://127.0.0.1:${port}`;
  const client = await connectAsync(url, { clientId: `home-${each}-${clean}`, clean });
  await Promise.all(topics.map((topic) => client.publishAsync(topic, "on", { qos: 1, retain: true })));
  await delay(1_000);
  const startMs = performance.now();
  const missing = new Set(topics);
  await new Promise<void>((resolve) => {
    client.on("message", (topic) => missing.delete(topic) && missing.size === 0 && resolve());
    for (let from = 0; from < topics.length; from += each) client.subscribe(topics.slice(from, from + each));
  });
  const tookMs = performance.now() - startMs;
  await client.endAsync();
  return tookMs / 1_000;
}

/** Sells on the leader while devices send packets of 1 MiB, and describes how the cluster has held. */
async function measureLarge([own, other]: Broker["ports"]): Promise<string> {
  const subscriber = await enter(other, 0, "sensor/#");
  let delivered = 0;
  let isOn = true;
  subscriber.onPacket = ({ messageId = 0 }) => {
    delivered += 1;
    subscriber.socket.write(generate({ cmd: "puback", messageId }));
  };
  await leader.execute(["CREATE TABLE sale (id INTEGER PRIMARY KEY)"]);
  const logged = cluster.agents.map(({ lineCount }) => lineCount);
  for (let nth = 1; nth <= LARGE_SENDERS; nth++) {
    const device = await enter(own, nth, "command");
    device.onPacket = () => isOn && publish(device, nth, 1, 2 ** 20 - 100);
    device.onPacket({ cmd: "pingresp" });
    device.socket.on("error", () => undefined).unref();
  }
  const sales: number[] = [];
  const endMs = performance.now() + 2_000 * SECONDS;
  for (
    let startMs = performance.now();
    startMs < endMs;
    startMs = await delay(20).then(() => performance.now())
  ) {
    const { status } = await leader.execute(["INSERT INTO sale VALUES (NULL)"]);
    sales.push(status === 200 ? performance.now() - startMs : Infinity);
  }
  isOn = false;
  subscriber.socket.destroy();
  // A follower that misses the leader's heartbeats becomes a pre-candidate.
  const lines = cluster.agents.flatMap((agent, nth) => agent.lines.slice(logged[nth]));
  const elections = lines.filter((line) => line.includes("role=pre-candidate")).length;
  const rate = (delivered / (2 * SECONDS)).toFixed(1);
  const took = `${median(sales)?.toFixed(1)} ms, and at most ${Math.max(...sales).toFixed(0)}`;
  return `With ${rate} packets of 1 MiB a second, a sale took ${took}. Elections: ${elections}.`;
}

const [port = 0, ...ports] = await freePorts(4);
let key = "";
const cluster = await TestCluster.start(
  3,
  (_, nth) => ["--key", key, "--device-mqtt", `127.0.0.1:${ports[nth]}`],
  {
    prepare: async (directory) => {
      key = await newKeyFile(directory);
    },
  },
);
const leader = await cluster.untilLed();
const members = [...cluster.agents.filter((agent) => agent !== leader), leader];
const [first = 0, second = 0] = members.map((agent) => ports[cluster.agents.indexOf(agent)]);
const ours = await measure({ members, ports: [first, second] });
const underLarge = IS_ONLY_RETAINED ? "" : await measureLarge([first, second]);
await cluster.end();
const mosquitto = await Mosquitto.start({ port, users: null, more: "max_connections -1\n" });
const theirs = await measure({ members: [mosquitto], ports: [port, port] }).finally(() => mosquitto.end());
print("", ["Trivet", "Mosquitto", "ratio"]);
for (const [what, figure] of ours)
  compare(what, what.endsWith("a second") ? 0 : 2, [figure, theirs.get(what) ?? null]);
console.log(`\n${underLarge}`);
