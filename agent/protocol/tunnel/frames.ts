import { type KeyObject, randomBytes } from "node:crypto";
import type { Socket } from "node:net";
import type { Duplex } from "node:stream";
import { connect, createServer, type SecureContextOptions, type TLSSocket } from "node:tls";
import { ALWAYS, Authority } from "../../core/tls/authority.ts";
import {
  type Codec,
  json,
  literal,
  nullable,
  object,
  strict,
  struct,
  text,
  where,
} from "../../platform/encoding/codec.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { SEGMENT, type Segment } from "./reliable-stream.ts";

/**
 * A tunnel is one connection from an operator to one service on one box. It has three layers:
 *
 * 1. A `ReliableStream`, whose segments cross the fleet's broker as `Frame`s. The box that holds the uplink relays them to the named box.
 * 2. TLS 1.3, in which the operator and the site each prove that they have their own key. Both keys are pinned, so there is no CA.
 * 3. The operator's `Hello` and the box's `Welcome`. After those, the bytes belong to the service.
 */
export interface Frame {
  /** The tunnel's id, which the operator picks at random. */
  readonly tunnel: string;
  /** The name or id of the box at which the tunnel ends, or null for the box that holds the uplink. */
  readonly node: string | null;
  readonly segment: Segment;
}

const word = where(text, "at most 64 characters", ({ length }) => length <= 64);
export const FRAME = strict(struct<Frame>({ tunnel: word, node: nullable(word), segment: SEGMENT }));

/** Where a tunnel can end. The operator cannot name an address. */
export const TUNNEL_SERVICES = ["api", "kubernetes", "ssh"] as const;
export type TunnelService = (typeof TUNNEL_SERVICES)[number];

export interface Hello {
  /** The operator's signed `Grant`. */
  readonly grant: string;
  readonly service: TunnelService;
  /** Repeats `Frame.node`, which the broker could change. */
  readonly node: string | null;
}

export interface Welcome {
  /** Why the box refuses the tunnel, or null if it accepts it. */
  readonly refusal: string | null;
}

export const HELLO = json(
  object<Hello>({ grant: text, service: literal(TUNNEL_SERVICES), node: nullable(word) }),
);
export const WELCOME = json(object<Welcome>({ refusal: nullable(text) }));

const credentials = new WeakMap<KeyObject, SecureContextOptions>();

/** TLS needs a certificate to carry a key. Nobody checks its signature, so a throwaway CA signs it. */
function credentialsOf(key: KeyObject): SecureContextOptions {
  return credentials.getOrInsertComputed(key, () => ({
    key: key.export({ type: "pkcs8", format: "pem" }),
    cert: new Authority(randomBytes(32), "tunnel").issue(key, ALWAYS),
    minVersion: "TLSv1.3",
  }));
}

/**
 * Runs a TLS handshake on `stream` with the Ed25519 private `key`. Resolves with the socket and with the public key that the peer has
 * proved to own, which the caller must check. Rejects if the handshake fails or the stream ends.
 */
export function secure(
  stream: Duplex,
  side: "operator" | "site",
  key: KeyObject,
): Promise<{ readonly socket: TLSSocket; readonly peerKey: KeyObject | undefined }> {
  const options = { ...credentialsOf(key), rejectUnauthorized: false };
  return new Promise((resolve, reject) => {
    const tie = (socket: TLSSocket): TLSSocket =>
      socket
        .once("close", () => stream.destroy())
        .on("error", (error) => {
          reject(error);
          socket.destroy();
        });
    const onSecure = (socket: TLSSocket): void => {
      // The socket has inherited true from the stream, and would stay open after the peer has gone.
      socket.allowHalfOpen = false;
      resolve({ socket, peerKey: findPeerKey(socket) });
    };
    stream.on("error", reject).once("close", () => reject(closedEarly()));
    if (side === "operator") {
      const socket: TLSSocket = tie(connect({ ...options, socket: stream }, () => onSecure(socket)));
    } else
      createServer({ ...options, requestCert: true }, (socket) => onSecure(tie(socket)))
        .on("tlsClientError", reject)
        .emit("connection", stream);
  });
}

function findPeerKey(socket: TLSSocket): KeyObject | undefined {
  const key = socket.getPeerX509Certificate()?.publicKey;
  return key?.asymmetricKeyType === "ed25519" ? key : undefined;
}

const LENGTH_BYTES = 2;

/** Writes `message` after its length. Throws if it exceeds 64 KiB. */
export function writeMessage<T>(socket: Socket, codec: Codec<T>, message: T): void {
  const length = Buffer.alloc(LENGTH_BYTES);
  const body = codec.encode(message);
  length.writeUInt16BE(body.length);
  socket.write(Buffer.concat([length, body]));
}

/** Reads a message from `writeMessage`, and leaves later bytes in the socket. Rejects with `malformed-message` or `tunnel-failed`. */
export async function readMessage<T>(socket: Socket, codec: Codec<T>): Promise<T> {
  const length = (await readExactly(socket, LENGTH_BYTES)).readUInt16BE();
  return codec.decode(await readExactly(socket, length));
}

function readExactly(socket: Socket, length: number): Promise<Buffer> {
  return new Promise((resolve, reject) => {
    const read = (): void => {
      const bytes: Buffer | null = socket.read(length);
      if (bytes === null && !socket.destroyed) return;
      socket.off("readable", read).off("close", read);
      if (bytes?.length === length) resolve(bytes);
      else reject(socket.errored ?? closedEarly());
    };
    socket.on("readable", read).on("close", read);
    read();
  });
}

function closedEarly(): TrivetError {
  return new TrivetError("tunnel-failed", "the other end has closed the tunnel");
}

/** Connects two sockets. When one closes, the other closes after it has sent its remaining data. */
export function splice(one: Socket, other: Socket): void {
  for (const [from, to] of [
    [one, other],
    [other, one],
  ] as const) {
    from.on("error", () => from.destroy()).once("close", () => to.destroySoon());
    if (from.destroyed) to.destroy();
    else from.pipe(to);
  }
}
