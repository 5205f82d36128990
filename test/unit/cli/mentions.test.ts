import { readdirSync, readFileSync, statSync } from "node:fs";
import { join } from "node:path";
import { t } from "tap";
import { findCommand, isRemote, withCompanions } from "../../../agent/cli/command.ts";
import { loadCommands } from "../../../agent/commands.ts";
import { REMOTE_FLAGS } from "../../../agent/desk/commands/run-at-sites.ts";
import { projectPath } from "../../harness/project.ts";

const COMMANDS = await loadCommands();

/** Everything that users read or that a box runs. */
const PLACES = [
  "README.md",
  "CHANGELOG.md",
  "CONTRIBUTING.md",
  "SECURITY.md",
  "docs",
  "examples",
  "configs",
  "agent",
  "firmware-hooks",
  "packaging",
  "systemd",
];

/** The program's name, and the rest of its command line. That ends at a shell operator, a quote or the end of a clause. */
const MENTION =
  /(?<![\w/.=:-])(?:dist\/)?trivet(?:\.mjs)?(?: --(?:site|node) \S+)* ([a-z](?:(?![.,:][\s"`])[^\n|;&#()<>`"\\])*)/g;

/** The name under which the collector appears in PostgreSQL. */
const NOT_A_COMMAND = "collector";

/** Returns what is wrong with a command line, or null if its command and its flags exist. */
function findFault(line: string): string | null {
  const words = line.split(/\s+/).map((word) => /^[a-z-]*/.exec(word)?.[0] ?? "");
  const { command, path, rest } = findCommand({ name: "trivet", summary: "", subcommands: COMMANDS }, words);
  if (!("run" in command)) return /^[a-z]/.test(rest[0] ?? "") ? `${path} has no command ${rest[0]}` : null;
  if (command.isPassThrough) return null;
  const flags = [...withCompanions(command.flags), ...(isRemote(command) ? REMOTE_FLAGS : [])];
  const known = ["--help", ...flags.map(({ name }) => `--${name}`)];
  const unknown = rest.find((word) => /^--[a-z]/.test(word) && !known.includes(word));
  return unknown === undefined ? null : `${path} has no flag ${unknown}`;
}

function listFiles(place: string): readonly string[] {
  if (statSync(projectPath(place)).isFile()) return [place];
  return readdirSync(projectPath(place)).flatMap((name) => listFiles(join(place, name)));
}

/** Leaves out what rightly has names that are gone: an earlier release's templates, and the first column of the changelog's tables. */
function readCurrent(file: string): string {
  if (file.startsWith(join("configs/server/earlier"))) return "";
  const text = readFileSync(projectPath(file), "utf8");
  return file === "CHANGELOG.md" ? text.replace(/^\|[^|]*/gm, "") : text;
}

t.test("every command and flag that a document, a message or a script mentions exists", async (t) => {
  const faults = PLACES.flatMap(listFiles).flatMap((file) =>
    Array.from(readCurrent(file).matchAll(MENTION)).flatMap(([, line = ""]) => {
      const fault = line === NOT_A_COMMAND ? null : findFault(line);
      return fault === null ? [] : `${file}: ${fault}`;
    }),
  );
  t.strictSame(faults, []);
});
