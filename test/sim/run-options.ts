import { parseArgs } from "node:util";

export interface RunOptions {
  readonly first: number;
  /** The number of seeds. If null, a run uses its default, and each planted bug its own. */
  readonly seeds: number | null;
  /** Replays only this seed, and prints its log. */
  readonly seed: number | null;
  /** The name of the bug to plant. */
  readonly mutation: string | null;
  /** Plants each bug in turn, and fails if one is not caught. */
  readonly mutations: boolean;
  readonly jobs: number;
  /** No seed starts after this time. */
  readonly secondsMax: number;
}

const USAGE =
  "Usage: npm run sim -- [--seeds N] [--first K] [--seed N] [--mutation NAME] [--mutations] [--jobs J] [--seconds S]";

/** Prints the usage and exits with 2 if the arguments are wrong. `jobs` is the default for `--jobs`. */
export function readRunOptions(args: readonly string[], jobs: number): RunOptions {
  try {
    return parseRunOptions(args, jobs);
  } catch (error) {
    console.error(args.includes("--help") ? USAGE : `${(error as Error).message}\n${USAGE}`);
    process.exit(2);
  }
}

function parseRunOptions(args: readonly string[], jobs: number): RunOptions {
  const { values } = parseArgs({
    args: [...args],
    options: {
      seeds: { type: "string" },
      first: { type: "string", default: "1" },
      seed: { type: "string" },
      mutation: { type: "string" },
      mutations: { type: "boolean", default: false },
      seconds: { type: "string" },
      jobs: { type: "string", default: String(jobs) },
    },
  });
  return {
    first: parseCount(values.first),
    seeds: values.seeds === undefined ? null : parseCount(values.seeds),
    seed: values.seed === undefined ? null : parseCount(values.seed),
    mutation: values.mutation ?? null,
    mutations: values.mutations,
    jobs: parseCount(values.jobs),
    secondsMax: values.seconds === undefined ? Number.POSITIVE_INFINITY : parseCount(values.seconds),
  };
}

function parseCount(text: string): number {
  const count = Number(text);
  if (!Number.isSafeInteger(count) || count < 0) throw new Error(`"${text}" is not a whole number.`);
  return count;
}
