import { randomInt } from "node:crypto";
import { mkdirSync, writeFileSync } from "node:fs";
import { dirname } from "node:path";
import { parseArgs } from "node:util";
import { projectPath } from "../harness/project.ts";
import { exitWithUsage, runOrExit } from "./command-line.ts";
import { mergedSource } from "./merged-source.ts";
import type { FileResult, TestFile } from "./run-file.ts";
import { hasFailed, runFiles, summarize } from "./run-files.ts";
import { parseShard, readDurations, schedule, writeDurations } from "./schedule.ts";
import { listTestFiles, STAGES, stageOf, TIERS } from "./tiers.ts";

/** `npm test`. Exits with 1 if a file fails, and with 2 if the arguments are wrong. */

const USAGE = `Usage: npm test -- [--coverage] [--jobs N] [--shard N/M] [--save-durations] [PATH...]

Runs the tests in these tiers, folders or files of test/, such as "cluster", "system/network" or "unit/store/kv". The default is "unit".`;

const { paths, jobs, shard, hasCoverage, savesDurations } = readArguments();
const all = listTestFiles();
for (const path of paths)
  if (!all.some((file) => isIn(file, path))) exitWithUsage(`There is no test in "${path}".\n${USAGE}`, TIERS);
runOrExit("node build.mjs --quiet");
// This import copies what was just built.
const { BUNDLE } = await import("../harness/bundle.ts");
const coverage = hasCoverage ? new (await import("./coverage.ts")).Coverage() : null;
const durations = readDurations();
const results: FileResult[] = [];
const startMs = performance.now();

for (const [name, stage] of Object.entries(STAGES)) {
  const files = all.filter((file) => stageOf(file) === stage && paths.some((path) => isIn(file, path)));
  const isMerged = name === "unit" && paths.includes(name);
  const programs = schedule(isMerged ? mergeFolders(files) : files, durations, shard);
  if (programs.length === 0) continue;
  const env: NodeJS.ProcessEnv = { ...process.env, TEST_BUNDLE: BUNDLE };
  if (name === "shared") env["TEST_POLL_PERCENT"] ??= "10";
  if (name === "system") {
    env["TEST_SEED"] ??= String(randomInt(1, 1_000_000_000));
    console.log(`To repeat this run, set TEST_SEED=${env["TEST_SEED"]}.`);
  }
  const ended = await runFiles(
    programs.map((file) => coverage?.enable(file) ?? file),
    {
      jobs: jobs ?? stage.jobs,
      timeoutSeconds: stage.timeoutMs / 1_000,
      env,
      outputDirectory: projectPath(".test-output"),
      isVerbose: name !== "unit",
      onEnded: (file) => coverage?.collect(file),
      print: console.log,
    },
  );
  results.push(...ended);
}
console.log(summarize(results, (performance.now() - startMs) / 1_000));
if (results.some(hasFailed)) process.exitCode = 1;
if (savesDurations) saveDurations();
if (coverage !== null) console.log(await coverage.report());

function readArguments() {
  try {
    const options = {
      coverage: { type: "boolean" },
      jobs: { type: "string" },
      shard: { type: "string" },
      "save-durations": { type: "boolean" },
    } as const;
    const { values, positionals } = parseArgs({ options, allowPositionals: true });
    const shard = parseShard(values.shard ?? "1/1");
    if (shard === null || !/^[1-9]\d*$/.test(values.jobs ?? "1")) exitWithUsage(USAGE, TIERS);
    // Also accept a path as the shell completes it.
    const paths = positionals.map((path) => path.replace(/^test\/|\/$|\.test\.ts$/g, ""));
    return {
      paths: paths.length > 0 ? paths : ["unit"],
      jobs: values.jobs ? Number(values.jobs) : null,
      shard,
      hasCoverage: values.coverage,
      savesDurations: values["save-durations"],
    };
  } catch {
    return exitWithUsage(USAGE, TIERS);
  }
}

function isIn({ name }: TestFile, path: string): boolean {
  return `${name}/`.startsWith(`${path}/`);
}

/** Replaces the files of each folder with one file that imports them all, because starting tap takes longer than most unit tests. */
function mergeFolders(files: readonly TestFile[]): readonly TestFile[] {
  const folderOf = ({ name }: TestFile): string => name.split("/", 2).join("/");
  return [...new Set(files.map(folderOf))].map((name) => {
    const own = files.filter((file) => folderOf(file) === name);
    const path = projectPath(".test-output/merged", `${name}.mjs`);
    mkdirSync(dirname(path), { recursive: true });
    writeFileSync(path, mergedSource(own.map((file) => file.path)));
    return { name, path };
  });
}

/** Records the durations of the files that have passed, and forgets the files that no longer exist. */
function saveDurations(): void {
  const kept = Object.entries(durations).filter(([name]) => all.some((file) => isIn(file, name)));
  const passed = results.filter((result) => !hasFailed(result));
  writeDurations(Object.fromEntries([...kept, ...passed.map(({ file, seconds }) => [file.name, seconds])]));
}
