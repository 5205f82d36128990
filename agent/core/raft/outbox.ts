import { invariant } from "../../platform/invariant.ts";
import type { Message } from "./messages.ts";
import type { Entry, HardState, LogPosition } from "./types.ts";

/** One batch for the durable log. Its entries overwrite the log from the index of the first entry onwards. */
export interface LogWrite {
  /** Increases by one per batch. Pass it to `Raft.persisted` once the batch is durable. */
  readonly sequence: number;
  /**
   * The position of a snapshot that has replaced the state machine. Before appending `entries`, the log must drop its entries up to this
   * position, or all of them if none has this index and term. Earlier writes that have not reached the disk can be skipped, because this
   * write repeats every entry after the snapshot that is not durable yet.
   */
  readonly restored: LogPosition | null;
  readonly hardState: HardState;
  readonly entries: readonly Entry[];
}

/**
 * Holds each message until the log writes it depends on are durable, so that a crash cannot invalidate a message that was sent.
 *
 * While a disk is stalled, peers keep retrying, and the responses would pile up. So if two messages wait for the same write and one makes
 * the other redundant, the redundant one is dropped. This bounds the queue by the number of members, message kinds and pending writes.
 *
 * Writes are numbered. `#issued` is the last write issued and `#durable` the last write finished. A change made now goes into
 * write `#issued + 1`.
 */
export class Outbox {
  #issued = 0;
  #durable = 0;
  /** The number of the last write whose term and vote are durable. It exceeds `#durable` while entries wait for free disk space. */
  #hardStateDurable = 0;
  /** The number of the write that contains the current term and vote. */
  #hardStateWrite = 0;
  #ready: Message[] = [];
  /** Messages that wait for a write to become durable, in the order of those writes. */
  readonly #heldForEntries: Held[] = [];
  readonly #heldForHardState: Held[] = [];

  /** Sends without waiting. Use only for messages that a crash cannot invalidate. */
  send(message: Message): void {
    this.#ready.push(message);
  }

  /** Sends once the current term and vote are durable. */
  sendAfterHardState(message: Message): void {
    this.#hold(this.#heldForHardState, this.#hardStateWrite, this.#hardStateDurable, message);
  }

  /** Sends once all changes made so far to the log and the hard state are durable. */
  sendAfterEverything(message: Message, isDirty: boolean): void {
    this.#hold(this.#heldForEntries, isDirty ? this.#issued + 1 : this.#issued, this.#durable, message);
  }

  /** Call when the term or the vote changes. The next write will store them. */
  hardStateChanged(): void {
    this.#hardStateWrite = this.#issued + 1;
  }

  get isHardStateDirty(): boolean {
    return this.#hardStateWrite > this.#issued;
  }

  /** Assigns the next sequence number to a write. */
  issueWrite(write: Omit<LogWrite, "sequence">): LogWrite {
    this.#issued++;
    return { sequence: this.#issued, ...write };
  }

  /** Marks the writes up to `sequence` as durable and releases the messages that waited for them. */
  writesDurable(sequence: number): void {
    invariant(
      sequence > this.#durable && sequence <= this.#issued,
      `write ${sequence} came back out of turn`,
    );
    this.#durable = sequence;
    this.hardStateDurable(sequence);
    this.#release(this.#heldForEntries, sequence);
  }

  /**
   * Marks the term and vote of the writes up to `sequence` as durable, and releases the messages from `sendAfterHardState`. The entries of
   * those writes need not be durable, because a vote promises nothing about unacknowledged entries (Raft 5.2).
   */
  hardStateDurable(sequence: number): void {
    invariant(
      sequence <= this.#issued,
      `the hard state of write ${sequence} came back before it was handed out`,
    );
    this.#hardStateDurable = Math.max(this.#hardStateDurable, sequence);
    this.#release(this.#heldForHardState, this.#hardStateDurable);
  }

  /** The sequence number of the last write whose term and vote are durable. */
  get hardStateDurableUpTo(): number {
    return this.#hardStateDurable;
  }

  /** Removes and returns the messages that are ready to send, in order. */
  take(): Message[] {
    const messages = this.#ready;
    this.#ready = [];
    return messages;
  }

  #hold(queue: Held[], after: number, durable: number, message: Message): void {
    if (after <= durable) {
      this.#ready.push(message);
      return;
    }
    for (let at = queue.length - 1; queue[at]?.after === after; at--) {
      const held = queue[at]?.message;
      if (held === undefined || (!covers(message, held) && !covers(held, message))) continue;
      if (covers(message, held)) queue[at] = { after, message };
      return;
    }
    queue.push({ after, message });
  }

  #release(queue: Held[], durable: number): void {
    const kept = queue.findIndex((held) => held.after > durable);
    for (const held of queue.splice(0, kept === -1 ? queue.length : kept)) this.#ready.push(held.message);
  }
}

interface Held {
  readonly after: number;
  readonly message: Message;
}

/** Whether `message` makes `other` redundant. For most kinds, one message per peer and term is enough. */
function covers(message: Message, other: Message): boolean {
  if (message.kind !== other.kind || message.to !== other.to) return false;
  if (message.term !== other.term) return message.term > other.term;
  if (message.kind === "append-response" && other.kind === "append-response") {
    return (message.hint === null) === (other.hint === null) && message.index >= other.index;
  }
  if (message.kind === "heartbeat-response" && other.kind === "heartbeat-response") {
    if (message.readContext !== other.readContext) return message.readContext > other.readContext;
    return message.sentMs >= other.sentMs;
  }
  return true;
}
