import type { StreamService } from "../../core/datastore/stream-service.ts";
import { BATCH_WEIGHT_MAX, weightOf } from "../../core/replica/batch-weight.ts";
import type { StepResult, StreamStep } from "../../core/store/data/stream.ts";
import type { Scope, Task, Timeout } from "../../platform/async/scope.ts";
import { nextTurn } from "../../platform/clock.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";

/** The devices may fill the batch in flight and the next one. Other writes to the stream wait for no more than that. */
const PENDING_WEIGHT_MAX = 2 * BATCH_WEIGHT_MAX;
const WRITE_MS = 10_000;
const SAVE_MS = 1_000;
const IDLE_MS = 3_600_000;

interface Write {
  readonly step: StreamStep;
  readonly settle: (result: StepResult | Error) => void;
}

export interface Writer {
  /** The name of the session that the writer changes. */
  readonly name: string;
  /** Returns the writer's pending changes as one write, or null if there are none. Called only after its previous write has settled. */
  take(): Write | null;
}

/**
 * Gives the MQTT clients on this box their turns to write to the stream. The writers are served round-robin, so one device cannot starve
 * the others. The writers of one session are served in order, so that its will follows its last messages, for example.
 */
export class WriteQueue {
  readonly #scope: Scope;
  readonly #stream: Pick<StreamService, "step">;
  readonly #ready = new Set<Writer>();
  readonly #later = new Set<Writer>();
  /** The writes in flight. The stream applies them in this order. */
  readonly #pending = new Map<Writer, Promise<void>>();
  #pendingWeight = 0;
  readonly #task: Task;
  readonly #saving: Timeout;

  constructor(scope: Scope, stream: Pick<StreamService, "step">) {
    this.#scope = scope;
    this.#stream = stream;
    this.#task = scope.every(IDLE_MS, () => this.#serve());
    this.#saving = scope.timeout();
  }

  add(writer: Writer): void {
    this.#ready.add(writer);
    this.#task.wake();
  }

  /** Queues one step, and resolves with its result or its error. */
  write(step: StreamStep): Promise<StepResult | Error> {
    return new Promise((settle) => this.add({ name: nameOf(step), take: () => ({ step, settle }) }));
  }

  /** Queues one step, and repeats it every second until it has been applied. */
  insist(step: StreamStep): void {
    const settle = (result: StepResult | Error): void =>
      void (result instanceof Error && this.addLater(writer));
    const writer: Writer = { name: nameOf(step), take: () => ({ step, settle }) };
    this.add(writer);
  }

  /** Queues a write that is not urgent. The writer is added within a second, together with all other deferred writers. */
  addLater(writer: Writer): void {
    this.#later.add(writer);
    this.#saving.setIfSooner(SAVE_MS, () => {
      for (const each of this.#later) this.add(each);
      this.#later.clear();
    });
  }

  /** Resolves once all queued writes have settled. Does not wait for writers that `addLater` has deferred. */
  async drain(): Promise<void> {
    while (this.#ready.size + this.#pending.size > 0 && !this.#scope.isClosed)
      await Promise.all([...this.#pending.values(), nextTurn(this.#scope.clock)]);
  }

  #serve(): void {
    for (const writer of this.#idleWriters()) {
      if (this.#pendingWeight >= PENDING_WEIGHT_MAX) return;
      this.#ready.delete(writer);
      const write = writer.take();
      if (write !== null) this.#pending.set(writer, this.#write(writer, write));
    }
  }

  /** Yields the writers that are waiting neither for their own previous write, nor for an earlier writer of their session. */
  *#idleWriters(): Generator<Writer> {
    const blocked = new Set<string>();
    for (const writer of [...this.#ready]) {
      if (this.#pending.has(writer)) blocked.add(writer.name);
      if (!blocked.has(writer.name)) yield writer;
    }
  }

  async #write(writer: Writer, { step, settle }: Write): Promise<void> {
    const weight = weightOf({ kind: "stream", request: { kind: "step", step } });
    this.#pendingWeight += weight;
    const result = await this.#stream.step(step, { timeoutMs: WRITE_MS }).catch((error: Error) => error);
    this.#pendingWeight -= weight;
    this.#pending.delete(writer);
    settle(result);
    this.#task.wake();
    // A full disk refuses only new messages, so the other writers may succeed.
    if (!(result instanceof Error) || isTrivetError(result, "disk-full")) return;
    // Fail the waiting writers too. Without a quorum, each would take the whole timeout to fail, and the queue would grow.
    for (const waiting of this.#idleWriters()) {
      this.#ready.delete(waiting);
      waiting.take()?.settle(result);
    }
  }
}

function nameOf(step: StreamStep): string {
  return "name" in step ? step.name : "";
}
