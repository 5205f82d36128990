import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { invariant } from "../../platform/invariant.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { BusCounters } from "../bus-counters.ts";
import type { BusLimits } from "../bus-limits.ts";
import type {
  ClusterCipher,
  DecryptedDatagram,
  DecryptFailure,
  TlsPeer,
} from "../encryption/cluster-cipher.ts";
import { type Envelope, EnvelopeCodec, type Fragment } from "../envelope.ts";
import type { Session } from "../presence.ts";
import { inboxTopic } from "../topics.ts";
import { FragmentAssembler, FragmentSender } from "./fragments.ts";
import { type Choice, chooseRoutes, PathConfirmations, type PathHealth, type Route } from "./paths.ts";
import { ReplayGuard } from "./replay-window.ts";

/** `body` may be a view of the receive buffer, so copy it to keep it. `session` is the sender's session. */
export type DatagramHandler = (from: string, body: Uint8Array, session: number) => void;

interface DatagramsOptions {
  readonly cluster: string;
  readonly nodeId: string;
  readonly session: Session;
  readonly limits: BusLimits;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly counters: BusCounters;
  /** Returns all routes to a node, shortest first. */
  readonly routesTo: (nodeId: string) => Iterable<Route>;
  readonly health: PathHealth;
  readonly cipher: ClusterCipher;
  /** Called when a packet cannot be decrypted. */
  readonly onDecryptFailed: (fault: DecryptFailure) => void;
  /** Called when a node reports the paths on which it has received datagrams from this node. */
  readonly onConfirmed: (nodeId: string, session: number, paths: readonly number[]) => void;
}

/** A datagram that carries only path confirmations. It is not confirmed itself. */
const CONFIRM_KIND = "$confirm";
/** A datagram that asks for an immediate confirmation. */
const ECHO_KIND = "$echo";
const NOTHING = new Uint8Array();
/** This path number means that the sender wants no confirmation. */
const UNCONFIRMED_PATH = 0xffff_ffff;

export interface SendOptions {
  /**
   * True if the datagram ends an exchange, so confirming it would cost an extra datagram. It is then confirmed only on a detour. If it is
   * lost, the receiver must ask again, and the second response must not use this option, or a dead path would go unnoticed.
   */
  readonly isLast: boolean;
}

export type SendResult = "sent" | "no-route" | "congested";

/**
 * Delivers datagrams of any size up to the limit, at most once, to the handler for their kind. Every Raft message passes through here,
 * synchronously from the socket to the handler.
 *
 * Each datagram also confirms the paths on which the receiver's own datagrams arrived. A dead path is therefore detected and avoided long
 * before its connection times out.
 */
export class Datagrams {
  readonly #options: DatagramsOptions;
  readonly #codec: EnvelopeCodec;
  readonly #replayGuard: ReplayGuard;
  readonly #heard: PathConfirmations;
  readonly #assembler: FragmentAssembler;
  readonly #early: EarlyDatagrams;
  readonly #sender: FragmentSender;
  readonly #handlers = new Map<string, DatagramHandler>();
  #seq = 0;

