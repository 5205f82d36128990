import type { StepResult, StreamService } from "../../core/replica/stream-service.ts";
import type { NewMessage, ReaderUpdate, StreamStep } from "../../core/store/data/stream.ts";
import { bool, list, struct, text, uint } from "../../platform/codec.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import { type Batcher, sizeOf, type Writer } from "./batcher.ts";
import { MqttError, takenOver } from "./protocol.ts";

/** A connected session is saved this often. A save extends its life only by its expiry plus `GRACE_MS`, so it expires if its box dies. */
export const REFRESH_MS = 20 * 60_000;
const GRACE_MS = 3 * REFRESH_MS;
/** The stream position of a session that needs no messages. It lies beyond every message, so it never prevents trimming. */
const NOWHERE = Number.MAX_SAFE_INTEGER;
/** The connection stops reading while this many changes or bytes are queued. `QUEUED_MAX` is also sent as MQTT 5's Receive Maximum. */
export const QUEUED_MAX = 64;
const QUEUED_BYTES_MAX = 64 * 1024;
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
  /** The session's name, under which the stream stores it as a `StreamReader`. */
  readonly name: string;
  readonly isClean: boolean;
  readonly expiryMs: number;
  /** Called when the batcher takes the queued changes. `stateBytes` is the size of the session state that is written with them. */
  readonly onDrained: (stateBytes: number) => void;
  /** Called if storing a change fails while the client waits for it, or if a newer connection has taken over the session. */
  readonly onFailed: (error: MqttError) => void;
}

interface Change {
  readonly message?: NewMessage | undefined;
  /** True if the change has modified `subscriptions` or `received`. */
  readonly hasState?: boolean;
  /** Called after the commit, in the order of the changes. A change without this callback may be lost silently. */
  readonly onStored?: (() => void) | undefined;
}

/**
 * An MQTT session, stored as a `StreamReader`. Each write stores all queued messages together with the resulting session state, so a QoS 2
 * message and its packet id commit atomically. A session that ends with its connection stores no state, only which connection owns it.
 */
export class Session implements Writer {
  readonly name: string;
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
  readonly #options: SessionOptions;
  #queue: Change[] = [];
  #queuedBytes = 0;
  #isStateChanged: boolean;
  #isSaveDue: boolean;
  #hasFailed = false;
  /** How long the session is kept after its connection has ended. Null while it is connected. */
  #lifeMs: number | null = null;

  /** Opens or resumes the session, and takes it over from any other connection. Rejects with an `MqttError`. */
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
    // If a box dies, sessions that should have ended with their connections remain in the store. Their state is empty, so they are not
    // resumed [MQTT-3.1.2-6].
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
    // If a resumed session now ends with its connection, erase the stored state, so that no later connection can resume it.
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

  /** Schedules a write within a second, which saves the position and postpones the session's expiry. */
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

  /** Returns the stream step that publishes a delayed will. The step has no effect if a newer connection has taken over the session. */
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
   * After a failed write, neither the queued messages nor the state may be stored. The messages would overtake the failed ones, and the
   * state holds the packet ids of messages that may have been lost. The client will resend the messages.
   */
  #fail(error: MqttError): void {
    this.#queue = [];
    this.#hasFailed = true;
    this.#options.onFailed(error);
  }
}

function unavailable(error: unknown): MqttError {
  return new MqttError("unavailable", messageOf(error));
}
