import { existsSync, readdirSync, readFileSync, rmSync } from "node:fs";
import type { Profiler } from "node:inspector";
import { createRequire, stripTypeScriptTypes } from "node:module";
import { dirname, join, relative, resolve } from "node:path";
import { pathToFileURL } from "node:url";
import { CoverageReport } from "monocart-coverage-reports";
import { parseJsonObject } from "../../agent/platform/encoding/codec.ts";
import { projectPath } from "../harness/project.ts";
import type { TestFile } from "./run-file.ts";

type Script = Profiler.ScriptCoverage;

/** The package has no type declarations. */
const mergeScripts: (scripts: readonly Script[]) => Script = createRequire(import.meta.url)(
  "@bcoe/v8-coverage",
).mergeScriptCovs;

/** Matches the URL of a source file of the agent, or of a script in a test's copy of the bundle. */
const OWN_SCRIPT = new RegExp(
  `(?<=^${RegExp.escape(pathToFileURL(projectPath()).href)}/)agent/.*\\.ts$|(?<=/trivet-bundle-\\w+/)dist/.*\\.mjs$`,
);
const LEAST_COVERED_SHOWN = 15;

/** Measures which lines of `agent/` run in the tests, and in the threads and agents that they start. V8 does the counting. */
export class Coverage {
  /** By path in the project. */
  readonly #scripts = new Map<string, Script>();

  /** Makes the file record its counts. The simulator is left out, because it edits the code as it loads it. */
  enable(file: TestFile): TestFile {
    if (file.name.split("/").includes("sim")) return file;
    return {
      ...file,
      env: {
        ...file.env,
        NODE_V8_COVERAGE: projectPath(".test-output/counts", file.name.replaceAll("/", "-")),
        // V8 counts less precisely in code from the cache.
        NODE_DISABLE_COMPILE_CACHE: "1",
      },
    };
  }

  /** Adds the counts of a file that has ended, and deletes them, since every process writes megabytes. */
  collect({ env }: TestFile): void {
    const directory = env?.["NODE_V8_COVERAGE"];
    if (directory === undefined || !existsSync(directory)) return;
    for (const name of readdirSync(directory)) {
      // A killed process may leave an incomplete file.
      const { result = [] } = parseJsonObject(readFileSync(join(directory, name))) ?? {};
      for (const script of result as Script[]) {
        const [path] = OWN_SCRIPT.exec(script.url) ?? [];
        if (path === undefined) continue;
        const known = this.#scripts.get(path);
        this.#scripts.set(path, known ? mergeScripts([known, script]) : script);
      }
    }
    rmSync(directory, { recursive: true, maxRetries: 3 });
  }

  /** Writes `.test-output/coverage/index.html`, and resolves with a summary. Blank lines and comments do not count. */
  async report(): Promise<string> {
    const report = new CoverageReport({
      outputDir: projectPath(".test-output/coverage"),
      reports: ["v8"],
      logging: "error",
      sourceFilter: (path) => path.startsWith("agent/"),
      all: { dir: projectPath("agent"), filter: (path) => /(?<!\.d|\/dashboard\/.*)\.ts$/.test(path) },
    });
    await report.add([...this.#scripts].map(([url, script]) => ({ ...script, url, ...readScript(url) })));
    const files = ((await report.generate())?.files ?? []).map(({ sourcePath, summary }) => ({
      path: sourcePath,
      ...summary.lines,
    }));
    const describe = (prefix: string): string => {
      const own = files.filter(({ path }) => path.startsWith(prefix));
      const sum = (key: "covered" | "total"): number => own.reduce((lines, file) => lines + file[key], 0);
      return `${((100 * sum("covered")) / sum("total")).toFixed(1).padStart(7)} % of ${String(sum("total")).padStart(6)} lines  ${prefix}`;
    };
    const folders = new Set(files.map(({ path }) => /^agent\/(?:.*?\/)?/.exec(path)?.[0] ?? "agent/"));
    const least = files
      .toSorted((a, b) => b.total - b.covered - (a.total - a.covered))
      .slice(0, LEAST_COVERED_SHOWN);
    return [
      "\nThe files with the most lines that did not run:",
      ...least.map(({ path }) => describe(path)),
      "Coverage (see .test-output/coverage/index.html):",
      ...[...folders].sort().map(describe),
    ].join("\n");
  }
}

/** Reads a script and its source map. The report needs the sources in the map, which the build leaves out. */
function readScript(path: string) {
  if (path.endsWith(".ts")) return { source: stripTypeScriptTypes(readFileSync(projectPath(path), "utf8")) };
  const sourceMap = JSON.parse(readFileSync(projectPath(`${path}.map`), "utf8"));
  const paths: string[] = sourceMap.sources.map((source: string) =>
    resolve(projectPath(dirname(path)), source),
  );
  return {
    source: readFileSync(projectPath(path), "utf8"),
    sourceMap: {
      ...sourceMap,
      sources: paths.map((each) => relative(projectPath(), each)),
      sourcesContent: paths.map((each) => (existsSync(each) ? readFileSync(each, "utf8") : "")),
    },
  };
}