  constructor(options: DatagramsOptions) {
    this.#options = options;
    this.#codec = new EnvelopeCodec(options);
    this.#replayGuard = new ReplayGuard(options.limits);
    this.#heard = new PathConfirmations({ ...options, confirm: (to) => this.#confirm(to) });
    this.#assembler = new FragmentAssembler(options.limits, options.scope);
    this.#early = new EarlyDatagrams(options.clock);
    this.#sender = new FragmentSender({
      limits: options.limits,
      scope: options.scope,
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

  /** Probes a node over this route, even if the node is not known to be on it. Returns false if the route is closed or congested. */
  ask(to: string, route: Route): boolean {
    const { path } = route;
    const echo = { to, seq: this.#seq++, path, heard: [], kind: ECHO_KIND, body: NOTHING, fragment: null };
    const packet = this.#options.cipher.encryptDatagram(to, this.#codec.encode(echo));
    return packet !== null && route.send(inboxTopic(this.#options.cluster, to), packet);
  }

  /** Handles a packet from the inbox, and never throws on bad input. Returns false if work was wasted on a failed decryption. */
  receive(payload: Buffer, tlsPeer: TlsPeer = null): boolean {
    const opened = this.#options.cipher.decryptDatagram(payload, tlsPeer);
    if (typeof opened === "string") {
      if (opened === "misdirected") this.#early.keep(payload, tlsPeer);
      this.#options.onDecryptFailed(opened);
      return opened !== "wrong-key";
    }
    this.#take(opened);
    return true;
  }

  /** Call this when a presence has arrived. Delivers that sender's early datagrams, and keeps those of other senders. */
  met(): void {
    for (const { packet, tlsPeer, sinceMs } of this.#early.take()) {
      const opened = this.#options.cipher.decryptDatagram(packet, tlsPeer);
      if (opened === "misdirected") this.#early.keep(packet, tlsPeer, sinceMs);
      else if (typeof opened !== "string") this.#take(opened);
    }
  }

  /** The number of fragments dropped so far. */
  get droppedFragments(): number {
    return this.#assembler.dropped;
  }

  #take({ plain, from }: DecryptedDatagram): void {
    const envelope = this.#codec.decode(plain);
    if (envelope === null) {
      this.#options.counters.droppedMalformed += 1;
      return;
    }
    if (!this.#isForUs(envelope, from) || !this.#admit(envelope)) return;
    const { from: sender, session, heard } = envelope;
    this.#options.health.confirmed(sender, heard, this.#options.clock.nowMs());
    this.#options.onConfirmed(sender, session, heard);
    if (envelope.kind === ECHO_KIND) this.#confirm(sender);
    if (envelope.kind === CONFIRM_KIND || envelope.kind === ECHO_KIND) return;
    const body = this.#wholeBody(envelope);
    if (body === null) return;
    const handler = this.#handlers.get(envelope.kind);
    if (handler === undefined) {
      this.#options.counters.droppedUnhandled += 1;
      return;
    }
    this.#options.counters.received += 1;
    handler(envelope.from, body, envelope.session);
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
    // Heartbeats soon prove a route. Duplicating large datagrams would only add load to nodes that are already slow.
    const routes = body.byteLength > limits.copyBytesMax ? all.slice(-1) : all;
    if (routes.length === 0) {
      counters.droppedNoRoute += 1;
      return "no-route";
    }
    const seq = this.#seq++;
    const heard = this.#heard.take(to);
    const isUnconfirmed = isLast && !isDetour;
    let result: SendResult = "congested";
    for (const route of routes) {
      const path = isUnconfirmed ? UNCONFIRMED_PATH : route.path;
      // Each copy includes its path number, so each is encrypted separately.
      const plain = this.#codec.encode({ to, seq, path, heard, kind, body, fragment });
      const packet = cipher.encryptDatagram(to, plain, route.tlsPeer);
      if (packet === null) {
        // The receiver's presence has not arrived yet, so there is no channel.
        counters.droppedNoRoute += 1;
        return "no-route";
      }
      if (!route.send(inboxTopic(cluster, to), packet)) continue;
      if (kind !== CONFIRM_KIND && !isUnconfirmed) health.sent(to, path, clock.nowMs());
      counters.sent += 1;
      result = "sent";
    }
    if (isDetour) counters.detoured += 1;
    if (result === "congested") counters.droppedCongested += 1;
    return result;
  }

  /** Skips the confirmation if there is no route. That is harmless, because no caller waits for it. */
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

  #isForUs(envelope: Envelope, encryptedBy: string): boolean {
    const { cluster, nodeId, counters } = this.#options;
    const isFrom = envelope.from !== nodeId && envelope.from === encryptedBy;
    if (envelope.cluster === cluster && envelope.to === nodeId && isFrom) return true;
    counters.droppedForeign += 1;
    return false;
  }

  /** Records the path that the datagram arrived on. Returns false for a duplicate or a datagram from an old session. */
  #admit(envelope: Envelope): boolean {
    const verdict = this.#replayGuard.check(envelope.from, envelope.session, envelope.seq);
    // A duplicate still proves that its path works, even though another copy arrived first.
    if (verdict !== "old-session" && envelope.kind !== CONFIRM_KIND && envelope.path !== UNCONFIRMED_PATH)
      this.#heard.note(envelope.from, envelope.path);
    if (verdict === "duplicate") this.#options.counters.droppedReplayed += 1;
    if (verdict === "old-session") this.#options.counters.droppedOldSession += 1;
    return verdict === "fresh";
  }

  #wholeBody(envelope: Envelope): Uint8Array | null {
    if (envelope.fragment === null) return envelope.body;
    return this.#assembler.add(envelope, envelope.fragment);
  }
}

function tooLarge(bytes: number, bytesMax: number): TrivetError {
  return new TrivetError(
    "too-large",
    `A message of ${bytes} bytes exceeds the limit of ${bytesMax}. Send or request less data at once.`,
  );
}

const COUNT_MAX = 64;
const BYTES_MAX = 256 * 1024;
/** Longer than the difference in delay between two brokers. */
const KEPT_MS = 1_000;

interface EarlyDatagram {
  readonly packet: Buffer;
  readonly tlsPeer: TlsPeer;
  readonly sinceMs: number;
}

/**
 * Holds datagrams that cannot be decrypted yet, because they may have overtaken their sender's presence through another broker. The buffer
 * is bounded, so a flood only displaces older entries.
 */
class EarlyDatagrams {
  readonly #clock: Clock;
  #kept: EarlyDatagram[] = [];
  #bytes = 0;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  keep(packet: Buffer, tlsPeer: TlsPeer, sinceMs = this.#clock.nowMs()): void {
    if (packet.length > BYTES_MAX) return;
    // Copy the bytes, because a view would keep the whole receive buffer alive.
    this.#kept.push({ packet: Buffer.from(packet), tlsPeer, sinceMs });
    this.#bytes += packet.length;
    while (this.#kept.length > COUNT_MAX || this.#bytes > BYTES_MAX)
      this.#bytes -= this.#kept.shift()?.packet.length ?? 0;
  }

  /** Empties the buffer, and returns the unexpired datagrams in order of arrival. */
  take(): readonly EarlyDatagram[] {
    const sinceMs = this.#clock.nowMs() - KEPT_MS;
    const kept = this.#kept.filter((each) => each.sinceMs >= sinceMs);
    this.#kept = [];
    this.#bytes = 0;
    return kept;
  }
}
