import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { invariant } from "../../platform/invariant.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { BusCounters } from "../bus-counters.ts";
import type { BusLimits } from "../bus-limits.ts";
import { type Envelope, EnvelopeCodec, type Fragment } from "../envelope.ts";
import type { Session } from "../presence.ts";
import type { ClusterSeal } from "../seal/cluster-seal.ts";
import type { OpenedDatagram, SealFault, TlsPeer } from "../seal/seal.ts";
import { inboxTopic } from "../topics.ts";
import { type Choice, chooseRoutes, type Route } from "./choose-routes.ts";
import { FragmentAssembler, FragmentSender } from "./fragment-assembler.ts";
import { PathConfirmations, type PathHealth } from "./path-health.ts";
import { ReplayGuard } from "./replay-window.ts";

/** `body` may be a view of the receive buffer: copy it to keep it for long. */
/** `session`: that it was sent with. */
export type DatagramHandler = (from: string, body: Uint8Array, session: number) => void;

interface DatagramsOptions {
  readonly cluster: string;
  readonly nodeId: string;
  readonly session: Session;
  readonly limits: BusLimits;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly counters: BusCounters;
  /** All ways to a node, the shortest first. */
  readonly routesTo: (nodeId: string) => Iterable<Route>;
  readonly health: PathHealth;
  readonly seal: ClusterSeal;
  /** What arrived cannot be opened. */
  readonly notOpened: (fault: SealFault) => void;
  /** A node says, in this session, on which of our paths it has heard us. */
  readonly onConfirmed: (nodeId: string, session: number, paths: readonly number[]) => void;
}

/** Says nothing but on which paths the receiver was heard. It needs no confirmation itself. */
const CONFIRM_KIND = "$confirm";
/** Wants to be confirmed at once. */
const ECHO_KIND = "$echo";
const NOTHING = new Uint8Array();
/** In place of a path's number: the sender wants no confirmation. */
const UNCONFIRMED_PATH = 0xffff_ffff;

export interface SendOptions {
  /**
   * The datagram ends an exchange, so its confirmation would cost a datagram of its own. It gets none, except on a detour. If it is lost,
   * the receiver must ask again, and that answer must go without this option: else a dead path is never noticed.
   */
  readonly isLast: boolean;
}

export type SendResult = "sent" | "no-route" | "congested";

/**
 * Datagrams of any size up to the limit, each delivered at most once, to the handler of its kind. This is the path
 * that every Raft message takes: it is synchronous from the socket to the handler.
 *
 * Every datagram tells the receiver on which paths it was heard, so that a path that carries nothing any more is known,
 * and gone round, long before its connection ends.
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

  /** Calls `handler` for each datagram of `kind`; one handler a kind. Returns what ends that. */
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

  /** Asks a node for a sign of life over this route, be it one of those to it or not. False if the route is closed or full. */
  ask(to: string, route: Route): boolean {
    const { path } = route;
    const echo = { to, seq: this.#seq++, path, heard: [], kind: ECHO_KIND, body: NOTHING, fragment: null };
    const packet = this.#options.seal.sealDatagram(to, this.#codec.encode(echo));
    return packet !== null && route.send(inboxTopic(this.#options.cluster, to), packet);
  }

  /** Takes what arrived in the inbox. Never throws because of what the bytes are. False: it was work to find that they cannot be opened. */
  receive(payload: Buffer, tlsPeer: TlsPeer = null): boolean {
    const opened = this.#options.seal.openDatagram(payload, tlsPeer);
    if (typeof opened === "string") {
      if (opened === "misdirected") this.#early.keep(payload, tlsPeer);
      this.#options.notOpened(opened);
      return opened !== "unopened";
    }
    this.#take(opened);
    return true;
  }

  /** Call this when a presence has arrived. Delivers the datagrams that came before it; those of other senders keep waiting. */
  met(): void {
    for (const { packet, tlsPeer, sinceMs } of this.#early.take()) {
      const opened = this.#options.seal.openDatagram(packet, tlsPeer);
      if (opened === "misdirected") this.#early.keep(packet, tlsPeer, sinceMs);
      else if (typeof opened !== "string") this.#take(opened);
    }
  }

  /** Fragments that led to no body, so far. */
  get droppedFragments(): number {
    return this.#assembler.dropped;
  }

  #take({ plain, from }: OpenedDatagram): void {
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
    const { counters, cluster, clock, health, limits, seal } = this.#options;
    const { routes: all, isDetour } = this.#choose(to);
    // Heartbeats prove a way soon enough: copies of large ones would only burden those who have a reason to be slow.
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
      // Each copy says by which path it goes, so each is sealed by itself.
      const plain = this.#codec.encode({ to, seq, path, heard, kind, body, fragment });
      const packet = seal.sealDatagram(to, plain, route.tlsPeer);
      if (packet === null) {
        // Its presence is on its way.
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

  /** With no way to the node nothing is lost by that: nobody waits for it. */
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

  /** Where a fragment would go; null if there is no way. */
  #backlogBytes(to: string): number | null {
    const route = this.#choose(to).routes.at(-1);
    return route?.backlogBytes(inboxTopic(this.#options.cluster, to)) ?? null;
  }

  #isForUs(envelope: Envelope, sealedBy: string): boolean {
    const { cluster, nodeId, counters } = this.#options;
    const isFrom = envelope.from !== nodeId && envelope.from === sealedBy;
    if (envelope.cluster === cluster && envelope.to === nodeId && isFrom) return true;
    counters.droppedForeign += 1;
    return false;
  }

  /** Notes which path it came by. False for what is no news. */
  #admit(envelope: Envelope): boolean {
    const verdict = this.#replayGuard.check(envelope.from, envelope.session, envelope.seq);
    // A copy says that its path works, though the other one was faster.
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
/** Longer than one hub is behind another. */
const KEPT_MS = 1_000;

interface EarlyDatagram {
  readonly packet: Buffer;
  readonly tlsPeer: TlsPeer;
  readonly sinceMs: number;
}

/**
 * Datagrams that nobody can open yet: they may have overtaken the presence of the process that sent them, on another hub. Whoever sends
 * others only takes the place of what came before.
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
    // What arrived is a view of all that came with it.
    this.#kept.push({ packet: Buffer.from(packet), tlsPeer, sinceMs });
    this.#bytes += packet.length;
    while (this.#kept.length > COUNT_MAX || this.#bytes > BYTES_MAX)
      this.#bytes -= this.#kept.shift()?.packet.length ?? 0;
  }

  /** All that is not too old, in the order in which it came; none of it is kept any more. */
  take(): readonly EarlyDatagram[] {
    const sinceMs = this.#clock.nowMs() - KEPT_MS;
    const kept = this.#kept.filter((each) => each.sinceMs >= sinceMs);
    this.#kept = [];
    this.#bytes = 0;
    return kept;
  }
}
