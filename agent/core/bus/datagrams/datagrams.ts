import type { Context } from "../../../platform/async/context.ts";
import { invariant } from "../../../platform/invariant.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { BusCounters } from "../bus-counters.ts";
import type { BusLimits } from "../bus-limits.ts";
import type {
  ClusterCipher,
  DecryptedDatagram,
  DecryptFailure,
  TlsPeer,
} from "../encryption/cluster-cipher.ts";
import { ENVELOPE, type Envelope, type Fragment } from "../envelope.ts";
import type { CurrentEpoch } from "../presence.ts";
import { inboxTopic } from "../topics.ts";
import { FragmentAssembler, FragmentSender } from "./fragments.ts";
import { type Choice, chooseRoutes, PathConfirmations, type PathHealth, type Route } from "./paths.ts";
import { ReplayGuard } from "./replay-window.ts";

/** Handles a datagram. `epoch` is the sender's epoch. `body` may be a view of the receive buffer, so copy it if you keep it. */
export type DatagramHandler = (from: string, body: Uint8Array, epoch: number) => void;

interface DatagramsOptions extends Pick<Context, "scope" | "clock"> {
  readonly cluster: string;
  readonly epoch: CurrentEpoch;
  readonly limits: BusLimits;
  readonly counters: BusCounters;
  /** Returns all routes to a node, shortest first. */
  readonly routesTo: (nodeId: string) => Iterable<Route>;
  readonly health: PathHealth;
  readonly cipher: ClusterCipher;
  /** Called when a packet cannot be decrypted. */
  readonly onDecryptFailed: (fault: DecryptFailure) => void;
  /** Called for each fresh datagram (not a duplicate, and not from an old epoch). It proves that the node is running in `epoch`. */
  readonly onHeard: (nodeId: string, epoch: number) => void;
}

/** The kind of a datagram that only confirms paths (see `PathConfirmations`). The receiver does not confirm it in turn. */
const CONFIRM_KIND = "$confirm";
/** The kind of a probe, which asks the receiver for an immediate confirmation. */
const ECHO_KIND = "$echo";
const NOTHING = new Uint8Array();

/** Limits on buffered `EarlyDatagram`s; the oldest are dropped first. The time limit lets a presence arrive through a slower broker. */
const EARLY_COUNT_MAX = 64;
const EARLY_BYTES_MAX = 256 * 1024;
const EARLY_MS_MAX = 1_000;

/** A datagram that cannot be decrypted yet, perhaps because its sender's presence is still on its way through a slower broker. */
interface EarlyDatagram {
  readonly packet: Buffer;
  readonly tlsPeer: TlsPeer;
  readonly sinceMs: number;
}

export interface SendOptions {
  /**
   * True for a response that ends an exchange. To save a datagram, the receiver then sends no confirmation. If the response is lost, the
   * receiver must repeat its request. Leave this false when answering a repeated request, or a dead path would go unnoticed. The flag is
   * ignored while the shortest route is silent (see `PathState`).
   */
  readonly isLast: boolean;
}

export type SendResult = "sent" | "no-route" | "congested";

/**
 * Delivers datagrams of any size up to the limit, at most once, to the handler for their kind. Every Raft message passes through here,
 * synchronously from the socket to the handler.
 *
 * Each datagram to a peer also confirms the paths (brokers) over which that peer's datagrams have arrived here. A dead path is therefore
 * detected and avoided long before its connection times out.
 */
export class Datagrams {
  readonly #options: DatagramsOptions;
  readonly #replayGuard: ReplayGuard;
  readonly #confirmations: PathConfirmations;
  readonly #assembler: FragmentAssembler;
  readonly #sender: FragmentSender;
  readonly #handlers = new Map<string, DatagramHandler>();
  readonly #early: EarlyDatagram[] = [];
  #seq = 0;

