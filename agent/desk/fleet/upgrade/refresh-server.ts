import { existsSync, readFileSync, statSync } from "node:fs";
import { rm } from "node:fs/promises";
import { join } from "node:path";
import { UsageError } from "../../../cli/command.ts";
import { readTextFile } from "../../../cli/read-text-file.ts";
import { float, json, mapOf, object, parseJsonObject, text } from "../../../platform/encoding/codec.ts";
import { replaceFileAt } from "../../../platform/files/atomic-file.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { ACL } from "../directory/server.ts";
import {
  fillTemplate,
  readTemplates,
  recordTemplates,
  SERVER,
  type Server,
  TEMPLATES_FILE,
  type Templates,
  writePrograms,
  writeServerFile,
} from "../directory/server-templates.ts";
import { type Merged, mergeText } from "./merge-text.ts";

/**
 * Each file of `server/` gets a three-way merge of the template that it was made from, the operator's version, and this release's template.
 * The services may be running on these files, so a conflict changes none of them. It goes to `NAME.merge`, which the operator resolves and
 * moves to `NAME`. Once `NAME` has changed, it counts as an edit of the new template. Passwords and certificates have no template.
 */

const MERGE = ".merge";
/** Has the open conflicts, by name: the release's template, and when the operator's file had last been modified. */
const CONFLICTS_FILE = `${SERVER}/conflicts.json`;
const CONFLICTS = json(mapOf(object({ template: text, modifiedMs: float })));

/** Paths in the fleet's directory. */
export interface Refreshed {
  readonly changed: readonly string[];
  /** The files that this release no longer uses. They stay, because the operator has edited them. */
  readonly unused: readonly string[];
}

/** Rejects with `conflict` if the operator must decide something first. An interrupted run can be repeated. */
export async function refreshServer(server: Server): Promise<Refreshed> {
  const { current, ...earlier } = await readTemplates();
  const original = readRecord() ?? earlier[existsSync(join(SERVER, "broker.json")) ? "fe4f2127" : "53a7e0c1"];
  const recorded = { ...original, ...readResolved() };
  const fill = (template = ""): string => fillTemplate(template, server);
  const names = Object.keys(current);
  assertResolved(names);
  const merges = await Array.fromAsync(names, async (name) => ({
    name,
    ...(await mergeFile(name, fill(recorded[name]), fill(current[name]))),
  }));

  // This comes before any change, after which the files would no longer tell which build has written them.
  await recordTemplates(recorded);
  await writeConflicts(
    merges.filter(({ hasConflict }) => hasConflict),
    current,
  );
  assertResolved(names);

  const changed = merges.filter(({ name, text }) => text !== readServerFile(name));
  for (const { name, text } of changed) await writeServerFile(name, text);
  const programs = await writePrograms();
  const dropped = Object.keys(recorded).filter(
    (name) => !names.includes(name) && readServerFile(name) !== null,
  );
  const removed = dropped.filter((name) => readServerFile(name) === fill(recorded[name]));
  for (const name of removed) await rm(join(SERVER, name));
  await recordTemplates(current);
  return {
    changed: [...changed.map(({ name }) => name), ...programs, ...removed].map(pathOf),
    unused: dropped.filter((name) => !removed.includes(name)).map(pathOf),
  };
}

function readRecord(): Templates | null {
  if (!existsSync(TEMPLATES_FILE)) return null;
  const found = parseJsonObject(readTextFile(TEMPLATES_FILE));
  if (found !== null && Object.values(found).every((text) => typeof text === "string"))
    return found as Templates;
  throw new UsageError(`${TEMPLATES_FILE} is damaged. Restore it from your backup, or from the server`);
}

async function writeConflicts(
  conflicts: readonly (Merged & { name: string })[],
  current: Templates,
): Promise<void> {
  if (conflicts.length === 0) return rm(CONFLICTS_FILE, { force: true });
  const describe = (name: string) => ({
    template: current[name] ?? "",
    modifiedMs: statSync(pathOf(name)).mtimeMs,
  });
  await replaceFileAt(
    CONFLICTS_FILE,
    CONFLICTS.encode(new Map(conflicts.map(({ name }) => [name, describe(name)]))).toString(),
  );
  for (const { name, text } of conflicts)
    await replaceFileAt(pathOf(name) + MERGE, text, statSync(pathOf(name)).mode);
}

/** Returns the templates of the conflicts whose files have changed since. Merely deleting a `.merge` file resolves nothing. */
function readResolved(): Templates {
  const conflicts = existsSync(CONFLICTS_FILE) ? CONFLICTS.tryDecode(readFileSync(CONFLICTS_FILE)) : null;
  const resolved = [...(conflicts ?? [])].filter(
    ([name, { modifiedMs }]) => statSync(pathOf(name), { throwIfNoEntry: false })?.mtimeMs !== modifiedMs,
  );
  return Object.fromEntries(resolved.map(([name, { template }]) => [name, template]));
}

function assertResolved(names: readonly string[]): void {
  const open = names.map(pathOf).filter((path) => existsSync(path + MERGE));
  if (open.length === 0) return;
  const lines = [
    "You and this release have changed the same lines, so nothing is upgraded yet.",
    `Resolve the marked lines in each ${MERGE} file, move it into place, and run this command again:`,
    ...open.map((path) => `    mv ${path}${MERGE} ${path}`),
  ];
  throw new TrivetError("conflict", lines.join("\n"));
}

async function mergeFile(name: string, before: string, release: string): Promise<Merged> {
  const yours = readServerFile(name) ?? before;
  if (/^<{7} yours$/m.test(yours))
    throw new TrivetError(
      "conflict",
      `${pathOf(name)} still has the markers of a conflict. Resolve it first.`,
    );
  if (pathOf(name) !== ACL || release === before) return mergeText({ yours, before, release });
  // The commands append the rights of people and teams. Those would conflict with whatever a release appends.
  const blocks = yours.trimEnd().split("\n\n");
  const { issued = [], written = [] } = Object.groupBy(blocks, (block) =>
    /^user \S+@\d+\n/.test(block) ? "issued" : "written",
  );
  const merged = await mergeText({ yours: `${written.join("\n\n")}\n`, before, release });
  return { ...merged, text: merged.text + issued.map((block) => `\n${block}\n`).join("") };
}

/** An editor on Windows may have added a byte order mark and carriage returns, which are no edits. */
function readServerFile(name: string): string | null {
  return existsSync(pathOf(name)) ? readTextFile(pathOf(name)).replace(/^\uFEFF|\r(?=\n)/g, "") : null;
}

function pathOf(name: string): string {
  return `${SERVER}/${name}`;
}
