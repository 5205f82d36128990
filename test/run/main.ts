import { mkdirSync, readdirSync, writeFileSync } from "node:fs";
import { join, sep } from "node:path";
import { exitWithUsage, ROOT, runOrExit } from "./command-line.ts";
import type { TestFile } from "./run-file.ts";
import { runFiles } from "./run-files.ts";
import { inFolder, LONGEST_FILES, SLOW_FILES, SUITES } from "./suites.ts";

/** `npm test`. Exits with 1 if a file fails, and with 2 if the arguments are wrong. */

const USAGE = `Usage: npm test -- [SUITE [PREFIX...]]

Runs the files of a suite, or only those whose path in test/ starts with a prefix. The default suite is "first".`;
const BUILD = join(ROOT, ".build");
const SUFFIX = ".test.js";

const [name = "first", ...prefixes] = process.argv.slice(2);
const suite = SUITES[name] ?? exitWithUsage(USAGE, SUITES);
const names = listTestFiles().filter(suite.includes);
for (const prefix of prefixes) {
  if (!names.some((file) => file.startsWith(prefix)))
    exitWithUsage(`No file of the suite "${name}" starts with "${prefix}".\n${USAGE}`, SUITES);
}
for (const command of suite.prepare) runOrExit(command);

const files =
  prefixes.length > 0
    ? names.filter((file) => prefixes.some((prefix) => file.startsWith(prefix))).map(locate)
    : shareProcesses(names, suite.sharedFolders ?? []);
const hasPassed = await runFiles(longestFirst(files), {
  jobs: suite.jobs,
  timeoutSeconds: suite.timeoutSeconds,
  env: { ...suite.env, ...process.env },
  outputDirectory: join(BUILD, "output"),
  retryLog: process.env["TRIVET_RETRY_LOG"] ?? null,
  print: console.log,
});
process.exitCode = hasPassed ? 0 : 1;

function listTestFiles(): readonly string[] {
  const found = readdirSync(join(BUILD, "test"), { recursive: true, encoding: "utf8" })
    .filter((path) => path.endsWith(SUFFIX))
    .map((path) => path.slice(0, -SUFFIX.length).replaceAll(sep, "/"))
    .sort();
  for (const file of [...SLOW_FILES, ...LONGEST_FILES])
    if (!found.includes(file)) throw new Error(`test/run/suites.ts names ${file}, which does not exist`);
  return found;
}

function locate(name: string): TestFile {
  return { name, path: join(BUILD, "test", name + SUFFIX) };
}

/** Replaces the files of each folder with one generated file that imports them all. */
function shareProcesses(names: readonly string[], folders: readonly string[]): readonly TestFile[] {
  mkdirSync(join(BUILD, "shared"), { recursive: true });
  const shared = folders.map((folder) => {
    const path = join(BUILD, "shared", folder + SUFFIX);
    const imports = names
      .filter(inFolder(folder))
      .map((name) => `await import("../test/${name}${SUFFIX}");\n`);
    writeFileSync(path, imports.join(""));
    return { name: folder, path };
  });
  return [...shared, ...names.filter((name) => !inFolder(...folders)(name)).map(locate)];
}

function longestFirst(files: readonly TestFile[]): readonly TestFile[] {
  const isLong = ({ name }: TestFile): boolean => LONGEST_FILES.includes(name);
  return [...files.filter(isLong), ...files.filter((file) => !isLong(file))];
}
