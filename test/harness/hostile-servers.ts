import { createHash } from "node:crypto";
import { once } from "node:events";
import { type AddressInfo, createServer, type Socket } from "node:net";
import { generate, parser } from "mqtt-packet";
import type { Test } from "tap";
import { seededRng } from "./rng.ts";
import { DEADLINE_MS, until } from "./until.ts";

export const WAIT_MS = 2 * DEADLINE_MS;

/** What a server does once a client has sent its first bytes. Most attacks never close the connection, so the client must. */
export type Attack = (socket: Socket, request: Buffer) => unknown;
type Attacks = Readonly<Record<string, Attack>>;
type Bytes = string | Buffer;

export interface HostileServer {
  /** `127.0.0.1:PORT` */
  readonly host: string;
  readonly port: number;
  /** The number of clients that have sent something. */
  readonly visits: number;
  /** True once every attack has run, and a client has come back after the last. */
  readonly isSurvived: boolean;
}

/** Starts a server that meets each connection with the next attack, and closes all later connections. */
export async function serve(t: Test, attacks: readonly Attack[]): Promise<HostileServer> {
  const sockets = new Set<Socket>();
  const server = createServer({ allowHalfOpen: true, noDelay: true }, (socket) => {
    sockets.add(socket);
    socket.on("error", () => undefined).once("close", () => sockets.delete(socket));
    socket.once("data", (request) => {
      const attack = attacks[state.visits++];
      state.isSurvived = attack === undefined;
      if (attack) attack(socket, request);
      else socket.destroy();
    });
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.teardown(() => {
    server.close();
    for (const socket of sockets) socket.destroy();
  });
  const { port } = server.address() as AddressInfo;
  const state = { host: `127.0.0.1:${port}`, port, visits: 0, isSurvived: false };
  return state;
}

export function untilSurvived(server: HostileServer): Promise<unknown> {
  return until("the client comes back", WAIT_MS, async () => server.isSurvived || null);
}

export const hex = (digits: string): Buffer => Buffer.from(digits.replaceAll(" ", ""), "hex");
export const send =
  (bytes: Bytes): Attack =>
  (socket) =>
    socket.write(bytes);

/** Stops reading, sends `head`, and then repeats `unit` as fast as the client reads. */
export function flood(head: Bytes, unit: Bytes): Attack {
  return (socket) => {
    const block = Buffer.alloc(unit.length * Math.ceil(65_536 / unit.length), unit);
    const pour = (error?: Error | null): unknown => error || setImmediate(() => socket.write(block, pour));
    socket.pause().write(head, pour);
  };
}

/** Sends `head`, and then repeats `unit` often enough to defeat any idle timeout. */
function trickle(head: Bytes, unit: Bytes): Attack {
  return (socket) => {
    const timer = setInterval(() => socket.write(unit), 50);
    socket.once("close", () => clearInterval(timer)).write(head);
  };
}

/** Returns attacks that each send `head` and a randomly damaged mix of `samples`, in two pieces, and then close the connection. */
export function mutations(count: number, head: Bytes, samples: readonly Bytes[]): readonly Attack[] {
  return Array.from({ length: count }, (_, seed) => (socket) => {
    const { below, pick } = seededRng(seed);
    const mix = Array.from({ length: 1 + below(6) }, () => pick(samples));
    const bytes = Buffer.concat([head, ...mix].map((each) => Buffer.from(each)));
    for (let left = below(4); left > 0; left--) bytes[below(bytes.length)] = pick([0, 1, 0xff, below(256)]);
    const cut = below(bytes.length);
    socket.write(bytes.subarray(0, cut));
    setTimeout(() => socket.end(bytes.subarray(cut), () => socket.destroy()), 1);
  });
}

const ANY_PROTOCOL: Attacks = {
  silence: () => undefined,
  "a reset": (socket) => socket.resetAndDestroy(),
  "a half-closed connection": (socket) => socket.end(),
  "an SSH server": send("SSH-2.0-OpenSSH_9.2\r\n"),
  "endless zeros": flood("", hex("00")),
};

export const CONNACK = hex("20 02 00 00");

export function message(topic: string, payload: Bytes, qos: 0 | 1 | 2 = 0): Buffer {
  return generate({ cmd: "publish", topic, payload, qos, messageId: 1, dup: false, retain: true });
}

export const TWO_BYTES = send(hex("20020000 6200"));

/** A client must end these connections at once. */
const MQTT_LIES: Attacks = {
  "a PUBREL without an ID": TWO_BYTES,
  "the same before CONNACK": send(hex("6200 20020000")),
  "a message without an ID": send(hex("20020000 3203 0001 61")),
  "a topic that is longer than its packet": send(hex("20020000 3003 ffff 61")),
  "a CONNECT": send(hex("20020000 1006 0004 4d515454")),
  "a second CONNACK": send(hex("20020000 20020000")),
  "an invalid SUBACK": send(hex("20020000 9003 0001 7f")),
  "an endless length": flood(hex("20020000 30"), hex("ff")),
  "a web server": send("HTTP/1.1 400 Bad Request\r\n\r\n"),
};

export const MQTT_ATTACKS: Attacks = {
  ...ANY_PROTOCOL,
  ...MQTT_LIES,
  "only ping responses": trickle(CONNACK, hex("d000")),
  "a packet that never ends": trickle(hex("20020000 30ff7f"), hex("00")),
  "a packet of 256 MiB": flood(hex("20020000 30ffffff7f"), hex("00")),
  "a flood of acknowledgements": flood(CONNACK, hex("4002 0000")),
  "a flood with QoS 1": flood(CONNACK, message("a", "", 1)),
  "a flood with QoS 2": flood(CONNACK, message("a", "", 2)),
};

/** Returns packets of every type, and various messages on `topics`. */
export function mqttSamples(topics: readonly string[]): readonly Buffer[] {
  const payloads = ["", "offline", "1e99", "{}", hex("00"), Buffer.alloc(200, 5)];
  return [
    ...[
      "4002 0001",
      "5002 0001",
      "6202 0001",
      "7002 0001",
      "9003 0001 00",
      "b002 0001",
      "d000",
      "e000",
      "f000",
    ].map(hex),
    ...topics.flatMap((topic) => payloads.flatMap((each) => [message(topic, each), message(topic, each, 1)])),
  ];
}

/** A broker that grants every request and returns every message. It ignores DISCONNECT. */
export const politeBroker: Attack = (socket) => {
  const packets = parser().on("packet", (packet) => {
    const { messageId = 0 } = packet;
    if (packet.cmd === "subscribe")
      socket.write(generate({ cmd: "suback", messageId, granted: packet.subscriptions.map(() => 0) }));
    if (packet.cmd !== "publish") return;
    if (packet.qos > 0) socket.write(generate({ cmd: "puback", messageId }));
    socket.write(message(packet.topic, packet.payload));
  });
  socket.on("data", (chunk) => packets.parse(chunk)).write(CONNACK);
};

export const OK = "HTTP/1.1 200 OK\r\n";
const CHUNKED = `${OK}Transfer-Encoding: chunked\r\n\r\n`;
const SWITCH = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n";
export const SWITCH_PROTOCOLS = send(`${SWITCH}\r\n`);
export const ENDLESS_BODY = flood(`${OK}\r\n`, "a");
export const redirect = (url: string): Attack => send(`HTTP/1.1 302 Found\r\nLocation: ${url}\r\n\r\n`);

export const HTTP_ATTACKS: Attacks = {
  ...ANY_PROTOCOL,
  "a switch of protocols": SWITCH_PROTOCOLS,
  "endless interim responses": flood("", "HTTP/1.1 100 Continue\r\n\r\n"),
  "endless empty lines": flood("", "\r\n"),
  "endless headers": flood(OK, "a: b\r\n"),
  "a slow header": trickle(`${OK}a: `, "b"),
  "a slow body": trickle(`${OK}\r\n`, "a"),
  "an endless body": ENDLESS_BODY,
  "an endless error": flood("HTTP/1.1 500 Error\r\n\r\n", "a"),
  "an endless chunk size": flood(CHUNKED, "0"),
  "a malformed chunk": send(`${CHUNKED}nonsense\r\n`),
  "a short body": send(`${OK}Content-Length: 100\r\n\r\na`),
  "a redirect to a file": redirect("file:///etc/passwd"),
  "a redirect to nonsense": redirect("http://["),
};

export const HTTP_SAMPLES = [
  `${OK}Content-Length: 2\r\n\r\n{}`,
  `${CHUNKED}4\r\nnull\r\n0\r\n\r\n`,
  `${SWITCH}\r\n`,
  "HTTP/1.1 100 Continue\r\n\r\n",
  "HTTP/1.1 503 Busy\r\nConnection: close\r\n\r\n",
];

export const TLS_ATTACKS: Attacks = {
  ...ANY_PROTOCOL,
  "a slow handshake": trickle(hex("16 0303 4000"), hex("02")),
  "endless warnings": flood("", hex("15 0303 0002 015a")),
};

/** Accepts a WebSocket handshake (RFC 6455, 4.2.2) and the MQTT login, and then runs `attack`. */
export function inWebSocket(attack: Attack): Attack {
  return (socket, request) => {
    const [, key] = /Sec-WebSocket-Key: (\S+)/i.exec(`${request}`) ?? [];
    const accept = createHash("sha1").update(`${key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11`).digest("base64");
    socket.write(`${SWITCH}Sec-WebSocket-Protocol: mqtt\r\nSec-WebSocket-Accept: ${accept}\r\n\r\n`);
    socket.write(hex("8204 20020000"));
    attack(socket, request);
  };
}

export const WEB_SOCKET_ATTACKS: Attacks = {
  ...ANY_PROTOCOL,
  "a PUBREL without an ID": send(hex("8202 6200")),
  "a flood of pings": flood("", hex("8900")),
  "a flood of empty messages": flood("", hex("8200")),
  "endless fragments": flood(hex("0201 00"), hex("0001 00")),
  "a frame of 4 GiB": flood(hex("827f 00000001 00000000"), hex("00")),
  "a close that never completes": send(hex("8800")),
};
