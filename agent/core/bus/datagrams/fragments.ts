import type { Scope, Timeout } from "../../../platform/async/scope.ts";
import type { Clock } from "../../../platform/clock.ts";
import type { BusLimits } from "../bus-limits.ts";
import type { Envelope, Fragment } from "../envelope.ts";

interface Assembly {
  readonly from: string;
  readonly body: Buffer;
  readonly received: Uint8Array;
  missing: number;
  deadlineMs: number;
}

type AssemblyLimits = Pick<
  BusLimits,
  "bodyBytesMax" | "assemblyBytesPerSenderMax" | "assemblyBytesMax" | "assemblyTimeoutMs"
>;

/** The smallest fragment size that is accepted. Tracking tiny fragments would take more memory than the body itself. */
const PART_BYTES_MIN = 1024;

/**
 * Reassembles bodies from fragments, which may arrive out of order, interleaved, or not at all. The whole body counts against the limits as
 * soon as its first fragment arrives. An incomplete body is dropped `assemblyTimeoutMs` after its latest fragment.
 */
export class FragmentAssembler {
  readonly #limits: AssemblyLimits;
  readonly #assemblies = new Map<string, Assembly>();
  readonly #bytesBySender = new Map<string, number>();
  readonly #clock: Clock;
  readonly #expiry: Timeout;
  #bytes = 0;
  #dropped = 0;

  constructor(limits: AssemblyLimits, scope: Scope) {
    this.#limits = limits;
    this.#clock = scope.clock;
    this.#expiry = scope.timeout();
  }

  /** The number of fragments that exceeded a limit, were inconsistent, or belonged to an expired body. */
  get dropped(): number {
    return this.#dropped;
  }

  get reservedBytes(): number {
    return this.#bytes;
  }

  /** Adds a fragment. Returns the body if it is now complete, and null otherwise. */
  add(from: string, { epoch, body }: Pick<Envelope, "epoch" | "body">, fragment: Fragment): Buffer | null {
    const deadlineMs = this.#clock.nowMs() + this.#limits.assemblyTimeoutMs;
    const key = `${from}:${epoch}:${fragment.messageId}`;
    const assembly = this.#assemblies.get(key) ?? this.#begin(key, from, fragment);
    if (assembly === null || !place(assembly, fragment, body)) {
      this.#dropped += 1;
      return null;
    }
    assembly.deadlineMs = deadlineMs;
    if (assembly.missing > 0) return null;
    this.#release(key, assembly);
    return assembly.body;
  }

  #begin(key: string, from: string, fragment: Fragment): Assembly | null {
    const { totalBytes, count } = fragment;
    const senderBytes = (this.#bytesBySender.get(from) ?? 0) + totalBytes;
    if (totalBytes > this.#limits.bodyBytesMax || count < 2 || count > totalBytes / PART_BYTES_MIN)
      return null;
    if (senderBytes > this.#limits.assemblyBytesPerSenderMax) return null;
    if (this.#bytes + totalBytes > this.#limits.assemblyBytesMax) return null;
    const assembly: Assembly = {
      from,
      body: Buffer.allocUnsafeSlow(totalBytes),
      received: new Uint8Array(count),
      missing: count,
      deadlineMs: 0,
    };
    this.#assemblies.set(key, assembly);
    this.#scheduleExpiry();
    this.#bytesBySender.set(from, senderBytes);
    this.#bytes += totalBytes;
    return assembly;
  }

  #scheduleExpiry(): void {
    if (this.#expiry.isSet || this.#assemblies.size === 0) return;
    this.#expiry.set(this.#limits.assemblyTimeoutMs, () => {
      this.#expire(this.#clock.nowMs());
      this.#scheduleExpiry();
    });
  }

  #expire(nowMs: number): void {
    for (const [key, assembly] of this.#assemblies) {
      if (assembly.deadlineMs > nowMs) continue;
      this.#dropped += assembly.received.length - assembly.missing;
      this.#release(key, assembly);
    }
  }

  #release(key: string, assembly: Assembly): void {
    this.#assemblies.delete(key);
    this.#bytes -= assembly.body.length;
    const left = (this.#bytesBySender.get(assembly.from) ?? 0) - assembly.body.length;
    if (left > 0) this.#bytesBySender.set(assembly.from, left);
    else this.#bytesBySender.delete(assembly.from);
  }
}

