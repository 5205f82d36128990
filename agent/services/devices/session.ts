import type { StreamService } from "../../core/datastore/stream-service.ts";
import {
  type Account,
  type Exceeded,
  type NewMessage,
  type ReaderUpdate,
  type StepResult,
  sizeOf,
  type Will,
} from "../../core/store/data/stream.ts";
import { type Clock, pause } from "../../platform/clock.ts";
import { bool, list, struct, text, uint } from "../../platform/encoding/codec.ts";
import { errorTraits } from "../../platform/errors.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";
import type { Boxes } from "./boxes.ts";
import { MqttError, takenOver } from "./protocol.ts";
import type { Quotas } from "./quotas.ts";
import type { WriteQueue, Writer } from "./write-queue.ts";

/** A connected session is saved this often. A save extends its life only by its expiry plus `GRACE_MS`, so it expires if its box dies. */
export const REFRESH_MS = 20 * 60_000;
const GRACE_MS = 3 * REFRESH_MS;
/** The stream position of a session that needs no messages. It lies beyond every message, so it never prevents trimming. */
const NOWHERE = Number.MAX_SAFE_INTEGER;
/** The connection stops reading while this many changes or bytes are queued. `QUEUED_MAX` is also sent as MQTT 5's Receive Maximum. */
export const QUEUED_MAX = 64;
const QUEUED_BYTES_MAX = 64 * 1024;
/** The pauses while a session's previous connection releases its will. After the last one, its box counts as dead, and the will is dropped. */
const HELD_PAUSES_MS = [5, 20, 50, 100, 300, 500, 1_000, 1_000];
export const READ_OPTIONS = { level: "linearizable", timeoutMs: 10_000 } as const;

export interface Subscription {
  readonly filter: string;
  readonly qos: number;
  /** The subscription covers the messages after this id. */
  readonly since: number;
  readonly isNoLocal: boolean;
  /** MQTT 5's Retain As Published. */
  readonly keepsRetain: boolean;
  /** MQTT 5's Subscription Identifier, or 0 for none. */
  readonly id: number;
}

interface State {
  readonly subscriptions: readonly Subscription[];
  readonly received: readonly number[];
  readonly sent: number;
  readonly keepers: readonly Keeper[];
}

/** A member's session that keeps a shared subscription alive. `key` is a hash of its name, and `untilMs` the Unix time of its expiry. */
interface Keeper {
  readonly key: number;
  readonly untilMs: number;
}

const STATE = struct<State>({
  subscriptions: list(
    struct<Subscription>({
      filter: text,
      qos: uint,
      since: uint,
      isNoLocal: bool,
      keepsRetain: bool,
      id: uint,
    }),
  ),
  received: list(uint),
  sent: uint,
  keepers: list(struct<Keeper>({ key: uint, untilMs: uint })),
});
const NEW_STATE: State = { subscriptions: [], received: [], sent: 0, keepers: [] };

export interface SessionContext {
  readonly writes: WriteQueue;
  readonly stream: StreamService;
  readonly boxes: Boxes;
  readonly quotas: Quotas;
  readonly clock: Clock;
}

interface SessionOptions {
  /** The session's name, under which the stream stores it as a `StreamReader`. */
  readonly name: string;
  readonly account: Account;
  readonly isClean: boolean;
  readonly expiryMs: number;
  readonly will?: Will | undefined;
  /** Called when `isFull` or `isStoring` may have changed. `stateBytes` is the size of the session state that is being written. */
  readonly onProgress: (stateBytes: number) => void;
  /** Called if storing a change fails while the client waits for it, or if a newer connection has taken over the session. */
  readonly onFailed: (error: MqttError) => void;
}

export interface Change {
  readonly message?: NewMessage | undefined;
  /** True if the change has modified `subscriptions` or `received`. */
  readonly hasState?: boolean;
  /** Called after the commit, in the order of the changes. A change without this callback may be lost. */
  readonly onStored?: (() => void) | undefined;
  /**
   * Called if a limit refuses the message, and returns the change that takes its place. Without this, the session fails instead. For a
   * change without `onStored`, it is also called if the write has failed.
   */
  readonly otherwise?: (() => Change) | undefined;
}

/**
 * An MQTT session, stored as a `StreamReader`. Each write stores all queued messages together with the resulting session state, so a QoS 2
 * message and its packet id commit atomically. A session that ends with its connection stores no state, only which connection owns it.
 */
