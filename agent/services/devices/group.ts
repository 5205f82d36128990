import { crc32 } from "node:zlib";
import { sizeOf } from "../../core/store/data/stream.ts";
import type { Scope } from "../../platform/async/scope.ts";
import type { Semaphore } from "../../platform/async/semaphore.ts";
import { nextTurn } from "../../platform/clock.ts";
import type { News } from "./boxes.ts";
import { covers } from "./logins.ts";
import { Outlet } from "./outlet.ts";
import type { Delivery } from "./packets.ts";
import { type Message, sharedFilterOf } from "./protocol.ts";
import type { Pace } from "./quotas.ts";
import { Session, type SessionContext } from "./session.ts";
import { isLarge, Subscriber, type SubscriberContext } from "./subscriber.ts";

/** The most unacknowledged messages of a group. */
const WINDOW = 1_000;
/** A message that its member does not report this long after it was sent has been lost on the way. */
const TRANSIT_MS = 2_000;
/** A group that closes although its members have not left stays this long, because they are probably moving to another coordinator. */
const MOVING_MS = 60_000;
/** A group remembers this many `keepers`: those that last longest. */
const KEEPERS_MAX = 32;
/** Dealing out a message counts as this many further deliveries, because it takes two datagrams. */
const DEALING_COST = 2;

export type Join = Extract<News, { kind: "join" }>;

interface Work {
  readonly message: Message;
  readonly packetId: number;
  sentMs: number;
  /** Gives back the turn that a large message needs while a member has it. */
  release?: () => void;
}

interface Seat extends Pick<Join, "member" | "session" | "window" | "expiryMs"> {
  readonly nodeId: string;
  heardMs: number;
  /** By the id of the message. */
  readonly assigned: Map<number, Work>;
}

/**
 * The coordinator's side of one shared subscription. To the stream, a group is an ordinary session with one subscription, so it can move
 * to another box like any other. Instead of a connection it has members, and it gives each message to the next member that has room.
 */
export class Group extends Outlet {
  /** The size of `#queue`. */
  backlogBytes = 0;
  readonly #context: SessionContext & SubscriberContext;
  readonly #turns: Semaphore;
  readonly #pace: Pace;
  /** By member. The one whose turn is next comes first. */
  readonly #seats = new Map<string, Seat>();
  /** The members that have left, until `#updateKeepers` has recorded that. */
  #left: readonly Pick<Seat, "session" | "expiryMs">[] = [];
  /** The messages that no member has, oldest first. */
  #queue: Work[] = [];
  #lingerMs = MOVING_MS;
  #session: Session | null = null;
  #subscriber: Subscriber | null = null;

