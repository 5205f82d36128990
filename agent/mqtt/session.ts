import { bool, list, struct, text, uint } from "../platform/codec.ts";
import { messageOf } from "../platform/trivet-error.ts";
import type { StepResult, StreamService } from "../replica/stream-service.ts";
import type { NewMessage, ReaderUpdate, StreamStep } from "../store/data/stream.ts";
import { type Batcher, sizeOf, type Writer } from "./batcher.ts";
import { MqttError, takenOver } from "./protocol.ts";

/** A connected session is saved this often, and outlives its last save by `GRACE_MS`. So it also expires if its box dies. */
export const REFRESH_MS = 20 * 60_000;
const GRACE_MS = 3 * REFRESH_MS;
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
  /** Called when the queue has been emptied, with the size of the state that is written with it. */
  readonly onDrained: (stateBytes: number) => void;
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
  /** The id up to which the client has confirmed all messages. It means nothing while there is no subscription. */
  position: number;
  expiryMs: number;
  readonly #options: SessionOptions;
  #queue: Change[] = [];
  #queuedBytes = 0;
  #isStateChanged: boolean;
  #isSaveDue: boolean;
  #hasFailed = false;
  /** Set when the connection ends. */
  #lifeMs: number | null = null;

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
    this.position = position;
    this.#isStateChanged = stored === null;
    // The session now ends with its connection, so no other connection may find its state.
    this.#isSaveDue = stored !== null && this.expiryMs === 0;
    if (this.#isSaveDue) options.batcher.add(this);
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
  end(lifeMs: number, will?: NewMessage): void {
    this.#lifeMs = lifeMs;
    this.#isSaveDue = true;
    this.write({ message: will, hasState: true });
  }

  /** Returns the step that publishes a delayed will, unless a newer connection has taken the session by then. */
  willStep(lifeMs: number, will: NewMessage): StreamStep {
    return {
      kind: "commit",
      reader: { ...this.#readerUpdate(), lifeMs, state: undefined },
      messages: [will],
    };
  }

  take(): ReturnType<Writer["take"]> {
    const [changes, isStateChanged] = [this.#queue, this.#isStateChanged];
    const messages = changes.flatMap(({ message }) => message ?? []);
    const savesReader = this.#isSaveDue || (this.expiryMs > 0 && changes.length > 0);
    const reader = savesReader ? this.#readerUpdate() : null;
    this.#queue = [];
    this.#queuedBytes = 0;
    this.#isStateChanged = false;
    this.#isSaveDue = false;
    this.#options.onDrained(reader?.state?.length ?? 0);
    const onDone = (): void => {
      for (const { onStored } of changes) onStored?.();
    };
    if (reader === null && messages.length === 0) {
      onDone();
      return null;
    }
    const settle = (result: StepResult | Error): void => {
      const outcome = result instanceof Error ? null : result.outcome;
      this.#isStateChanged ||= isStateChanged && outcome !== "done";
      if (outcome === "done") onDone();
      else if (outcome === "fenced") this.#fail(takenOver());
      else if (outcome === "full")
        this.#fail(
          new MqttError("quotaExceeded", "The site has too many retained messages or subscriptions."),
        );
      else if (changes.some(({ onStored }) => onStored)) this.#fail(unavailable(result));
    };
    return { step: { kind: "commit", reader, messages }, settle };
  }

  #readerUpdate(): ReaderUpdate {
    const { name, owner, subscriptions, received, sent, position, expiryMs } = this;
    const update = { name, owner, lifeMs: this.#lifeMs ?? expiryMs + GRACE_MS };
    if (expiryMs === 0) return { ...update, position: NOWHERE, state: new Uint8Array() };
    if (this.#hasFailed) return { ...update, position };
    const state = this.#isStateChanged
      ? STATE.encode({ subscriptions: [...subscriptions.values()], received: [...received], sent })
      : undefined;
    return { ...update, position: subscriptions.size > 0 ? position : NOWHERE, state };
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
