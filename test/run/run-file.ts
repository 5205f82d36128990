import { spawn } from "node:child_process";
import { once } from "node:events";
import { closeSync, mkdirSync, openSync, readFileSync, rmSync } from "node:fs";
import { dirname, join } from "node:path";
import { projectPath } from "../harness/project.ts";
import { parseTap, type TapReport } from "./parse-tap.ts";

const PRELOAD = new URL("./preload.ts", import.meta.url).href;
/** Spares each process and each thread of a store from stripping the types of the same files again. */
const COMPILE_CACHE = projectPath("node_modules/.cache/compiled");
/** The time that a file gets after its timeout, to report what it was waiting for. */
const KILL_AFTER_MS = 5_000;

export interface TestFile {
  readonly name: string;
  readonly path: string;
  /** Defaults for its environment variables. */
  readonly env?: NodeJS.ProcessEnv;
}

export interface FileOptions {
  readonly env: NodeJS.ProcessEnv;
  readonly timeoutSeconds: number;
  /** Receives the complete output of each file, as `NAME.tap` and `NAME.stderr`. */
  readonly outputDirectory: string;
}

export interface FileResult {
  readonly file: TestFile;
  /** Why the file failed, in a few words. Null if it passed. */
  readonly failure: string | null;
  readonly report: TapReport;
  readonly stderr: string;
  /** The directory with the logs of the file's agents. It is kept only if the file failed. */
  readonly logs: string;
  readonly seconds: number;
}

/** Runs a test file in a process of its own. The file passes only if its report is complete and clean, and it exits with 0 in time. */
export async function runFile(file: TestFile, options: FileOptions): Promise<FileResult> {
  const { env, timeoutSeconds, outputDirectory } = options;
  const output = join(outputDirectory, file.name);
  const logs = `${output}.logs`;
  mkdirSync(dirname(output), { recursive: true });
  // Files, not pipes: an orphan of the test could keep a pipe open for ever.
  const descriptors = [openSync(`${output}.tap`, "w"), openSync(`${output}.stderr`, "w")];
  const startMs = performance.now();
  const child = spawn(process.execPath, ["--no-addons", file.path], {
    cwd: projectPath(),
    env: {
      NODE_COMPILE_CACHE: COMPILE_CACHE,
      ...file.env,
      ...env,
      TEST_LOGS: logs,
      TAP_TIMEOUT: String(timeoutSeconds),
      NODE_OPTIONS: `--import=${PRELOAD}`,
    },
    stdio: ["ignore", ...descriptors, "ipc"],
  });
  for (const descriptor of descriptors) closeSync(descriptor);

  let hasTimedOut = false;
  const expire = (): void => {
    // tap answers SIGALRM with a report, unless its event loop is blocked.
    child.kill(hasTimedOut ? "SIGKILL" : "SIGALRM");
    hasTimedOut = true;
    timer = setTimeout(expire, KILL_AFTER_MS);
  };
  let timer = setTimeout(expire, timeoutSeconds * 1_000);
  // tap sends this message when the file calls `t.setTimeout()`.
  child.on("message", ({ setTimeout: timeoutMs }: { setTimeout?: number }) => {
    if (!timeoutMs || hasTimedOut) return;
    clearTimeout(timer);
    timer = setTimeout(expire, timeoutMs);
  });
  const [code, signal] = await once(child, "exit");
  clearTimeout(timer);

  const seconds = (performance.now() - startMs) / 1_000;
  const report = parseTap(readFileSync(`${output}.tap`, "utf8"));
  const failure = hasTimedOut ? "timed out" : describeFailure(report, code, signal);
  if (failure === null) rmSync(logs, { recursive: true, force: true, maxRetries: 3 });
  return { file, logs, failure, report, stderr: readFileSync(`${output}.stderr`, "utf8").trim(), seconds };
}

function describeFailure(report: TapReport, code: number | null, signal: string | null): string | null {
  if (signal !== null) return `killed by ${signal}`;
  if (report.failed > 0) return `${report.failed} of ${report.failed + report.passed} assertions failed`;
  if (code !== 0) return `exited with code ${code}`;
  return report.isOk ? null : "its report is incomplete";
}
