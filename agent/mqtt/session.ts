import { bool, list, struct, text, uint } from "../platform/codec.ts";
import { messageOf } from "../platform/trivet-error.ts";
import type { StepResult, StreamService } from "../replica/stream-service.ts";
import type { NewMessage, StreamStep } from "../store/data/stream.ts";
import { type Batcher, sizeOf, type Writer } from "./batcher.ts";
import { demand, MqttError } from "./protocol.ts";

/** A connected session is saved this often, and outlives its last save by `GRACE_MS`. So it also expires if its box dies. */
export const REFRESH_MS = 20 * 60_000;
const GRACE_MS = 2 * REFRESH_MS;
/** The position of a session that holds nothing back in the stream. */
const NOWHERE = Number.MAX_SAFE_INTEGER;
/** The connection stops reading while this many changes, or bytes, wait for their batch. It is also MQTT 5's Receive Maximum. */
export const QUEUED_MAX = 64;
const QUEUED_BYTES_MAX = 64 * 1024;
export const READ_OPTIONS = { level: "linearizable", timeoutMs: 10_000 } as const;

export interface Subscription {
  readonly filter: string;
  readonly qos: number;
  /** The subscription covers the messages after this id. */
  readonly since: number;
  /** MQTT 5's No Local, Retain As Published and Subscription Identifier (0 for none). */
  readonly isNoLocal: boolean;
  readonly keepsRetain: boolean;
  readonly id: number;
}

interface State {
  readonly subscriptions: readonly Subscription[];
  readonly received: readonly number[];
  readonly sent: number;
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
});
const NEW_STATE: State = { subscriptions: [], received: [], sent: 0 };

interface SessionOptions {
  readonly batcher: Batcher;
  readonly stream: Pick<StreamService, "reader">;
  /** The reader's name in the stream. */
  readonly name: string;
  readonly isClean: boolean;
  readonly expiryMs: number;
  /** Called when the queue has been emptied. */
  readonly onTaken: () => void;
  /** Called if a change that the client waits for cannot be stored, or if a newer connection has taken the session. */
  readonly onFailed: (error: MqttError) => void;
}

interface Change {
  readonly message?: NewMessage | undefined;
  /** True if the change has modified `subscriptions` or `received`. */
  readonly hasState?: boolean;
  /** Called after the commit, in the order of the changes. A change without it may be lost. */
  readonly onStored?: (() => void) | undefined;
}

/**
 * An MQTT session, which is a reader of the stream. Each step stores all queued messages together with the state that they have led to, so
 * a QoS 2 message and its packet id commit together. A session that ends with its connection stores only its owner.
 */
export class Session implements Writer {
  readonly name: string;
  readonly owner: number;
  /** True if an earlier connection has left this session. */
  readonly isPresent: boolean;
  readonly subscriptions: Map<string, Subscription>;
  /** The packet ids of the QoS 2 messages that are stored, and that the client has not released. */
  readonly received: Set<number>;
  /** The id of the newest message that was sent to the client. */
  sent: number;
  /** Returns the id up to which the client has confirmed all messages. At first, that is the stored position. */
  position: () => number;
  expiryMs: number;
  readonly #options: SessionOptions;
  #queue: Change[] = [];
  #queuedBytes = 0;
  #isStateChanged: boolean;
  #isSaveDue = false;
  #hasFailed = false;
  #graceMs = GRACE_MS;

  /** Takes the session from any other connection. Rejects with an `MqttError`. */
  static async open(options: SessionOptions): Promise<Session> {
    const { batcher, stream, name, isClean: isFresh, expiryMs } = options;
    const state = expiryMs > 0 ? STATE.encode(NEW_STATE) : undefined;
    const step = {
      kind: "open",
      name,
      isFresh,
      position: NOWHERE,
      lifeMs: expiryMs + GRACE_MS,
      state,
    } as const;
    const result = await new Promise<StepResult | Error>((settle) =>
      batcher.add({ take: () => ({ step, settle }) }),
    );
    if (result instanceof Error) throw unavailable(result);
    demand(result.outcome !== "full", "quotaExceeded", "The site has too many sessions.");
    if (result.outcome === "done") return new Session(options, result.owner, null, NOWHERE);
    const reader = await stream
      .reader(name, READ_OPTIONS)
      .catch((error: unknown) => Promise.reject(unavailable(error)));
    // The state is empty if the session should have ended with its connection, but its box died [MQTT-3.1.2-6].
    return new Session(
      options,
      result.owner,
      reader && STATE.tryDecode(reader.state),
      reader?.position ?? NOWHERE,
    );
  }