/** Copies a fragment into the body. Returns false if it is a duplicate or inconsistent with the others. */
function place(assembly: Assembly, fragment: Fragment, part: Uint8Array): boolean {
  const { body, received } = assembly;
  const { index, count, totalBytes } = fragment;
  if (count !== received.length || totalBytes !== body.length || index >= count) return false;
  if (received[index] !== 0) return false;
  const partBytes = Math.ceil(totalBytes / count);
  const start = index * partBytes;
  const end = Math.min(start + partBytes, totalBytes);
  if (part.byteLength !== end - start) return false;
  body.set(part, start);
  received[index] = 1;
  assembly.missing -= 1;
  return true;
}

interface FragmentSenderOptions {
  readonly limits: Pick<
    BusLimits,
    "fragmentBytes" | "fragmentBacklogBytes" | "fragmentQueueBytesMax" | "assemblyTimeoutMs"
  >;
  readonly scope: Scope;
  /** Returns the backlog of the route to a node, or null if there is no route. */
  readonly backlogBytes: (to: string) => number | null;
  /** Sends one fragment; false if it was dropped. */
  readonly sendFragment: (to: string, kind: string, part: Uint8Array, fragment: Fragment) => boolean;
}

interface Outgoing {
  readonly kind: string;
  readonly body: Uint8Array;
  readonly messageId: number;
  readonly count: number;
  next: number;
}

interface Queue {
  readonly bodies: Outgoing[];
  /** If no further fragment has been sent by this time, the queue is dropped, because the receiver has discarded the incomplete body. */
  deadlineMs: number;
}

/** The polling interval for a congested route. Each poll can send 256 KiB, so throughput can still exceed 100 MB/s. */
const POLL_MS = 2;

/**
 * Sends large bodies in fragments, one body at a time per receiver, and only as fast as the route drains. Writing a 16 MiB body to the
 * socket at once would delay heartbeats for longer than an election timeout.
 */
export class FragmentSender {
  readonly #options: FragmentSenderOptions;
  readonly #queues = new Map<string, Queue>();
  #queuedBytes = 0;
  #messageId = 0;
  readonly #nextPump: Timeout;

  constructor(options: FragmentSenderOptions) {
    this.#options = options;
    this.#nextPump = options.scope.timeout();
  }

  /** The total size of the queued bodies, including those that are partly sent. */
  get queuedBytes(): number {
    return this.#queuedBytes;
  }

  /** Queues a body, which must not be modified afterwards. Returns false if the queue is full. */
  send(to: string, kind: string, body: Uint8Array): boolean {
    const { limits, scope } = this.#options;
    if (this.#queuedBytes + body.byteLength > limits.fragmentQueueBytesMax) return false;
    const count = Math.ceil(body.byteLength / limits.fragmentBytes);
    const outgoing = { kind, body, messageId: this.#messageId++, count, next: 0 };
    this.#queuedBytes += body.byteLength;
    const queue = this.#queues.get(to);
    const deadlineMs = scope.clock.nowMs() + limits.assemblyTimeoutMs;
    if (queue === undefined) this.#queues.set(to, { bodies: [outgoing], deadlineMs });
    else queue.bodies.push(outgoing);
    this.#pump();
    return true;
  }

  #pump(): void {
    this.#nextPump.cancel();
    const nowMs = this.#options.scope.clock.nowMs();
    for (const [to, queue] of this.#queues) {
      this.#pumpQueue(to, queue, nowMs);
      if (queue.deadlineMs <= nowMs) while (queue.bodies.length > 0) this.#shift(queue);
      if (queue.bodies.length === 0) this.#queues.delete(to);
    }
    if (this.#queues.size > 0) this.#nextPump.set(POLL_MS, () => this.#pump());
  }

  #pumpQueue(to: string, queue: Queue, nowMs: number): void {
    const { backlogBytes, limits } = this.#options;
    for (let head = queue.bodies[0]; head !== undefined; head = queue.bodies[0]) {
      while (head.next < head.count) {
        const backlog = backlogBytes(to);
        if (backlog === null || backlog >= limits.fragmentBacklogBytes || !this.#sendNext(to, head)) return;
        queue.deadlineMs = nowMs + limits.assemblyTimeoutMs;
      }
      this.#shift(queue);
    }
  }

  #shift(queue: Queue): void {
    this.#queuedBytes -= queue.bodies.shift()?.body.byteLength ?? 0;
  }

  #sendNext(to: string, outgoing: Outgoing): boolean {
    const { kind, body, messageId, count, next } = outgoing;
    const partBytes = Math.ceil(body.byteLength / count);
    const part = body.subarray(next * partBytes, (next + 1) * partBytes);
    const fragment = { messageId, index: next, count, totalBytes: body.byteLength };
    if (!this.#options.sendFragment(to, kind, part, fragment)) return false;
    outgoing.next += 1;
    return true;
  }
}
