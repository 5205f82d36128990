import { isDeepStrictEqual } from "node:util";
import { CORE_SCHEMA, EVENT_ID, getScalarValue, mergeTag, SCALAR_STYLE } from "js-yaml";
import { UsageError } from "../../../cli/command.ts";
import { readTextFile } from "../../../cli/read-text-file.ts";
import { parseYaml } from "../../../core/config/parse-yaml.ts";
import { fieldsOf, parseJsonObject } from "../../../platform/encoding/codec.ts";
import { replaceFileAt } from "../../../platform/files/atomic-file.ts";
import { dump } from "../../../platform/text/format-yaml.ts";
import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import { checkDocument, type FleetDocument } from "../../../protocol/documents/fleet-document.ts";
import { formatVersion } from "../../../protocol/documents/format-version.ts";
import { toText } from "../../../server/fleet/fleet-file.ts";

/** The operator's copy of the fleet-wide document. Commands use this file unless they are given another. */
export const DOCUMENT_FILE = "fleet.yaml";
/** The version assumed for a file that has no `version` field. */
export const UNPUBLISHED = 1;

/** Changes the document in a file. Top-level fields that stay the same keep their comments. */
export async function editDocument(
  path: string,
  change: (document: FleetDocument) => FleetDocument,
): Promise<void> {
  const text = readTextFile(path);
  const before = parseDocument(path, text);
  const changed = Object.entries(checkDocument(change(before)).content).filter(
    ([name, value]) => value !== fieldsOf(before)[name],
  );
  await replaceFileAt(path, withFields(text, Object.fromEntries(changed)));
}

/** Writes the version into the file. Throws `conflict` if the file has been edited since `text` was read. */
export async function recordVersion(path: string, text: string, version: number): Promise<void> {
  if (readTextFile(path) === text) return replaceFileAt(path, withFields(text, { version }));
  throw new TrivetError(
    "conflict",
    `${path} was edited while this command ran. Version ${formatVersion(version)} does not include those edits. Set \`version: ${version}\` in the file.`,
  );
}

/** Sets top-level fields in YAML text. Edits only their lines, to keep the comments. If that fails, reformats the whole text. */
function withFields(text: string, fields: object): string {
  const lineEnd = text.includes("\r\n") ? "\r\n" : "\n";
  let edited = text.replaceAll("\r\n", "\n").replace(/\n?$/, "\n");
  for (const [name, value] of Object.entries(fields)) {
    const block = new RegExp(`^${RegExp.escape(name)}:.*\\n(?:[ -].*\\n)*`, "m");
    const lines = dump({ [name]: value });
    const isFirst = name === "version";
    edited = block.test(edited)
      ? edited.replace(block, () => lines)
      : isFirst
        ? edited.replace(/^fleet:/m, `${lines}$&`)
        : edited + lines;
  }
  const content = { ...(parseExactly(text) as object), ...fields };
  if (isYamlOf(content, edited)) return edited.replaceAll("\n", lineEnd);
  return parseJsonObject(text) ? toText(content) : formatYaml(content);
}

/** Parses a document. Throws `document-refused` if it is invalid or has unknown fields. (A site only warns about unknown fields.) */
export function parseDocument(path: string, text: string): FleetDocument {
  let found: unknown;
  try {
    found = parseExactly(text);
  } catch (error) {
    throw new UsageError(`${path} is invalid. Nothing was published.\n${messageOf(error)}`);
  }
  const { content, notes } = checkDocument({ version: UNPUBLISHED, ...(found as object) });
  if ("rollout" in content)
    throw new UsageError(`${path}: only a rollout may set \`rollout\`. Start from trivet fleet get`);
  if (notes.length > 0)
    throw new TrivetError("document-refused", `Nothing was published. ${path}: ${notes.join("; ")}`);
  return content;
}

/** The YAML 1.2 core schema, plus the merge key `<<` from YAML 1.1. */
const SCHEMA = CORE_SCHEMA.withTags(mergeTag);
const FAULTS_SHOWN = 20;

/**
 * Parses an operator's YAML. An unquoted number, boolean or null must be spelled exactly as in JSON, because YAML would silently change
 * values such as 00421, 1.10 or +4912345. Throws an `Error` that lists the lines to correct.
 */
function parseExactly(text: string): unknown {
  const { documents, events, source } = parseYaml(text, { schema: SCHEMA });
  if (documents.length !== 1) throw new Error("it must have exactly one YAML document");
  const faults: string[] = [];
  // An empty scalar has no position, so the position of its key is used.
  let at = 0;
  for (const [nth, event] of events.entries()) {
    const isDocument = events[nth - 1]?.type === EVENT_ID.DOCUMENT;
    if (event.type !== EVENT_ID.SCALAR || isDocument) continue;
    at = Math.max(at, event.valueStart);
    const tag = source.slice(event.tagStart, event.tagEnd);
    if (tag === "" ? event.style !== SCALAR_STYLE.PLAIN : tag === "!!str") continue;
    const fault =
      tag === ""
        ? findScalarProblem(getScalarValue(source, event))
        : `the YAML tag ${tag} is not allowed. Remove it, or quote the value`;
    if (fault !== null) faults.push(`line ${source.slice(0, at).split("\n").length}: ${fault}`);
    if (faults.length === FAULTS_SHOWN) break;
  }
  if (faults.length > 0) throw new Error(faults.join("\n"));
  return documents[0];
}

function findScalarProblem(source: string): string | null {
  if (source === "")
    return "missing value (# starts a comment). Quote the value, or write null to remove the key";
  const { value, tag } = SCHEMA.resolveImplicitScalarTag(source);
  const json = JSON.stringify(value);
  if (typeof value === "string" || tag === mergeTag || json === source) return null;
  return `${source} would be read as ${json}. Quote it, or write ${json}`;
}

/** True if `parseExactly` reads `text` as `value`. */
function isYamlOf(value: unknown, text: string): boolean {
  try {
    return isDeepStrictEqual(parseExactly(text), value);
  } catch {
    return false;
  }
}

/** Formats `value` so that `parseExactly` reads it back. Falls back to JSON if js-yaml spells a number differently, such as 1.e-7. */
export function formatYaml(value: object): string {
  const text = dump(value);
  return isYamlOf(value, text) ? text : toText(value);
}
