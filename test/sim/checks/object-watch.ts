import type { ObjectChange } from "../../../agent/core/datastore/objects-service.ts";
import type {
  ObjectEvent,
  ObjectHead,
  ObjectList,
  StoredObject,
} from "../../../agent/core/store/data/objects.ts";
import { OBJECT_KIND } from "../model/object-kind.ts";
import { check } from "./violation.ts";

/** All object changes according to the log. Watches and lists are checked against them. */
export class ObjectWatch {
  /** In log order. */
  readonly #events: ObjectEvent[] = [];
  /** Each body is written once. */
  readonly #writtenAt = new Map<string, number>();

  /** The revision of the newest known change. */
  get newest(): number {
    return this.#events.at(-1)?.revision ?? 0;
  }

  /** Records the events of one entry, which another member may have applied already. Ignores the cluster's internal objects. */
  happened(applied: readonly ObjectEvent[]): void {
    const events = applied.filter(({ object }) => object.kind === OBJECT_KIND);
    const revision = events[0]?.revision ?? 0;
    if (revision <= this.newest) return;
    this.#events.push(...events);
    for (const { type, object } of events) {
      if (type !== "put") continue;
      const body = String(Buffer.from(object.body));
      const at = this.#writtenAt.get(body) ?? revision;
      check(
        at === revision,
        () => `the write of object ${body} took effect twice: at ${at} and at ${revision}`,
      );
      this.#writtenAt.set(body, revision);
    }
  }

  /** Checks a change delivered to a watcher that has seen everything up to `place`. */
  received(watcher: string, place: number, { revision, events }: ObjectChange): void {
    check(
      revision > place || (revision === place && events.length === 0),
      () => `${watcher} received revision ${revision} after ${place}`,
    );
    const missed = this.#events.filter((event) => event.revision > place && event.revision <= revision);
    check(
      describe(missed) === describe(events),
      () =>
        `${watcher} received ${describe(events)} between ${place} and ${revision}, it was ${describe(missed)}`,
    );
  }

  listed(reader: string, { revision, objects }: ObjectList): void {
    const wanted = new Map<string, StoredObject>();
    for (const event of this.#events) {
      if (event.revision > revision) break;
      if (event.type === "put") wanted.set(event.object.name, event.object);
      else wanted.delete(event.object.name);
    }
    const state = (all: Iterable<StoredObject>) => [...all].map(describeObject).sort().join(" ");
    check(
      state(wanted.values()) === state(objects),
      () => `${reader} was given ${state(objects)} at ${revision}, it was ${state(wanted.values())}`,
    );
  }
}

function describe(events: readonly ObjectEvent[]): string {
  return events.map(({ type, object }) => `${type} ${describeObject(object)}`).join(" ");
}

function describeObject(object: StoredObject | ObjectHead): string {
  const { name, uid, revision, createdRevision } = object;
  const body = "body" in object ? Buffer.from(object.body) : "gone";
  return `${name} ${uid} ${createdRevision} ${revision} ${body}`;
}