  constructor(options: DatagramsOptions) {
    this.#options = options;
    this.#replayGuard = new ReplayGuard(options.limits);
    this.#confirmations = new PathConfirmations({ ...options, confirm: (to) => this.#confirm(to) });
    this.#assembler = new FragmentAssembler(options.limits, options.scope);
    this.#sender = new FragmentSender({
      ...options,
      backlogBytes: (to) => this.#backlogBytes(to),
      sendFragment: (to, kind, part, fragment) => this.#sendOne(to, kind, part, fragment) === "sent",
    });
  }

  /** Registers the only handler for datagrams of `kind`. Returns a function that removes it. */
  handle(kind: string, handler: DatagramHandler): () => void {
    invariant(!this.#handlers.has(kind), `second handler for datagrams of kind "${kind}"`);
    this.#handlers.set(kind, handler);
    return () => {
      if (this.#handlers.get(kind) === handler) this.#handlers.delete(kind);
    };
  }

  /** Sends now, or queues the fragments of a large body. Throws `too-large`. */
  send(to: string, kind: string, body: Uint8Array, options?: SendOptions): SendResult {
    const { limits, counters } = this.#options;
    if (body.byteLength <= limits.fragmentBytes) return this.#sendOne(to, kind, body, null, options?.isLast);
    if (body.byteLength > limits.bodyBytesMax) throw tooLarge(body.byteLength, limits.bodyBytesMax);
    if (this.#choose(to).routes.length === 0) {
      counters.droppedNoRoute += 1;
      return "no-route";
    }
    if (this.#sender.send(to, kind, body)) return "sent";
    counters.droppedCongested += 1;
    return "congested";
  }

  /** Asks a node for an immediate confirmation over `route`, even if the node is not known to be connected to that route's broker. */
  probe(to: string, route: Route): void {
    const { cipher, cluster, epoch } = this.#options;
    const header = { epoch: epoch.current, seq: this.#seq++, path: route.path, heard: [] };
    const packet = cipher.encryptDatagram(
      to,
      ENVELOPE.encode({ kind: ECHO_KIND, body: NOTHING, fragment: null, ...header }),
    );
    if (packet !== null) route.send(inboxTopic(cluster, to), packet);
  }

  /** Handles a packet from the inbox, and never throws on bad input. Returns false only if decryption fails with `wrong-key`. */
  receive(payload: Buffer, tlsPeer: TlsPeer = null): boolean {
    const { cipher, clock, onDecryptFailed } = this.#options;
    const result = cipher.decryptDatagram(payload, tlsPeer);
    if (typeof result === "string") {
      if (result === "misdirected") this.#keepEarly({ packet: payload, tlsPeer, sinceMs: clock.nowMs() });
      onDecryptFailed(result);
      return result !== "wrong-key";
    }
    this.#deliver(result);
    return true;
  }

  /** Call this when a presence arrives. Retries the buffered datagrams, and keeps those whose sender's presence is still missing. */
  retryEarly(): void {
    const { cipher, clock } = this.#options;
    const oldestMs = clock.nowMs() - EARLY_MS_MAX;
    for (const early of this.#early.splice(0).filter(({ sinceMs }) => sinceMs >= oldestMs)) {
      const result = cipher.decryptDatagram(early.packet, early.tlsPeer);
      if (result === "misdirected") this.#keepEarly(early);
      else if (typeof result !== "string") this.#deliver(result);
    }
  }

  get droppedFragments(): number {
    return this.#assembler.dropped;
  }

  #keepEarly(early: EarlyDatagram): void {
    if (early.packet.length > EARLY_BYTES_MAX) return;
    // Copy the bytes, because a view would keep the whole receive buffer alive.
    this.#early.push({ ...early, packet: Buffer.from(early.packet) });
    let bytes = this.#early.reduce((sum, { packet }) => sum + packet.length, 0);
    while (this.#early.length > EARLY_COUNT_MAX || bytes > EARLY_BYTES_MAX)
      bytes -= this.#early.shift()?.packet.length ?? 0;
  }

  #deliver({ plain, from }: DecryptedDatagram): void {
    const { counters, health, clock, onHeard } = this.#options;
    const envelope = ENVELOPE.tryDecode(plain);
    if (envelope === null) {
      counters.droppedMalformed += 1;
      return;
    }
    if (!this.#admit(from, envelope)) return;
    const { epoch, heard, kind, fragment } = envelope;
    health.confirmed(from, heard, clock.nowMs());
    onHeard(from, epoch);
    if (kind === ECHO_KIND) this.#confirm(from);
    if (kind === CONFIRM_KIND || kind === ECHO_KIND) return;
    const body = fragment === null ? envelope.body : this.#assembler.add(from, envelope, fragment);
    if (body === null) return;
    const handler = this.#handlers.get(kind);
    if (handler === undefined) counters.droppedUnhandled += 1;
    else {
      counters.received += 1;
      handler(from, body, epoch);
    }
  }

  #sendOne(
    to: string,
    kind: string,
    body: Uint8Array,
    fragment: Fragment | null,
    isLast = false,
  ): SendResult {
    const { counters, cluster, clock, health, limits, cipher } = this.#options;
    const { routes: all, isDetour } = this.#choose(to);
    // Send a large datagram over one route only, because copies would add load to slow nodes. Heartbeats will soon show which route works.
    const routes = body.byteLength > limits.copyBytesMax ? all.slice(-1) : all;
    if (routes.length === 0) {
      counters.droppedNoRoute += 1;
      return "no-route";
    }
    const epoch = this.#options.epoch.current;
    const seq = this.#seq++;
    const heard = this.#confirmations.take(to);
    const isUnconfirmed = isLast && !isDetour;
    let result: SendResult = "congested";
    for (const route of routes) {
      const path = isUnconfirmed ? null : route.path;
      // Each copy includes its path number, so each is encrypted separately.
      const plain = ENVELOPE.encode({ epoch, seq, path, heard, kind, body, fragment });
      const packet = cipher.encryptDatagram(to, plain, route.tlsPeer);
      if (packet === null) {
        // The receiver's presence has not arrived yet, so there is no channel.
        counters.droppedNoRoute += 1;
        return "no-route";
      }
      if (!route.send(inboxTopic(cluster, to), packet)) continue;
      if (kind !== CONFIRM_KIND && path !== null) health.sent(to, path, clock.nowMs());
      counters.sent += 1;
      result = "sent";
    }
    if (isDetour) counters.detoured += 1;
    if (result === "congested") counters.droppedCongested += 1;
    return result;
  }

  /** Sends a datagram that carries only confirmations. Does nothing if there is no route, which is harmless because no caller waits. */
  #confirm(to: string): void {
    if (this.#choose(to).routes.length > 0) this.#sendOne(to, CONFIRM_KIND, NOTHING, null);
  }

  #choose(to: string): Choice {
    const { routesTo, health, clock } = this.#options;
    const nowMs = clock.nowMs();
    return chooseRoutes(routesTo(to), {
      state: ({ path }) => health.state(to, path, nowMs),
      sentMs: ({ path }) => health.sentMs(to, path),
    });
  }

  /** Returns the backlog of the route that a fragment would take, or null if there is no route. */
  #backlogBytes(to: string): number | null {
    const route = this.#choose(to).routes.at(-1);
    return route?.backlogBytes(inboxTopic(this.#options.cluster, to)) ?? null;
  }

  /** Records the path that the datagram arrived on. Returns false for a duplicate or a datagram from an old epoch. */
  #admit(from: string, { epoch, seq, kind, path }: Envelope): boolean {
    const verdict = this.#replayGuard.check(from, epoch, seq);
    // A duplicate still proves that its path works, even though another copy arrived first.
    if (verdict !== "old-epoch" && kind !== CONFIRM_KIND && path !== null)
      this.#confirmations.note(from, path);
    if (verdict === "duplicate") this.#options.counters.droppedReplayed += 1;
    if (verdict === "old-epoch") this.#options.counters.droppedOldEpoch += 1;
    return verdict === "fresh";
  }
}

function tooLarge(bytes: number, bytesMax: number): TrivetError {
  return new TrivetError(
    "too-large",
    `A message of ${bytes} bytes exceeds the limit of ${bytesMax}. Send or request less data at once.`,
  );
}