export class Session implements Writer {
  readonly name: string;
  readonly account: Account;
  readonly owner: number;
  /** True if the session was resumed from an earlier connection (MQTT's Session Present). */
  readonly isPresent: boolean;
  readonly subscriptions: Map<string, Subscription>;
  /** The packet ids of the stored QoS 2 messages that the client has not yet released with a PUBREL. */
  readonly received: Set<number>;
  /** The id of the newest message that was sent to the client. */
  sent: number;
  /** The id up to which the client has confirmed all messages. It means nothing while there is no subscription. */
  position: number;
  expiryMs: number;
  /** Empty unless this is the session of a shared subscription. */
  keepers: readonly Keeper[];
  readonly #context: SessionContext;
  readonly #options: SessionOptions;
  #queue: Change[] = [];
  #queuedBytes = 0;
  #isStateChanged: boolean;
  #isSaveDue: boolean;
  #isWritingMessages = false;
  #hasFailed = false;
  /** How long the session is kept after its connection has ended. Null while it is connected. */
  #lifeMs: number | null = null;

  /** Opens or resumes the session, and takes it over from any other connection. Rejects with an `MqttError`. */
  static async open(context: SessionContext, options: SessionOptions): Promise<Session> {
    const { writes, stream, quotas } = context;
    const { name, account, will } = options;
    let isOpen = false;
    try {
      const { outcome, owner, exceeded } = await takeOver(context, options);
      isOpen = true;
      if (exceeded !== null) quotas.report(account, exceeded);
      const reader = outcome === "done" ? null : await stream.reader(name, READ_OPTIONS);
      // If a box dies, sessions that should have ended with their connections remain in the store. Their state is empty, so they are not
      // resumed [MQTT-3.1.2-6].
      const state = reader && STATE.tryDecode(reader.state);
      return new Session(context, options, owner, state, reader?.position ?? NOWHERE);
    } catch (error) {
      // If the will was stored, it has replaced that of the client's previous connection, and nobody else would release it.
      const mayBeOpen = isOpen || !isTrivetError(error) || errorTraits(error.code).outcome === "unknown";
      if (will && mayBeOpen) releaseWill(writes, name, will, 0);
      throw unavailable(error);
    }
  }

  private constructor(
    context: SessionContext,
    options: SessionOptions,
    owner: number,
    stored: State | null,
    position: number,
  ) {
    const { subscriptions, received, sent, keepers } = stored ?? NEW_STATE;
    this.#context = context;
    this.#options = options;
    this.name = options.name;
    this.account = options.account;
    this.expiryMs = options.expiryMs;
    this.owner = owner;
    this.isPresent = stored !== null;
    this.subscriptions = new Map(subscriptions.map((each) => [each.filter, each]));
    this.received = new Set(received);
    this.sent = sent;
    this.keepers = keepers;
    this.position = position;
    this.#isStateChanged = stored === null;
    // If a resumed session now ends with its connection, erase the stored state, so that no later connection can resume it.
    this.#isSaveDue = stored !== null && this.expiryMs === 0;
    if (this.#isSaveDue) context.writes.add(this);
  }

  get isFull(): boolean {
    return this.#queue.length >= QUEUED_MAX || this.#queuedBytes >= QUEUED_BYTES_MAX;
  }

  /** True while any of the client's messages are on their way to the store. */
  get isStoring(): boolean {
    return this.#isWritingMessages || this.#queuedBytes > 0;
  }

  write(change: Change): void {
    this.#queue.push(change);
    this.#queuedBytes += change.message ? sizeOf(change.message) : 0;
    this.#isStateChanged ||= change.hasState === true;
    this.#context.writes.add(this);
  }

  /** Schedules a write within a second, which saves the position and postpones the session's expiry. */
  save(): void {
    this.#isSaveDue = true;
    this.#context.writes.addLater(this);
  }

  /** Saves the session after its connection has ended. */
  end(): void {
    this.#lifeMs = this.expiryMs;
    this.#isSaveDue = true;
    this.write({ hasState: true });
  }

  /** Call this after `end`. Publishes the will after `afterMs`, behind the session's last messages, or drops it for null. */
  releaseWill(afterMs: number | null): void {
    const { will } = this.#options;
    if (will) releaseWill(this.#context.writes, this.name, will, afterMs);
  }

  take(): ReturnType<Writer["take"]> {
    const changes = this.#queue;
    const isStateChanged = this.#isStateChanged;
    const messages = changes.flatMap(({ message }) => message ?? []);
    const savesReader = this.#isSaveDue || (this.expiryMs > 0 && changes.length > 0);
    const reader = savesReader ? this.#readerUpdate() : null;
    this.#queue = [];
    this.#queuedBytes = 0;
    this.#isStateChanged = false;
    this.#isSaveDue = false;
    this.#isWritingMessages = messages.length > 0;
    this.#options.onProgress(reader?.state?.length ?? 0);
    if (reader === null && messages.length === 0) {
      for (const { onStored } of changes) onStored?.();
      return null;
    }
    const settle = (result: StepResult | Error): void => {
      const outcome = result instanceof Error ? null : result.outcome;
      this.#isWritingMessages = false;
      this.#isStateChanged ||= isStateChanged && outcome !== "done";
      this.#isSaveDue ||= savesReader && outcome === "refused";
      // Keep trying, because only a save tells a connection that it has lost its session.
      if (savesReader && outcome === null && this.#lifeMs === null) this.save();
      if (result instanceof Error) this.#onError(changes, result);
      else this.#onResult(changes, result);
      this.#options.onProgress(0);
    };
    return { step: { kind: "commit", reader, messages, account: this.account }, settle };
  }

  #onResult(changes: readonly Change[], { outcome, exceeded }: StepResult): void {
    if (exceeded !== null && outcome === "refused") this.#onRefused(changes, exceeded);
    else if (outcome === "fenced") this.#fail(takenOver());
    else {
      if (exceeded !== null) this.#context.quotas.report(this.account, exceeded);
      for (const { onStored } of changes) onStored?.();
    }
  }

  #onError(changes: readonly Change[], error: Error): void {
    for (const { onStored, otherwise } of changes) if (!onStored) otherwise?.();
    if (changes.some(({ onStored }) => onStored)) this.#fail(unavailable(error));
  }

  /** Nothing of the step was stored. So the changes are queued again, without the messages that need the exhausted quota. */
  #onRefused(changes: readonly Change[], exceeded: Exceeded): void {
    const error = this.#context.quotas.report(this.account, exceeded);
    const isAtFault = ({ message }: Change): boolean =>
      message?.isRetained === true && message.payload.length > 0;
    const later = this.#queue;
    this.#queue = [];
    this.#queuedBytes = 0;
    if (exceeded.quota === "states" || changes.some((change) => isAtFault(change) && !change.otherwise)) {
      this.#fail(error);
      this.#context.writes.add(this);
    } else
      for (const change of [
        ...changes.map((each) => (isAtFault(each) && each.otherwise?.()) || each),
        ...later,
      ])
        this.write(change);
  }

