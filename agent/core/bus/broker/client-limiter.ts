import { Socket } from "node:net";
import { LRUCache } from "lru-cache";
import type { Clock, Timer } from "../../../platform/clock.ts";
import { RateLimiter } from "../../../platform/limits/rate-limiter.ts";
import type { BusLimits } from "../bus-limits.ts";
import { FrameGuard } from "../mqtt-frames.ts";
import { formatEndpoint } from "../open-broker-client.ts";

/** The number of packets that a connection may process before it yields to other work, including Raft. */
const PACKETS_AT_ONCE = 128;
/** This many bytes count as one more of those packets, so a connection also yields after 32 KiB. */
const BYTES_PER_PACKET = 256;
/** Accepting a connection counts as this many packets against the rate limit of the client's address. */
const CONNECTION_COST = 50;
/** A useless datagram, such as one that fails to decrypt, counts as this many packets. */
export const WASTED_COST = 10;
/** The maximum number of addresses that are remembered as having shown a member's certificate. */
const FAMILIAR_MAX = 512;
/** The burst allowance. After being idle, an address may send at once as many packets as its rate allows in this time. */
const BURST_MS = 100;
/** An address may not open new connections while its rate limit would make it wait this long or longer. */
const DEBT_MS_MAX = 1_000;

/**
 * Sits between the broker's port and aedes, the MQTT broker library, which would otherwise process all available data at once. This class
 * limits connections and packets per address, and makes connections take turns.
 *
 * The broker shares its thread with Raft, so a flood of packets must not starve Raft or other clients. When an address exceeds its packet
 * rate, reading from it pauses until its average rate is back within the limit.
 *
 * If certificates are required, a connection counts against a separate quota until it shows a certificate, so that strangers cannot use up
 * the members' quota. The exception is a connection from an address that a member has used before. It counts against the members' quota
 * from the start, so that strangers cannot lock that member out by filling the separate quota.
 */
export class ClientLimiter {
  readonly #clock: Clock;
  readonly #quota: ConnectionQuota<Socket>;
  /** The quota for unauthenticated connections. Null if no certificates are required. */
  readonly #strangers: ConnectionQuota<Socket> | null;
  readonly #familiar = new LRUCache<string, true>({ max: FAMILIAR_MAX });
  /** All admitted connections, by remote address and port. */
  readonly #sockets = new Map<string, Socket>();
  /** The packets that each address may send. */
  readonly #packets: RateLimiter;

  constructor(
    limits: QuotaLimits & Pick<BusLimits, "brokerPacketsPerSecondMax">,
    clock: Clock,
    requiresCertificates = false,
  ) {
    this.#clock = clock;
    this.#quota = new ConnectionQuota(limits);
    this.#strangers = requiresCertificates ? new ConnectionQuota(limits, true) : null;
    const intervalMs = 1_000 / limits.brokerPacketsPerSecondMax;
    this.#packets = new RateLimiter(clock, { burst: BURST_MS / intervalMs, intervalMs });
  }

