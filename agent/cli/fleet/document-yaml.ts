import { isDeepStrictEqual } from "node:util";
import {
  CORE_SCHEMA,
  dump,
  EVENT_ID,
  getScalarValue,
  load,
  mergeTag,
  parseEvents,
  SCALAR_STYLE,
} from "js-yaml";

/** YAML 1.2, and the merge key `<<` of YAML 1.1. */
const SCHEMA = CORE_SCHEMA.withTags(mergeTag);
const FAULTS_SHOWN = 20;

/**
 * Parses an operator's YAML. A plain scalar may be a number, boolean or null only if JSON spells it the same way. Otherwise
 * values such as 00421, 1.10 or +4912345 would be changed silently. Throws an `Error` that lists the lines to correct.
 */
export function parseYaml(text: string): unknown {
  const value = load(text, { schema: SCHEMA });
  const faults: string[] = [];
  // An empty scalar has no position, so the position of its key is used.
  let at = 0;
  for (const event of parseEvents(text, {})) {
    if (event.type !== EVENT_ID.SCALAR) continue;
    at = Math.max(at, event.valueStart);
    const tag = text.slice(event.tagStart, event.tagEnd);
    if (tag === "" ? event.style !== SCALAR_STYLE.PLAIN : tag === "!!str") continue;
    const fault =
      tag === ""
        ? faultOf(getScalarValue(text, event))
        : `the YAML tag ${tag} is not allowed. Remove it, or quote the value`;
    if (fault !== null) faults.push(`line ${text.slice(0, at).split("\n").length}: ${fault}`);
  }
  if (faults.length > 0) throw new Error(faults.slice(0, FAULTS_SHOWN).join("\n"));
  return value;
}

function faultOf(source: string): string | null {
  if (source === "")
    return "missing value (# starts a comment). Quote the value, or write null to remove the key";
  const { value, tag } = SCHEMA.resolveImplicitScalarTag(source);
  const json = JSON.stringify(value);
  if (typeof value === "string" || tag === mergeTag || json === source) return null;
  return `${source} would be read as ${json}. Quote it, or write ${json}`;
}

/** True if `parseYaml` reads `text` as `value`. */
export function isYamlOf(value: unknown, text: string): boolean {
  try {
    return isDeepStrictEqual(parseYaml(text), value);
  } catch {
    return false;
  }
}

/** Formats `value` so that `parseYaml` reads it back. Falls back to JSON if js-yaml spells a number differently, such as 1.e-7. */
export function formatYaml(value: unknown): string {
  const text = dump(value);
  return isYamlOf(value, text) ? text : `${JSON.stringify(value, null, 2)}\n`;
}
