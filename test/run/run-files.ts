import { existsSync } from "node:fs";
import { indent } from "./parse-tap.ts";
import { type FileOptions, type FileResult, runFile, type TestFile } from "./run-file.ts";

const SLOWEST_SHOWN = 5;
const SKIPPING_FILES_SHOWN = 3;

export interface RunOptions extends FileOptions {
  readonly jobs: number;
  /** Whether to print a line for each file that passes. */
  readonly isVerbose: boolean;
  readonly onEnded?: (file: TestFile) => void;
  readonly print: (text: string) => void;
}

/** Starts the files in order, and prints a line as soon as one fails. Resolves with the results in the order in which the files ended. */
export async function runFiles(
  files: readonly TestFile[],
  options: RunOptions,
): Promise<readonly FileResult[]> {
  options.print(`Running ${files.length} test files, ${options.jobs} at a time.`);
  const results: FileResult[] = [];
  // All workers take from one iterator.
  const queue = files.values();
  const work = async (): Promise<void> => {
    for (const file of queue) {
      const result = await runFile(file, options);
      results.push(result);
      options.onEnded?.(file);
      if (hasFailed(result)) options.print(headline(result));
      else if (options.isVerbose) options.print(`PASS ${file.name} (${result.seconds.toFixed(0)} s)`);
    }
  };
  await Promise.all(Array.from({ length: options.jobs }, work));
  return results;
}

export function hasFailed({ failure }: FileResult): boolean {
  return failure !== null;
}

function namesOf(results: readonly FileResult[]): string {
  return results.map(({ file }) => file.name).join(", ");
}

function headline({ file, failure, seconds }: FileResult): string {
  return `FAIL ${file.name}: ${failure} (${seconds.toFixed(0)} s)`;
}

function describeFailed(result: FileResult): string {
  const { report, stderr, logs } = result;
  const parts = [
    headline(result),
    indent(report.excerpt),
    stderr && indent(`stderr:\n${indent(stderr)}`),
    existsSync(logs) ? `  logs: ${logs}` : "",
  ];
  return parts.filter((part) => part !== "").join("\n");
}

/** Describes each failure in full, and then the totals. Print this last, because a CI service may keep only the end of a long log. */
export function summarize(results: readonly FileResult[], seconds: number): string {
  const failed = results.filter(hasFailed);
  const noisy = results.filter((result) => !hasFailed(result) && result.stderr !== "");
  const slowest = results.toSorted((a, b) => b.seconds - a.seconds).slice(0, SLOWEST_SHOWN);
  const sum = (count: (result: FileResult) => number): number =>
    results.reduce((total, result) => total + count(result), 0);
  return [
    "",
    ...failed.map((result) => `${describeFailed(result)}\n`),
    ...describeSkips(results),
    ...noisy.map(({ file, stderr }) => `STDERR ${file.name}: ${stderr.split("\n", 1)[0]}`),
    ...failed.map(headline),
    `Slowest: ${slowest.map(({ file, seconds }) => `${file.name} ${seconds.toFixed(0)} s`).join(", ")}`,
    `Tests: ${sum(({ report }) => report.tests)}`,
    `Assertions: ${sum(({ report }) => report.passed)} passed, ${sum(({ report }) => report.failed)} failed, ${sum(({ report }) => report.skips.length)} skipped`,
    `Files: ${results.length - failed.length} passed, ${failed.length} failed, in ${seconds.toFixed(0)} s`,
  ].join("\n");
}

/** Returns one line for each reason. */
function describeSkips(results: readonly FileResult[]): readonly string[] {
  const reasons = new Set(results.flatMap(({ report }) => report.skips));
  return [...reasons].sort().map((reason) => {
    const skipping = results.filter(({ report }) => report.skips.includes(reason));
    const where = skipping.length > SKIPPING_FILES_SHOWN ? `${skipping.length} files` : namesOf(skipping);
    return `SKIP ${where}: ${reason}`;
  });
}