  #readerUpdate(): ReaderUpdate {
    const { name, owner, subscriptions, received, sent, keepers, position, expiryMs } = this;
    const update = {
      name,
      owner,
      lifeMs: this.#lifeMs ?? expiryMs + GRACE_MS,
      isAbsent: this.#lifeMs !== null,
    };
    if (expiryMs === 0) return { ...update, position: NOWHERE, state: new Uint8Array() };
    if (this.#hasFailed) return { ...update, position };
    const state = this.#isStateChanged
      ? STATE.encode({ subscriptions: [...subscriptions.values()], received: [...received], sent, keepers })
      : undefined;
    return { ...update, position: subscriptions.size > 0 ? position : NOWHERE, state };
  }

  /**
   * After a failed write, neither the queued messages nor the state may be stored. The messages would overtake the failed ones, and the
   * state holds the packet ids of messages that may have been lost. The client will resend the messages.
   */
  #fail(error: MqttError): void {
    this.#queue = [];
    this.#queuedBytes = 0;
    this.#hasFailed = true;
    this.#options.onFailed(error);
  }
}

/**
 * Makes the caller the session's owner, and closes any older connection to it, on this box or another [MQTT-3.1.4-2]. If that connection
 * has a will, it closes first. So its last messages and its will precede everything that the new connection publishes.
 */
async function takeOver(
  { writes, boxes, clock }: SessionContext,
  { name, account, isClean: isFresh, expiryMs, will }: SessionOptions,
): Promise<StepResult> {
  const state = expiryMs > 0 ? STATE.encode(NEW_STATE) : undefined;
  const step = { name, account, isFresh, position: NOWHERE, lifeMs: expiryMs + GRACE_MS, state, will };
  for (let attempt = 0; ; attempt++) {
    const pauseMs = HELD_PAUSES_MS[attempt];
    const result = await writes.write({ kind: "open", ...step, brokers: pauseMs ? boxes.ids : [] });
    if (result instanceof Error) throw result;
    const isHeld = result.outcome === "held";
    boxes.broadcast({ kind: "taken", name, owner: result.owner + Number(isHeld) });
    if (!isHeld) return result;
    await pause(clock, pauseMs ?? 0);
  }
}

function releaseWill(
  writes: WriteQueue,
  name: string,
  { broker, connection }: Will,
  afterMs: number | null,
): void {
  writes.insist({ kind: "release", name, broker, connection, afterMs });
}

function unavailable(error: unknown): MqttError {
  return new MqttError("unavailable", messageOf(error));
}