  private constructor(options: SessionOptions, owner: number, stored: State | null, position: number) {
    const { subscriptions, received, sent } = stored ?? NEW_STATE;
    this.#options = options;
    this.name = options.name;
    this.expiryMs = options.expiryMs;
    this.owner = owner;
    this.isPresent = stored !== null;
    this.subscriptions = new Map(subscriptions.map((each) => [each.filter, each]));
    this.received = new Set(received);
    this.sent = sent;
    this.position = () => position;
    this.#isStateChanged = stored === null;
  }

  get isFull(): boolean {
    return this.#queue.length >= QUEUED_MAX || this.#queuedBytes >= QUEUED_BYTES_MAX;
  }

  write(change: Change): void {
    this.#queue.push(change);
    this.#queuedBytes += change.message ? sizeOf(change.message) : 0;
    this.#isStateChanged ||= change.hasState === true;
    this.#options.batcher.add(this);
  }

  /** Saves the position, and renews the session's life, within a second. */
  save(): void {
    this.#isSaveDue = true;
    this.#options.batcher.addLater(this);
  }

  /** Saves the session after its connection has ended, and publishes the will unless a newer connection has taken the session. */
  end({ will, lifeMs }: { readonly will?: NewMessage | undefined; readonly lifeMs: number }): void {
    this.#graceMs = lifeMs - this.expiryMs;
    this.#isSaveDue = true;
    this.write({ message: will, hasState: true });
  }

  take(): ReturnType<Writer["take"]> {
    const [changes, isStateChanged, isDurable] = [this.#queue, this.#isStateChanged, this.expiryMs > 0];
    const messages = changes.flatMap(({ message }) => message ?? []);
    const savesReader = this.#isSaveDue || (isDurable && changes.length > 0);
    const reader = savesReader ? this.#readerUpdate(isDurable) : null;
    const step: StreamStep | null =
      reader || messages.length > 0 ? { kind: "commit", reader, messages } : null;
    this.#queue = [];
    this.#queuedBytes = 0;
    this.#isStateChanged = false;
    this.#isSaveDue = false;
    this.#options.onTaken();
    const settle = (result: StepResult | Error): void => {
      const outcome = result instanceof Error ? null : result.outcome;
      if (outcome === "done") {
        for (const { onStored } of changes) onStored?.();
        return;
      }
      this.#isStateChanged ||= isStateChanged;
      if (outcome === "fenced")
        this.#fail(new MqttError("takenOver", "A newer connection has taken the session."));
      else if (outcome === "full")
        this.#fail(new MqttError("quotaExceeded", "The site has too many retained messages."));
      else if (changes.some(({ onStored }) => onStored)) this.#fail(unavailable(result));
    };
    return { step, settle };
  }

  #readerUpdate(isDurable: boolean) {
    const { name, owner, subscriptions, received, sent } = this;
    const isKept = isDurable && this.#isStateChanged && !this.#hasFailed;
    const state = isKept
      ? STATE.encode({ subscriptions: [...subscriptions.values()], received: [...received], sent })
      : undefined;
    // After a failure, the store may still have a subscription that the client has since removed.
    const position = isDurable && (subscriptions.size > 0 || this.#hasFailed) ? this.position() : NOWHERE;
    return { name, owner, position, lifeMs: this.expiryMs + this.#graceMs, state };
  }

  /**
   * After a failure, the queued messages would overtake the failed ones, and the state has the packet ids of messages that may not be
   * stored. So neither is written. The client sends the messages again.
   */
  #fail(error: MqttError): void {
    this.#queue = [];
    this.#hasFailed = true;
    this.#options.onFailed(error);
  }
}

export function unavailable(error: unknown): MqttError {
  return new MqttError("unavailable", messageOf(error));
}
