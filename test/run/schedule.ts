import { readFileSync, writeFileSync } from "node:fs";
import { projectPath } from "../harness/project.ts";

/** How long each test file took in an earlier run, in seconds, by name. Old figures make a run slower, but never change what it tests. */
export type Durations = Readonly<Record<string, number>>;

/** Part `number` of a run that is split into `count` parts. Both start at 1. */
export interface Shard {
  readonly number: number;
  readonly count: number;
}

interface Named {
  readonly name: string;
}

/** The durations are committed, so that all machines of a sharded run divide the files in the same way. */
const DURATIONS_FILE = projectPath("test/run/durations.json");
const UNKNOWN_SECONDS = 60;

export function readDurations(): Durations {
  return JSON.parse(readFileSync(DURATIONS_FILE, "utf8"));
}

export function writeDurations(durations: Durations): void {
  const entries = Object.entries(durations).map(([name, seconds]) => [name, Math.ceil(seconds)]);
  writeFileSync(DURATIONS_FILE, `${JSON.stringify(Object.fromEntries(entries.sort()), null, 2)}\n`);
}

/** Parses `N/M`. Returns null if the text is not such a pair, or if N is not between 1 and M. */
export function parseShard(text: string): Shard | null {
  const [, number = 0, count = 0] = /^(\d{1,3})\/(\d{1,3})$/.exec(text)?.map(Number) ?? [];
  return number >= 1 && number <= count ? { number, count } : null;
}

/**
 * Returns the files of one shard, the longest first, so that a run does not end with a long file running alone. Each file goes to the shard
 * that has the least work so far (longest-processing-time-first scheduling).
 */
export function schedule<File extends Named>(
  files: readonly File[],
  durations: Durations,
  shard: Shard,
): readonly File[] {
  const secondsOf = ({ name }: Named): number => durations[name] ?? UNKNOWN_SECONDS;
  const totals = Array<number>(shard.count).fill(0);
  const own: File[] = [];
  for (const file of files.toSorted((a, b) => secondsOf(b) - secondsOf(a))) {
    const least = Math.min(...totals);
    const index = totals.indexOf(least);
    totals[index] = least + secondsOf(file);
    if (index + 1 === shard.number) own.push(file);
  }
  return own;
}
