import { bool, checked, json, list, object, optional, text } from "../../../platform/encoding/codec.ts";
import type { ObjectKey } from "./objects.ts";

/**
 * The cluster's time zone, which SQLite's `localtime` and `utc` modifiers use. Nodes differ in their tzdata and their `TZ`, so one node
 * computes the offsets and writes them to the log as an object. All nodes then convert times using only that table.
 */
export interface TimeZone {
  /** An IANA name, such as `Europe/Berlin`. */
  readonly name: string;
  /** The zone that the site itself has chosen. The cluster returns to it when the fleet stops setting a zone. */
  readonly ownName?: string;
  /** True while no setting has named a zone. A backup's zone replaces only such a one. */
  readonly isProvisional?: boolean;
  /** The release of tzdata that the offsets are from, such as `2025c`. */
  readonly tzdata: string;
  /** The transitions in ascending order. Each has a Unix time and the offset east of UTC that applies from that time, both in seconds. */
  readonly offsets: readonly (readonly [sinceS: number, offsetS: number])[];
}

export const TIME_ZONE_KEY: ObjectKey = { kind: "time-zone", namespace: "", name: "cluster" };

const transition = checked<TimeZone["offsets"][number]>(
  "a time and an offset",
  (value) => Array.isArray(value) && value.length === 2 && value.every(Number.isSafeInteger),
);

/** The body of the object `TIME_ZONE_KEY`. Only agents write it. */
export const TIME_ZONE = json(
  object<TimeZone>({
    name: text,
    ownName: optional(text),
    isProvisional: optional(bool),
    tzdata: text,
    offsets: list(transition),
  }),
);

export const UTC: TimeZone = { name: "UTC", tzdata: "", offsets: [] };

/** The table of offsets ends in January 2038. SQLite maps any year outside 1970 to 2038 into that range before it looks up an offset. */
const END_S = 2 ** 31;
/** The interval at which a zone is sampled to find its transitions. Every offset in tzdata lasts at least this long, so none is missed. */
const STEP_S = 6 * 86_400;

/** Reads a zone from this node's tzdata. Throws a `RangeError` for an unknown name. */
export function lookUpTimeZone(name: string): TimeZone {
  // Avoid Intl if possible, because it maps 8 MB of locale data into the process.
  if (name === UTC.name) return UTC;
  const format = new Intl.DateTimeFormat("en", { timeZone: name, timeZoneName: "longOffset" });
  const readOffset = (timeS: number): number => {
    const [, sign, hours = 0, minutes = 0, seconds = 0] =
      /GMT([+-])(\d+):(\d+)(?::(\d+))?/.exec(format.format(1_000 * timeS)) ?? [];
    return (sign === "-" ? -1 : 1) * (3_600 * Number(hours) + 60 * Number(minutes) + Number(seconds));
  };
  let offset = readOffset(0);
  const offsets: [number, number][] = [[0, offset]];
  for (let timeS = 0; timeS < END_S; timeS += STEP_S) {
    if (readOffset(timeS + STEP_S) === offset) continue;
    let before = timeS;
    let after = timeS + STEP_S;
    while (after - before > 1) {
      const middle = Math.floor((before + after) / 2);
      if (readOffset(middle) === offset) before = middle;
      else after = middle;
    }
    offset = readOffset(after);
    offsets.push([after, offset]);
  }
  return { name, tzdata: process.versions["tz"] ?? "", offsets };
}

/** Returns the zone's offset east of UTC, in seconds, at the Unix time `timeS`. */
export function offsetAt({ offsets }: TimeZone, timeS: number): number {
  return offsets.findLast(([sinceS]) => sinceS <= timeS)?.[1] ?? 0;
}
