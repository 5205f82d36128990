import { runSeed, type SeedResult } from "./run-seed.ts";

/**
 * A child process that runs the seeds that its parent sends, one at a time. It is a separate process because the code that it loads may be
 * rewritten (`rewrite-sources.ts`).
 */
export type ChildRequest = { readonly seed: number; readonly withLog: boolean };

export interface ChildReply {
  readonly result: SeedResult;
  /** The marks that all seeds in this process have reached so far. */
  readonly marks: readonly string[];
}

const marks = new Set<string>();
Object.assign(globalThis, { simulatorMark: (name: string) => marks.add(name) });

process.on("message", async ({ seed, withLog }: ChildRequest) => {
  const result = await runSeed(seed, withLog ? (line) => process.stdout.write(`${line}\n`) : null);
  const reply: ChildReply = { result, marks: [...marks] };
  process.send?.(reply);
});
