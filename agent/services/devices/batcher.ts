import { STEPS_MAX, type StreamService } from "../../core/replica/stream-service.ts";
import type { StepResult, StreamStep } from "../../core/store/data/stream.ts";
import type { Scope, Task, Timeout } from "../../platform/async/scope.ts";
import { nextTurn } from "../../platform/clock.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { sizeOf } from "./protocol.ts";

/** A batch is closed once it reaches either limit. Batches must stay small, because other writes wait while one is applied. */
const [MESSAGES_MAX, BYTES_MAX] = [256, 256 * 1024];
const WRITE_MS = 10_000;
const SAVE_MS = 1_000;
const IDLE_MS = 3_600_000;

interface Write {
  readonly step: StreamStep;
  readonly settle: (result: StepResult | Error) => void;
}

export interface Writer {
  /** Returns the writer's pending changes as one write, or null if there are none. Called only after its previous write has settled. */
  take(): Write | null;
}

/**
 * Batches the writes of all MQTT clients on this box, with only one batch in flight. An SQL write therefore waits for at most one batch per
 * box, however many messages the devices send. The writers are served round-robin, so one device cannot starve the others.
 */
export class Batcher {
  readonly #scope: Scope;
  readonly #stream: Pick<StreamService, "step">;
  readonly #ready = new Set<Writer>();
  readonly #later = new Set<Writer>();
  readonly #task: Task;
  readonly #saving: Timeout;

  constructor(scope: Scope, stream: Pick<StreamService, "step">) {
    this.#scope = scope;
    this.#stream = stream;
    this.#task = scope.every(IDLE_MS, () => this.#flush());
    this.#saving = scope.timeout();
  }

  add(writer: Writer): void {
    this.#ready.add(writer);
    this.#task.wake();
  }

  /** Queues one step, and resolves with its result or its error. */
  write(step: StreamStep): Promise<StepResult | Error> {
    return new Promise((settle) => this.add({ take: () => ({ step, settle }) }));
  }

  /** Queues one step, and repeats it every second until it has been applied. */
  insist(step: StreamStep): void {
    const settle = (result: StepResult | Error): void =>
      void (result instanceof Error && this.addLater(writer));
    const writer: Writer = { take: () => ({ step, settle }) };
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
    while (this.#ready.size > 0 && !this.#scope.isClosed)
      await Promise.all([this.#task.idle(), nextTurn(this.#scope.clock)]);
    await this.#task.idle();
  }

  async #flush(): Promise<void> {
    const writes: Write[] = [];
    let [count, bytes] = [0, 0];
    for (const writer of this.#ready) {
      if (writes.length >= STEPS_MAX || count >= MESSAGES_MAX || bytes >= BYTES_MAX) break;
      this.#ready.delete(writer);
      const write = writer.take();
      if (write !== null) writes.push(write);
      if (write?.step.kind !== "commit") continue;
      const { messages, reader } = write.step;
      count += messages.length;
      bytes += messages.reduce((sum, each) => sum + sizeOf(each), reader?.state?.length ?? 0);
    }
    await this.#write(writes);
    if (this.#ready.size > 0) this.#task.wake();
  }

  async #write(writes: readonly Write[]): Promise<void> {
    if (writes.length === 0) return;
    const steps = writes.map(({ step }) => step);
    const results = await this.#stream.step(steps, { timeoutMs: WRITE_MS }).catch((error: Error) => error);
    if (!(results instanceof Error)) {
      for (const [nth, result] of results.entries()) writes[nth]?.settle(result);
      return;
    }
    const publishing = writes.filter(({ step }) => step.kind === "commit" && step.messages.length > 0);
    if (isTrivetError(results, "disk-full") && publishing.length > 0) {
      // When the disk is full, only new messages are refused. Fail the writes that have messages, and retry the rest.
      for (const { settle } of publishing) settle(results);
      return this.#write(writes.filter((write) => !publishing.includes(write)));
    }
    for (const { settle } of writes) settle(results);
    // Fail the waiting writers too. Without a quorum, each batch would take the whole timeout to fail, and the queue would grow.
    const waiting = [...this.#ready];
    this.#ready.clear();
    for (const writer of waiting) writer.take()?.settle(results);
  }
}
