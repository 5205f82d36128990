import type { KvChanges } from "../../../agent/core/datastore/kv-service.ts";
import { type KeyRange, KV_EVENT } from "../../../agent/core/store/data/kv-messages.ts";
import type { StoreEntry } from "../../../agent/core/store/data/types.ts";
import {
  describeEvents,
  EMPTY_KV,
  isSameOutput,
  type KvInput,
  type KvOutput,
  type KvState,
  type ModelEvent,
  modelEventOf,
  stepKv,
  within,
} from "../../harness/store/kv-model.ts";
import { describeOperation } from "../../linearizability/key-space.ts";
import type { Effect } from "../model/model-file.ts";
import type { LeaseWatch } from "./lease-watch.ts";
import { check } from "./violation.ts";

/** The key space according to the log. Every member's revisions, every page of a watch and every stale read must agree with it. */
export class KvWatch {
  readonly leases: LeaseWatch;
  /** All events so far, in log order. */
  readonly events: ModelEvent[] = [];
  /** By the index of the entry. */
  readonly #revisions = new Map<number, number>();
  /** By revision. */
  readonly #states = new Map([[EMPTY_KV.revision, EMPTY_KV]]);
  #state = EMPTY_KV;

  constructor(leases: LeaseWatch) {
    this.leases = leases;
  }

  /** The state after the newest entry that any member has applied. */
  get state(): KvState {
    return this.#state;
  }

  /** Records that a member has applied an entry, which left its key space in `state`. */
  applied(memberId: string, entry: StoreEntry, state: KvState, { kvEvents }: Effect): void {
    const { index } = entry;
    const known = this.#revisions.get(index);
    const wanted = known ?? this.#state.revision + new Set(kvEvents.map(({ revision }) => revision)).size;
    check(
      state.revision === wanted,
      () => `${memberId} has revision ${state.revision} after entry ${index}, not ${wanted}`,
    );
    if (known !== undefined) return;
    this.#revisions.set(index, wanted);
    this.#states.set(wanted, state);
    this.leases.applied(entry, this.#state, state);
    this.#state = state;
    this.events.push(...kvEvents);
  }

  /** Checks the response to a watcher that asked for the changes from revision `from` on. */
  received(
    watcher: string,
    range: KeyRange,
    from: number,
    { changes, revision, compactedRevision }: KvChanges,
  ): void {
    if (compactedRevision !== null) {
      check(
        from < compactedRevision && compactedRevision <= this.#state.compactedRevision,
        () => `${watcher} wants revision ${from}, and was ended by a compaction at ${compactedRevision}`,
      );
      return;
    }
    check(
      revision <= this.#state.revision,
      () => `${watcher} received revision ${revision}, which is in the future`,
    );
    const happened = this.events.filter((event) => event.revision >= from && event.revision <= revision);
    const wanted = describeEvents(within(range, happened));
    const received = describeEvents(changes.map(({ event }) => modelEventOf(KV_EVENT.decode(event))));
    check(
      received === wanted,
      () => `${watcher} got wrong events from ${from} to ${revision}\n${received}\ninstead of\n${wanted}`,
    );
  }

  /** A range may be stale, but it must match the key space at the revision that it reports. */
  listed(reader: string, input: KvInput, output: Exclude<KvOutput, string>): void {
    const state = this.#states.get(output.revision);
    check(
      state !== undefined && isSameOutput(output, stepKv(state, input).output),
      () => `${reader} read a state that never existed: ${describeOperation(input, output)}`,
    );
  }
}
