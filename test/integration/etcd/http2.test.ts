import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { type Test, t } from "tap";
import { Scope } from "../../../agent/platform/async/scope.ts";
import { systemClock as clock, nextTurn } from "../../../agent/platform/clock.ts";
import { systemRandom as random } from "../../../agent/platform/random.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import type { GrpcMethod } from "../../../agent/services/grpc/grpc.ts";
import { GrpcServer } from "../../../agent/services/grpc/grpc-server.ts";
import { encodeHeaders, HeaderDecoder } from "../../../agent/services/grpc/hpack.ts";
import { STREAMS_MAX } from "../../../agent/services/grpc/http2.ts";
import { EtcdClient, frame, repeat } from "../../harness/etcd/etcd-client.ts";
import { Garbage, http2Frame, PREFACE } from "../../harness/etcd/garbage.ts";
import { parameter, SEED } from "../../harness/parameter.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const DATA = 0;
const HEADERS = 1;
const RST_STREAM = 3;
const SETTINGS = 4;
const PING = 6;
const GOAWAY = 7;
const WINDOW_UPDATE = 8;
const CONTINUATION = 9;
const END_STREAM = 1;
const END_HEADERS = 4;
const PADDED = 8;
const NOTHING = Buffer.alloc(0);
const hex = (text: string): Buffer => Buffer.from(text.replaceAll(" ", ""), "hex");
const open = (id: number, path: string): Buffer =>
  http2Frame(HEADERS, END_HEADERS, id, encodeHeaders({ ":path": path, ":authority": "any text/at all" }));
const request = (id: number, path: string, message = NOTHING): Buffer =>
  Buffer.concat([open(id, path), http2Frame(DATA, END_STREAM, id, frame(message))]);
const many = (count: number, make: (id: number) => Buffer): Buffer =>
  Buffer.concat(Array.from({ length: count }, (_, nth) => make(2 * nth + 1)));