  constructor(context: SessionContext & SubscriberContext, scope: Scope, name: string, first: Join) {
    super(scope);
    this.#context = context;
    this.#turns = context.quotas.turns(first.account, "dealing");
    this.#pace = context.quotas.paceOf(first.account, "deliveries");
    scope.defer(() => {
      for (const seat of this.#seats.values()) this.#takeBack(seat, () => true);
    });
    // After a failure, the members' next announcement creates the group again.
    this.#open(name, first).catch(() => this.close());
  }

  get members(): readonly string[] {
    return [...this.#seats.keys()];
  }

  join(nodeId: string, { member, session, window, expiryMs, holding }: Join): void {
    const nowMs = this.scope.clock.nowMs();
    const known = this.#seats.get(member);
    const seat = known ?? {
      member,
      session,
      window,
      expiryMs,
      nodeId,
      heardMs: nowMs,
      assigned: new Map<number, Work>(),
    };
    this.#seats.set(member, Object.assign(seat, { heardMs: nowMs }));
    if (!known) this.#store([seat]);
    this.#takeBack(
      seat,
      ({ message, sentMs }) => nowMs - sentMs > TRANSIT_MS && !holding.includes(message.id),
    );
  }

  onDone(member: string, id: number): void {
    const assigned = this.#seats.get(member)?.assigned;
    const work = assigned?.get(id);
    if (work === undefined) return;
    assigned?.delete(id);
    work.release?.();
    this.#subscriber?.onAcknowledged(work.packetId);
    this.#dispatch();
  }

  /** Gives the member's unacknowledged messages to the others. The group closes with its last member. */
  leave(member: string, how: "unsubscribed" | "disconnected" | "vanished"): void {
    const seat = this.#seats.get(member);
    if (seat === undefined || this.scope.isClosed) return;
    this.#seats.delete(member);
    this.#left = [
      ...this.#left,
      { session: seat.session, expiryMs: how === "unsubscribed" ? 0 : seat.expiryMs },
    ].slice(-KEEPERS_MAX);
    this.#takeBack(seat, () => true);
    if (this.#seats.size > 0) this.#store([]);
    else {
      this.#lingerMs = how === "vanished" ? MOVING_MS : 0;
      this.close();
    }
  }

  /** Removes the members for which `isGone` returns true. */
  prune(isGone: (seat: Pick<Seat, "nodeId" | "heardMs">) => boolean): void {
    for (const seat of [...this.#seats.values()].filter(isGone)) this.leave(seat.member, "vanished");
  }

  /** Extends the lifetime of the group's session. */
  save(): void {
    this.#store([]);
    this.#subscriber?.save();
  }

  publish(message: Message, { packetId, qos }: Delivery): boolean {
    const work = { message, packetId, sentMs: 0 };
    const [next] = this.#seats.values();
    this.#pace.charge(DEALING_COST);
    if (qos > 0) {
      this.#queue.push(work);
      this.backlogBytes += sizeOf(message);
      this.#dispatch();
      // A QoS 0 message does not wait for room. Its member drops it if necessary.
    } else if (next) this.#send(next, work);
    return true;
  }

  spend(): Promise<void> {
    return nextTurn(this.scope.clock);
  }

  close(): void {
    void this.scope.close();
  }

  async #open(name: string, { filter: shared, account, topics, since }: Join): Promise<void> {
    const session = await Session.open(this.#context, {
      name,
      account,
      isClean: false,
      expiryMs: MOVING_MS,
      onProgress: () => undefined,
      onFailed: () => this.close(),
    });
    this.scope.defer(() => {
      this.#updateKeepers(session);
      session.end();
    });
    if (this.scope.isClosed) return;
    const allows = (topic: string): boolean => covers({ topics }, topic);
    const subscriber = new Subscriber(this.#context, { window: WINDOW, allows }, session, this);
    this.scope.defer(() => subscriber.close());
    const filter = sharedFilterOf(shared) ?? "";
    const error = subscriber.subscribe(
      { filter, qos: 1, isNoLocal: false, keepsRetain: false, id: 0 },
      since,
    );
    if (error !== null) throw error;
    this.#session = session;
    this.#subscriber = subscriber;
    this.#store([...this.#seats.values()]);
  }

  /** Saves the session if it is open, and then confirms the new members. */
  #store(joined: readonly Seat[]): void {
    if (this.#session === null) return;
    this.#updateKeepers(this.#session);
    const onStored = (): void => {
      for (const { nodeId, member } of joined) this.#context.boxes.send(nodeId, { kind: "joined", member });
    };
    this.#session.write({ hasState: true, ...(joined.length > 0 && { onStored }) });
  }

  /** Makes the group last as long as the session of any member does, even of one that is away (MQTT 5, 4.8.2). */
  #updateKeepers(session: Session): void {
    const nowMs = Math.floor(this.#context.clock.wallMs());
    const all = new Map(session.keepers.map(({ key, untilMs }) => [key, untilMs]));
    for (const each of [...this.#left, ...this.#seats.values()])
      all.set(crc32(each.session), nowMs + each.expiryMs);
    this.#left = [];
    session.keepers = Array.from(all, ([key, untilMs]) => ({ key, untilMs }))
      .filter(({ untilMs }) => untilMs > nowMs)
      .sort((one, other) => other.untilMs - one.untilMs)
      .slice(0, KEEPERS_MAX);
    session.expiryMs = Math.max(this.#lingerMs, (session.keepers[0]?.untilMs ?? 0) - nowMs);
  }

  #takeBack({ assigned }: Seat, isLost: (work: Work) => boolean): void {
    const lost = [...assigned.values()].filter(isLost);
    for (const { message, release } of lost) {
      assigned.delete(message.id);
      release?.();
      this.backlogBytes += sizeOf(message);
    }
    if (lost.length > 0)
      this.#queue = [...lost, ...this.#queue].sort((one, other) => one.message.id - other.message.id);
    this.#dispatch();
  }

  #dispatch(): void {
    while (this.#queue[0] && !this.scope.isClosed) {
      const work = this.#queue[0];
      const needsTurn = isLarge(work.message);
      const hasRoom = ({ assigned, window }: Seat): boolean =>
        assigned.size < window && !(needsTurn && assigned.values().some(({ message }) => isLarge(message)));
      const seat = this.#seats.values().find(hasRoom);
      // If other groups of the token have all turns, the next announcement of a member makes this one try again.
      if (seat === undefined || (needsTurn && this.#turns.isFull)) break;
      if (needsTurn)
        void this.#turns.run(() => new Promise<void>((release) => Object.assign(work, { release })));
      this.#queue.shift();
      this.backlogBytes -= sizeOf(work.message);
      seat.assigned.set(work.message.id, work);
      this.#send(seat, work);
    }
    this.changed();
  }

  #send(seat: Seat, work: Work): void {
    const { member, nodeId } = seat;
    work.sentMs = this.scope.clock.nowMs();
    this.#seats.delete(member);
    this.#seats.set(member, seat);
    this.#context.boxes.send(nodeId, { ...work.message, kind: "work", member });
  }
}
