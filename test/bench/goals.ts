import { readFileSync } from "node:fs";
import { projectPath } from "../harness/project.ts";
import { TIME_REPORT } from "../harness/time-goal.ts";
import { runFile } from "../run/run-file.ts";
import { listTestFiles } from "../run/tiers.ts";

/**
 * Runs the test files that call `reportTime`, one at a time, and compares each time with its goal. Exits with 1 if a goal is missed or a
 * file fails. Arguments select files by the start of their names.
 */

const prefixes = process.argv.slice(2);
const options = { env: process.env, timeoutSeconds: 3_600, outputDirectory: projectPath(".test-output") };
// If a file has a long form, the map keeps that, since it comes later.
const files = [...new Map(listTestFiles().map((file) => [file.path, file])).values()]
  .map((file) => ({ ...file, name: file.name.replace("system/long/", "") }))
  .filter(({ name }) => prefixes.length === 0 || prefixes.some((prefix) => name.startsWith(prefix)))
  .filter(({ path }) => readFileSync(path, "utf8").includes("reportTime("));
if (files.length === 0) throw new Error(`No test in ${prefixes.join(", ")} has a time goal.`);

for (const file of files) {
  const { failure } = await runFile(file, options);
  console.log(failure === null ? file.name : `FAIL ${file.name}: ${failure}`);
  if (failure !== null) process.exitCode = 1;
  const output = readFileSync(`${options.outputDirectory}/${file.name}.tap`, "utf8");
  for (const { groups: { what, tookMs, goalMs } = {} } of output.matchAll(TIME_REPORT)) {
    const isMet = Number(tookMs) < Number(goalMs);
    console.log(`  ${isMet ? "met   " : "MISSED"} ${what}: ${tookMs} of ${goalMs} ms`);
    if (!isMet) process.exitCode = 1;
  }
}