  /** Admits a connection before anything is read from it. Returns false and closes it if it exceeds a limit. Call `watch` next. */
  admit(socket: Socket): boolean {
    const address = addressOf(socket);
    const quota = this.#familiar.has(address) ? this.#quota : (this.#strangers ?? this.#quota);
    const loser = this.mayConnect(address) ? quota.add(address, socket) : socket;
    loser?.destroy();
    if (loser === socket) return false;
    this.spend(address, CONNECTION_COST);
    const end = formatEndpoint(address, socket.remotePort);
    this.#sockets.set(end, socket);
    socket.once("close", () => {
      if (this.#sockets.get(end) === socket) this.#sockets.delete(end);
      this.#quota.delete(address, socket);
      this.#strangers?.delete(address, socket);
    });
    return true;
  }

  /** Moves a client to the members' quota once it has shown a member's certificate. `tls` is the TLS socket over an admitted connection. */
  promote(tls: Socket): void {
    const address = addressOf(tls);
    const socket = this.#sockets.get(formatEndpoint(address, tls.remotePort));
    // The connection may have closed in the meantime.
    if (socket === undefined) return;
    this.#familiar.set(address, true);
    if (this.#strangers?.delete(address, socket) === true) this.#quota.add(address, socket)?.destroy();
  }

  /** Stops counting an admitted connection (or its TLS socket), because something else limits it from now on. */
  exempt(connection: Socket): void {
    const address = addressOf(connection);
    const socket = this.#sockets.get(formatEndpoint(address, connection.remotePort));
    if (socket !== undefined) this.#quota.delete(address, socket);
  }

  /** Makes an admitted connection (or its TLS socket) take turns with the others, and enforces its packet rate and packet size limits. */
  watch(socket: Socket, packetBytesMax: number, shortcut: Shortcut = () => 0): void {
    const address = addressOf(socket);
    const spend = (packets: number): number => this.spend(address, packets);
    const reader = new FairReader({ socket, packetBytesMax, clock: this.#clock, spend, shortcut });
    socket.once("close", () => reader.end());
  }

  /** Charges an address for `packets` packets. Returns the milliseconds for which reading from it should pause. */
  spend(address: string, packets: number): number {
    return this.#packets.bucketOf(address).take(packets);
  }

  /** False while an address is so far over its rate that its connections are not worth accepting. */
  mayConnect(address: string): boolean {
    return this.#packets.bucketOf(address).waitMs() < DEBT_MS_MAX;
  }
}

/** Returns the remote IP address, or an empty string if the connection is closed. */
export function addressOf(connection: unknown): string {
  return connection instanceof Socket ? (connection.remoteAddress ?? "") : "";
}

/** A fast path that may handle the first packet in `bytes`, bypassing aedes. Returns that packet's length, or 0 to leave it to aedes. */
type Shortcut = (bytes: Buffer) => number;

interface FairReaderOptions {
  readonly socket: Socket;
  readonly packetBytesMax: number;
  readonly clock: Clock;
  /** Charges for packets, and returns the milliseconds for which reading should pause. */
  readonly spend: (packets: number) => number;
  readonly shortcut: Shortcut;
}

/**
 * Replaces a socket's `read` method, so that aedes gets the data in batches of at most `PACKETS_AT_ONCE` packets, and the connection yields
 * once it has done that much work. The work adds up across reads, because a socket can deliver 2 MiB in small chunks within one turn.
 */
class FairReader {
  readonly #options: FairReaderOptions;
  readonly #guard: FrameGuard;
  readonly #readAll: Socket["read"];
  #rest: Buffer | null = null;
  /** The work since the last pause, in packets. */
  #work = 0;
  #isPaused = false;
  #timer: Timer | null = null;

  constructor(options: FairReaderOptions) {
    const { socket, packetBytesMax } = options;
    this.#options = options;
    this.#guard = new FrameGuard(packetBytesMax);
    this.#readAll = socket.read.bind(socket);
    // Pass `read(0)` through, because Node itself calls it to refill the socket's buffer.
    socket.read = (bytes) => (bytes === 0 ? this.#readAll(0) : this.#read());
  }

  end(): void {
    this.#timer?.cancel();
    this.#rest = null;
  }

  #read(): Buffer | null {
    if (this.#isPaused) return null;
    const { socket, spend, shortcut } = this.#options;
    const chunk: Buffer | null = this.#rest ?? this.#readAll();
    if (chunk === null) return null;
    let bytes = this.#guard.join(chunk);
    let handled = 0;
    for (; handled < PACKETS_AT_ONCE && this.#guard.isBetweenPackets; handled++) {
      const length = shortcut(bytes);
      if (length === 0) break;
      bytes = bytes.subarray(length);
    }
    const known = this.#guard.packets;
    const taken = this.#guard.take(bytes, PACKETS_AT_ONCE - handled);
    if (taken === null) {
      socket.destroy(new Error("MQTT packet exceeds the size limit"));
      return null;
    }
    this.#rest = taken < bytes.length ? bytes.subarray(taken) : null;
    const packets = handled + this.#guard.packets - known;
    const waitMs = spend(packets);
    this.#work += packets + chunk.length / BYTES_PER_PACKET;
    // Pause until at least the next turn of the event loop. Otherwise aedes would read more while it is still processing this batch.
    const hasMore = this.#rest !== null || socket.readableLength > 0;
    if (hasMore || this.#work >= PACKETS_AT_ONCE || waitMs > 0) this.#pause(waitMs);
    return taken === 0 ? null : bytes.subarray(0, taken);
  }

  #pause(waitMs: number): void {
    this.#isPaused = true;
    this.#work = 0;
    if (waitMs > 0) this.#timer = this.#options.clock.setTimer(waitMs, () => this.#resume());
    else this.#options.clock.defer(() => this.#resume());
  }

  #resume(): void {
    this.#isPaused = false;
    // Make aedes read again.
    this.#options.socket.emit("readable");
  }
}

type QuotaLimits = Pick<BusLimits, "brokerConnectionsMax" | "brokerConnectionsPerAddressMax">;

/**
 * Decides which connections the embedded broker keeps. Anyone who can reach the port can connect, so each address has its own limit. When
 * the broker is full, the address with the most connections loses its newest one. But if that would not make the counts more even, the new
 * connection is refused instead. With `alwaysEvicts`, a full broker always evicts, so that idle connections cannot lock clients out.
 */
export class ConnectionQuota<Connection> {
  readonly #limits: QuotaLimits;
  /** The connections by address, newest last. */
  readonly #held = new Map<string, Set<Connection>>();
  readonly #alwaysEvicts: boolean;
  #count = 0;

  constructor(limits: QuotaLimits, alwaysEvicts = false) {
    this.#limits = limits;
    this.#alwaysEvicts = alwaysEvicts;
  }

  /** Adds a connection. If a limit is exceeded, removes a connection (possibly the new one) and returns it for the caller to close. */
  add(address: string, connection: Connection): Connection | null {
    const { brokerConnectionsMax, brokerConnectionsPerAddressMax } = this.#limits;
    const own = this.#held.get(address)?.size ?? 0;
    if (own >= brokerConnectionsPerAddressMax) return connection;
    const share = this.#alwaysEvicts ? 0 : own + 1;
    const loser = this.#count < brokerConnectionsMax ? null : this.#takeFromLargest(share);
    if (loser === undefined) return connection;
    this.#held.getOrInsertComputed(address, () => new Set()).add(connection);
    this.#count += 1;
    return loser;
  }

  /** Removes a connection. Returns false if it was not in this quota. */
  delete(address: string, connection: Connection): boolean {
    const held = this.#held.get(address);
    if (held?.delete(connection) !== true) return false;
    this.#count -= 1;
    if (held.size === 0) this.#held.delete(address);
    return true;
  }

  /** Finds the address that has the most connections. If it has more than `share`, removes and returns its newest connection. */
  #takeFromLargest(share: number): Connection | undefined {
    const [address, held] = [...this.#held].reduce((one, other) =>
      other[1].size > one[1].size ? other : one,
    );
    const latest = held.size > share ? [...held].at(-1) : undefined;
    if (latest !== undefined) this.delete(address, latest);
    return latest;
  }
}
