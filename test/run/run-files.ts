import { appendFileSync } from "node:fs";
import { indent } from "./parse-tap.ts";
import { type FileOptions, type FileResult, runFile, type TestFile } from "./run-file.ts";

const SLOWEST_SHOWN = 5;
const SKIPPING_FILES_SHOWN = 3;
const RETRY_LOG_LINES = 30;

export interface RunOptions extends FileOptions {
  readonly jobs: number;
  /**
   * Null: a failed file is not retried, because a retry hides races. With a path, which only `.ci/run` gives, a failed file runs once
   * more, alone, and the start of its first failure is appended there.
   */
  readonly retryLog: string | null;
  readonly print: (text: string) => void;
}

/** Starts the files in order. Prints each failure when its file ends, and then a summary. Resolves with true if all files passed. */
export async function runFiles(files: readonly TestFile[], options: RunOptions): Promise<boolean> {
  const { jobs, retryLog, print } = options;
  const startMs = performance.now();
  print(`Running ${files.length} test files, ${jobs} at a time.`);
  let results = await runPool(files, options);
  const failed = results.filter(hasFailed);
  if (retryLog !== null && failed.length > 0) {
    for (const result of failed)
      appendFileSync(retryLog, `${describeFailed(result).split("\n", RETRY_LOG_LINES).join("\n")}\n\n`);
    print(`\nRetrying alone: ${namesOf(failed)}`);
    const again = failed.map(({ file }) => file);
    results = [
      ...results.filter((result) => !hasFailed(result)),
      ...(await runPool(again, { ...options, jobs: 1 })),
    ];
  }
  print(summarize(results, (performance.now() - startMs) / 1_000));
  return !results.some(hasFailed);
}

async function runPool(files: readonly TestFile[], options: RunOptions): Promise<readonly FileResult[]> {
  const results: FileResult[] = [];
  // All workers take from one iterator.
  const queue = files.values();
  const work = async (): Promise<void> => {
    for (const file of queue) {
      const result = await runFile(file, options);
      results.push(result);
      if (hasFailed(result)) options.print(`\n${describeFailed(result)}`);
    }
  };
  await Promise.all(Array.from({ length: options.jobs }, work));
  return results;
}

function hasFailed({ failure }: FileResult): boolean {
  return failure !== null;
}

function namesOf(results: readonly FileResult[]): string {
  return results.map(({ file }) => file.name).join(", ");
}

function headline({ file, failure, seconds }: FileResult): string {
  return `FAIL ${file.name}: ${failure} (${seconds.toFixed(0)} s)`;
}

function describeFailed(result: FileResult): string {
  const { report, stderr } = result;
  const parts = [headline(result), indent(report.excerpt), stderr && indent(`stderr:\n${indent(stderr)}`)];
  return parts.filter((part) => part !== "").join("\n");
}

function summarize(results: readonly FileResult[], seconds: number): string {
  const failed = results.filter(hasFailed);
  const noisy = results.filter((result) => !hasFailed(result) && result.stderr !== "");
  const slowest = results.toSorted((a, b) => b.seconds - a.seconds).slice(0, SLOWEST_SHOWN);
  const sum = (count: (result: FileResult) => number): number =>
    results.reduce((total, result) => total + count(result), 0);
  return [
    "",
    ...describeSkips(results),
    ...noisy.map(({ file, stderr }) => `STDERR ${file.name}: ${stderr.split("\n", 1)[0]}`),
    ...failed.map(headline),
    `Slowest: ${slowest.map(({ file, seconds }) => `${file.name} ${seconds.toFixed(0)} s`).join(", ")}`,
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
