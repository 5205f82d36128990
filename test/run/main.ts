import { randomInt } from "node:crypto";
import { mkdirSync, writeFileSync } from "node:fs";
import { dirname } from "node:path";
import { parseArgs } from "node:util";
import { projectPath } from "../harness/project.ts";
import { exitWithUsage, runOrExit } from "./command-line.ts";
import { mergedSource } from "./merged-source.ts";
import type { TestFile } from "./run-file.ts";
import { runFiles } from "./run-files.ts";
import { listTestFiles, TIERS } from "./tiers.ts";

/** `npm test`. Exits with 1 if a file fails, and with 2 if the arguments are wrong. */

const USAGE = `Usage: npm test -- [--coverage] [--jobs N] [PATH...]

Runs the tests in these tiers, folders or files of test/, such as "cluster", "system/network" or "unit/store/kv". The default is "unit".`;

const { paths, jobs, hasCoverage } = readArguments();
const all = listTestFiles();
for (const path of paths)
  if (!all.some((file) => isIn(file, path))) exitWithUsage(`There is no test in "${path}".\n${USAGE}`, TIERS);
runOrExit("node build.mjs --quiet");
const coverage = hasCoverage ? new (await import("./coverage.ts")).Coverage() : null;

for (const [name, tier] of Object.entries(TIERS)) {
  const files = all.filter((file) => isIn(file, name) && paths.some((path) => isIn(file, path)));
  if (files.length === 0) continue;
  const env = { ...process.env };
  if (name === "system") {
    env["TEST_SEED"] ??= String(randomInt(1, 1_000_000_000));
    console.log(`To repeat this run, set TEST_SEED=${env["TEST_SEED"]}.`);
  }
  const programs = name === "unit" && paths.includes(name) ? mergeFolders(files) : files;
  const hasPassed = await runFiles(
    programs.map((file) => coverage?.enable(file) ?? file),
    {
      jobs: jobs ?? tier.jobs,
      timeoutSeconds: tier.timeoutMs / 1_000,
      env,
      outputDirectory: projectPath(".build/output"),
      isVerbose: name !== "unit",
      onEnded: (file) => coverage?.collect(file),
      print: console.log,
    },
  );
  if (!hasPassed) process.exitCode = 1;
}
if (coverage !== null) console.log(await coverage.report());

function readArguments() {
  try {
    const options = { coverage: { type: "boolean" }, jobs: { type: "string" } } as const;
    const { values, positionals } = parseArgs({ options, allowPositionals: true });
    if (!/^[1-9]\d*$/.test(values.jobs ?? "1")) exitWithUsage(USAGE, TIERS);
    // Also accept a path as the shell completes it.
    const paths = positionals.map((path) => path.replace(/^test\/|\/$|\.test\.ts$/g, ""));
    return {
      paths: paths.length > 0 ? paths : ["unit"],
      jobs: values.jobs ? Number(values.jobs) : null,
      hasCoverage: values.coverage,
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
  const folders = [...new Set(files.map(folderOf))].map((name) => {
    const own = files.filter((file) => folderOf(file) === name);
    const path = projectPath(".build/merged", `${name}.js`);
    mkdirSync(dirname(path), { recursive: true });
    writeFileSync(path, mergedSource(own.map((file) => file.path)));
    return { name, path, count: own.length };
  });
  // Start the largest first, so that the run does not end with one of them running alone.
  return folders.sort((a, b) => b.count - a.count);
}
