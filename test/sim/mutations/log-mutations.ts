import type { Mutation } from "./mutation.ts";

/** Bugs in the durable log. A disk may do anything with data that was not synced. */
export const LOG_MUTATIONS: readonly Mutation[] = [
  {
    name: "truncate the log at the first bad CRC",
    file: "core/log/log-recovery.ts",
    find: "if (!this.#isNext(header.sequence) || isElsewhere) {",
    replace: "if (false) {",
    seeds: 2_500,
  },
  {
    name: "acknowledge before the sync",
    file: "core/log/log-writer.ts",
    find: "await writeDurably(segment.file, this.#offset, batch);",
    replace: "await segment.file.write(this.#offset, batch);",
    seeds: 30,
  },
  {
    name: "trust the last batch that is found after a crash",
    file: "core/log/log-recovery.ts",
    find: "await file.write(tail.offset, tail.image.subarray(tail.offset, tail.end)); await file.sync();",
    replace: ";",
    seeds: 100,
  },
  {
    name: "leave the remains of a torn batch",
    file: "core/log/log-recovery.ts",
    find: "await file.write(from, Buffer.alloc(to - from, WIPED));",
    replace: ";",
    seeds: 100,
  },
  {
    name: "take a new segment before its name is durable",
    file: "core/log/segment-pool.ts",
    find: "await this.#directory.sync(); this.#nextNumber",
    replace: "this.#nextNumber",
    seeds: 30,
  },
];
