import { machine, release, type } from "node:os";
import { LiveSettings } from "../../core/startup/live-settings.ts";
import type { Problem } from "../../core/status/problems.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { systemErrorCode } from "../../platform/files/directory.ts";
import { runProgram } from "../../platform/process/run-program.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { VERSION } from "../../platform/version.ts";
import { isAboutChange } from "../../protocol/reports/change-problems.ts";
import { SETTING_FLAGS } from "../agent-settings.ts";
import { getApi, parseResponse } from "../api-client.ts";
import { resolveApis } from "../api-flags.ts";
import {
  type Command,
  JSON_FLAG,
  type ParsedArguments,
  printNote,
  type TopLevel,
  UsageError,
} from "../command.ts";
import { type Box, readBox, toError } from "./box.ts";
import { type CheckResult, runChecks } from "./checks.ts";
import { isProblem } from "./diagnose.ts";
import { printResults, resultOf } from "./print-results.ts";

export const doctorCommand: TopLevel<Command> = {
  name: "doctor",
  isRemote: true,
  flags: [
    { name: "report", placeholder: "FILE", doc: "also write a file for a bug report, without secrets" },
    { name: "log-file", placeholder: "FILE", doc: "the agent's log, for --report (default: the journal)" },
    JSON_FLAG,
    ...SETTING_FLAGS,
  ],
  examples: {
    "trivet doctor": "checks the installed service (needs root); exits as trivet status --check does",
    "trivet doctor --report report.json": "also saves the status, versions, settings and recent logs",
    "trivet doctor --config my.yaml": "checks an agent that uses my.yaml",
  },
  async run(args) {
    const box = args.site ? null : await readBox(args);
    const results = box ? await runChecks(box) : await fetchResults(args);
    const code = printResults(args, results);
    const path = args.text("report");
    if (box !== null && path !== undefined) {
      await writeReport(path, box, results, args.text("log-file"));
      printNote(
        `Wrote ${path}. It contains the names and addresses of your boxes, so review it before you share it.`,
      );
    }
    return code;
  },
  async tabulate(args) {
    const values = (await fetchResults(args)).map((each) => [resultOf(each), each.check, each.text]);
    return { columns: ["RESULT", "CHECK", "FOUND"], values };
  },
};

const REMOTE_MS = 45_000;

/** Has the agent at a remote site run `doctor` on its box. */
async function fetchResults(args: ParsedArguments): Promise<readonly CheckResult[]> {
  const local = doctorCommand.flags?.find((flag) => flag !== JSON_FLAG && args.has(flag.name));
  if (local !== undefined) throw new UsageError(`--${local.name} does not work with --site`);
  const response = await getApi(resolveApis(args), "/doctor", REMOTE_MS);
  return parseResponse<{ readonly results: readonly CheckResult[] }>(response, "results").results;
}

/**
 * Two measures keep secrets out of a report. First, the report includes nothing from key files, the environment, the text of the settings
 * file, fleet documents or the databases. Second, every string passes through `redact`, because an error may quote its input.
 */

const LOG_LINES = 1_000;
const LOG_TIMEOUT_MS = 10_000;

/** Writes one JSON file that only its owner can read. The log comes from `logFile`, or else from the journal. */
async function writeReport(
  path: string,
  { config, status, score, runningSettings }: Box,
  results: readonly CheckResult[],
  logFile: string | undefined,
): Promise<void> {
  const report = {
    time: new Date().toISOString(),
    versions: { trivet: VERSION, node: process.version, system: `${type()} ${release()} ${machine()}` },
    results: results.map((each) => (isProblem(each) ? withoutQuotes(each) : each)),
    status:
      status instanceof Error
        ? status
        : {
            ...status,
            fleet: status.fleet && { state: status.fleet.state },
            problems: status.problems.map(withoutQuotes),
          },
    score,
    settings: config instanceof Error ? config : new LiveSettings(config, config.withRemote).describe(),
    runningSettings,
    log: await readLog(logFile).catch(toError),
  };
  const clean = (_: string, value: unknown): unknown => {
    if (value instanceof Error) return { skipped: value.message };
    return typeof value === "string" ? redact(value) : value;
  };
  await replaceFileAt(path, `${JSON.stringify(report, clean, 2)}\n`, 0o600).catch((cause: unknown) => {
    const message = `Cannot write the report to ${path} (${systemErrorCode(cause)}). Choose another file.`;
    throw new TrivetError("command-failed", message, { cause });
  });
}

/** A problem of a document or an update may quote the output of an application or a hook, which may contain decrypted secrets. */
function withoutQuotes(problem: Problem): Problem {
  return isAboutChange(problem) ? { ...problem, text: REDACTED } : problem;
}

async function readLog(file: string | undefined): Promise<readonly string[]> {
  const [program, ...args] =
    file === undefined
      ? (["journalctl", "--unit=trivet", `--lines=${LOG_LINES}`, "--output=short-iso", "--quiet"] as const)
      : (["tail", "-n", `${LOG_LINES}`, "--", file] as const);
  const stdout = await runProgram(program, args, { timeoutMs: LOG_TIMEOUT_MS });
  if (stdout === "")
    throw new Error("The log is empty or not readable. Run this as root, or use --log-file.");
  return stdout.trimEnd().split("\n");
}

const REDACTED = "[redacted]";

/** Removes possible secrets from a message: logins and queries in URLs, keys, tokens, and quoted input such as SQL values. */
export function redact(text: string): string {
  return (
    text
      .replace(/:\/\/\S*@/g, `://${REDACTED}@`)
      .replace(/(:\/\/[^\s?]*\?)[^\s"\\]+/g, `$1${REDACTED}`)
      // Keys and tokens have at least 256 bits, in hex, base64url or base64. Node ids are shorter and are kept.
      .replace(/[A-Za-z0-9+/]{43,}=*(?![\w-])|[\w-]{43,}/g, REDACTED)
      // Redact double-quoted text. In a log field such as `reason="..."` the text is a message, so redact only the quotations inside it.
      .replace(/(=?)"((?:\\.|[^"\\])*)"?/g, (_, equals: string, inner: string) =>
        equals ? `="${inner.replace(/\\".*\\"|\\".*/, REDACTED)}"` : REDACTED,
      )
      // Redact single-quoted SQL strings. Keep absolute paths, which Node's error messages also put in single quotes.
      .replace(/(?<![\w/.'])'(?!\/).*'/g, REDACTED)
  );
}