async function startServer(t: Test) {
  const scope = new Scope(clock, (error) => t.threw(error));
  const seen = { started: 0, errors: [] as string[] };
  const methods = new Map<string, GrpcMethod>([
    ["/echo", { unary: async (message) => [message.subarray(0, 1), message.subarray(1)] }],
    [
      "/fail",
      { unary: (text) => Promise.reject(new TrivetError("grpc-invalid", Buffer.from(text).toString())) },
    ],
    ["/never", { stream: () => new Promise(() => seen.started++) }],
    [
      "/stream",
      {
        async stream({ requests, send }) {
          for await (const message of requests) await send(message);
        },
      },
    ],
  ]);
  const logger = { log: (_level: string, message: string) => void seen.errors.push(message) };
  const grpc = new GrpcServer({ scope, clock, random, logger, methods });
  const sockets: Socket[] = [];
  const server = createServer({ noDelay: true }, (socket) => {
    sockets.push(socket);
    grpc.accept(socket, "test");
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const { port } = server.address() as AddressInfo;
  const client = new EtcdClient(`http://127.0.0.1:${port}`);
  t.teardown(async () => {
    await scope.close();
    for (const socket of sockets) socket.destroy();
    server.close();
  });
  /** Connects, sends the preface and `frames`, and collects the server's frames. */
  const raw = (...frames: readonly Uint8Array[]) => {
    const socket = connect(port, "127.0.0.1").on("error", () => undefined);
    const received: { type: number; id: number; payload: Buffer }[] = [];
    let rest = NOTHING;
    socket.on("data", (chunk) => {
      rest = Buffer.concat([rest, chunk]);
      while (rest.length >= 9 && rest.length >= 9 + rest.readUIntBE(0, 3)) {
        const end = 9 + rest.readUIntBE(0, 3);
        received.push({ type: rest.readUInt8(3), id: rest.readUInt32BE(5), payload: rest.subarray(9, end) });
        rest = rest.subarray(end);
      }
    });
    socket.write(Buffer.concat([PREFACE, http2Frame(SETTINGS, 0, 0, NOTHING), ...frames]));
    const ofType = (wanted: number) => received.filter(({ type }) => type === wanted);
    const next = (type: number) =>
      until(`a frame of type ${type}`, DEADLINE_MS, async () => ofType(type)[0] ?? null);
    return { socket, ofType, next };
  };
  return { scope, client, raw, seen, sockets, server, port };
}

t.test("HPACK decodes the examples of RFC 7541, C.4", async (t) => {
  const decoder = new HeaderDecoder();
  const first = { ":method": "GET", ":scheme": "http", ":path": "/", ":authority": "www.example.com" };
  t.strictSame(decoder.decode(hex("8286 8441 8cf1 e3c2 e5f2 3a6b a0ab 90f4 ff")), first);
  t.strictSame(decoder.decode(hex("8286 84be 5886 a8eb 1064 9cbf")), {
    ...first,
    "cache-control": "no-cache",
  });
  t.strictSame(decoder.decode(hex("8287 85bf 4088 25a8 49e9 5ba9 7d7f 8925 a849 e95b b8e8 b4bf")), {
    ...first,
    ":scheme": "https",
    ":path": "/index.html",
    "custom-key": "custom-value",
  });
  for (const length of [0, 126, 127, 128, 254, 255, 256, 5_000]) {
    const headers = { name: "x".repeat(length) };
    t.strictSame(new HeaderDecoder().decode(encodeHeaders(headers)), headers, `a value of ${length} bytes`);
  }
});

t.test("an independent client (nghttp2)", async (t) => {
  const { client, scope } = await startServer(t);
  const sizes = [0, 1, 16_379, 16_380, 65_535, 70_000, 1_500_000];
  const echoes = await repeat(3 * sizes.length, 21, async (nth) => {
    const message = randomBytes(sizes[nth % sizes.length] ?? 0);
    return message.equals(await client.call("/echo", message));
  });
  t.ok(echoes.every(Boolean), "concurrent messages of any size arrive intact");

  // The zeros make the Huffman code shorter than the text, so that the client uses it. The many paths cycle its dynamic table.
  for (let code = 0x21; code < 0x7f; code++) {
    const path = `/${"0".repeat(40)}${String.fromCharCode(code)}`;
    const call = client.open(path, { [`name-${code}`]: path });
    if ((await call.ended) !== `12 unknown method ${path}`) t.fail(`the character ${code} is decoded`);
  }
  await t.rejects(client.call("/fail", Buffer.from("größer als 100 %")), { message: "3 größer als 100 %" });
  await t.rejects(client.call("/fail", Buffer.from(`x${"😀".repeat(50_000)}`)), /^3 x😀/);

  const stream = client.open("/stream");
  for (let nth = 0; nth < 100; nth++) stream.send(Buffer.alloc(30_000, nth));
  await stream.untilMessages(100);
  t.ok(stream.messages.every((message, nth) => message.equals(Buffer.alloc(30_000, nth))));
  await Promise.all([scope.close(), once(client.session, "goaway"), once(client.session, "close")]);
  t.match(await stream.ended, /^14 /, "a stop ends the stream, and then the connection");
});

t.test("a request may come byte by byte, padded and continued, with any authority", async (t) => {
  const { raw } = await startServer(t);
  const block = open(1, "/echo").subarray(9);
  const { socket, next } = raw();
  const bytes = Buffer.concat([
    http2Frame(HEADERS, PADDED, 1, Buffer.concat([Buffer.of(2), block.subarray(0, 5), Buffer.alloc(2)])),
    http2Frame(CONTINUATION, END_HEADERS, 1, block.subarray(5)),
    ...[...frame(Buffer.from("hello"))].map((byte) => http2Frame(DATA, PADDED, 1, Buffer.of(1, byte, 0))),
  ]);
  socket.setNoDelay();
  for (const byte of bytes) await nextTurn(clock).then(() => socket.write(Buffer.of(byte)));
  t.strictSame((await next(DATA)).payload, frame(Buffer.from("hello")));
});

t.test("a response stays within the client's window", async (t) => {
  const { raw } = await startServer(t);
  const windowOf = (bytes: number): Buffer => http2Frame(SETTINGS, 0, 0, Buffer.of(0, 4, 0, 0, 0, bytes));
  const { socket, ofType, next } = raw(windowOf(10), request(1, "/echo", Buffer.alloc(95)));
  await next(DATA);
  for (const more of [windowOf(30), http2Frame(WINDOW_UPDATE, 0, 1, Buffer.of(0, 0, 1, 0))]) {
    const count = ofType(DATA).length;
    socket.write(more);
    await until("more data", DEADLINE_MS, async () => ofType(DATA)[count] ?? null);
  }
  t.strictSame(
    ofType(DATA).map(({ payload }) => payload.length),
    [10, 20, 70],
  );
});

t.test("an attack on the framing ends its connection, with the reason", async (t) => {
  const { raw, client } = await startServer(t);
  const large = Buffer.concat([hex("40 0161 7f a11e"), Buffer.alloc(4_000, "b")]);
  const attacks: readonly (readonly [name: string, reason: RegExp, ...frames: Buffer[]])[] = [
    [
      "an HPACK bomb",
      /headers are too large/,
      http2Frame(HEADERS, END_HEADERS, 1, Buffer.concat([large, Buffer.alloc(4_000, 0xbe)])),
    ],
    [
      "a bomb of empty fields",
      /headers are too large/,
      http2Frame(HEADERS, END_HEADERS, 1, Buffer.alloc(3_000)),
    ],
    ["a huge header table", /table is too large/, http2Frame(HEADERS, END_HEADERS, 1, hex("3f e1ff7f"))],
    [
      "a CONTINUATION flood",
      /headers are too large/,
      http2Frame(HEADERS, 0, 1, NOTHING),
      many(20, () => http2Frame(CONTINUATION, 0, 1, Buffer.alloc(1_000))),
    ],
    [
      "a frame within a header block",
      /out of place/,
      http2Frame(HEADERS, 0, 1, NOTHING),
      http2Frame(PING, 0, 0, Buffer.alloc(8)),
    ],
    [
      "data beyond the window",
      /exceeded its window/,
      open(1, "/never"),
      many(4, () => http2Frame(DATA, 0, 1, Buffer.alloc(16_384))),
    ],
    ["an oversized frame", /frame is too large/, hex("ffffff 00 00 00000001")],
    ["too much padding", /padding/, open(1, "/echo"), http2Frame(DATA, PADDED, 1, Buffer.of(9, 0))],
    ["an overflowing window", /invalid window/, http2Frame(WINDOW_UPDATE, 0, 0, hex("7fffffff"))],
  ];
  for (const [name, reason, ...frames] of attacks) {
    const { socket, next } = raw(...frames);
    t.match((await next(GOAWAY)).payload.toString("latin1", 8), reason, name);
    await until("the connection is closed", DEADLINE_MS, async () => socket.closed || null);
  }
  t.equal(String(await client.call("/echo", Buffer.from("alive"))), "alive");
});

t.test("rapid resets do not start more calls than a connection may have", async (t) => {
  const { raw, seen } = await startServer(t);
  const { socket, ofType } = raw();
  const BATCH = 100;
  // Each batch is reset only after its calls have started. The response to a ping shows that they have.
  for (let round = 0; round < (3 * STREAMS_MAX) / BATCH; round++) {
    const base = 2 * BATCH * round;
    socket.write(
      Buffer.concat([
        many(BATCH, (id) => open(base + id, "/never")),
        http2Frame(PING, 0, 0, Buffer.alloc(8)),
      ]),
    );
    await until("a pong", DEADLINE_MS, async () => ofType(PING)[round] ?? null);
    socket.write(many(BATCH, (id) => http2Frame(RST_STREAM, 0, base + id, hex("00000008"))));
  }
  t.equal(seen.started, STREAMS_MAX);
});

t.test("a flood takes turns with other connections, and its unread replies are bounded", async (t) => {
  const floods = {
    pings: () => http2Frame(PING, 0, 0, Buffer.alloc(8)),
    settings: () => http2Frame(SETTINGS, 0, 0, NOTHING),
    "empty frames": () => http2Frame(WINDOW_UPDATE, 0, 0, hex("00000001")),
    "rapid resets": (id: number) =>
      Buffer.concat([request(id, "/echo"), http2Frame(RST_STREAM, 0, id, hex("00000008"))]),
  };
  for (const [name, make] of Object.entries(floods)) {
    const { raw, client, server } = await startServer(t);
    await client.call("/echo");
    const flood = many(50_000, make);
    raw(flood).socket.pause();
    const [flooded] = await once(server, "connection");
    await client.call("/echo");
    t.ok(flooded.bytesRead < flood.length, `${name}: another client is served before the flood is read`);
  }
  const { raw, sockets } = await startServer(t);
  raw(Buffer.alloc(17 * 1_000_000, floods.pings())).socket.pause();
  const queued = () => Math.max(0, ...sockets.map(({ writableLength }) => writableLength));
  await until("replies pile up", DEADLINE_MS, async () => queued() > 0 || null);
  for (let turn = 0; turn < 1_000; turn++) await nextTurn(clock);
  t.ok(queued() < 100 * 1024, "the server stops reading");
});

t.test("a client that trickles is still the first to be evicted", async (t) => {
  const { raw, seen } = await startServer(t);
  const prefix = frame(Buffer.alloc(1_500_000)).subarray(0, 5);
  const stall = (id: number): Buffer => Buffer.concat([open(id, "/echo"), http2Frame(DATA, 0, id, prefix)]);
  const ping = http2Frame(PING, 0, 0, Buffer.alloc(8));
  const older = raw(many(50, stall), ping);
  await older.next(PING);
  const newer = raw(stall(1), ping);
  await newer.next(PING);
  older.socket.write(Buffer.concat([many(50, (id) => http2Frame(DATA, 0, id, Buffer.of(0))), ping]));
  await until("a pong", DEADLINE_MS, async () => older.ofType(PING)[1] ?? null);
  older.socket.write(many(20, (id) => stall(100 + id)));
  await until("the eviction", DEADLINE_MS, async () => older.socket.closed || null);
  t.strictSame([newer.socket.closed, seen.errors.length], [false, 1]);
});

t.test("garbage", async (t) => {
  const { client, port, seen, sockets } = await startServer(t);
  const garbage = new Garbage(SEED);
  await repeat(parameter("RUNS", 500), 8, (nth) => {
    const socket = connect(port, "127.0.0.1").on("error", () => undefined);
    socket.end(garbage.connection(nth % 2 === 0 ? "/echo" : "/stream"));
    return new Promise((resolve) => socket.resume().on("close", resolve));
  });
  t.equal(String(await client.call("/echo", Buffer.from("alive"))), "alive");
  t.equal(sockets.filter(({ destroyed }) => !destroyed).length, 1, "no connection is left");
  t.strictSame(seen.errors, []);
});
