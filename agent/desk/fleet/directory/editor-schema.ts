import { existsSync } from "node:fs";
import { type JsonSchema, type OverrideSchemaContext, toJsonSchema } from "@valibot/to-json-schema";
import * as v from "valibot";
import { fieldsOf } from "../../../platform/encoding/codec.ts";
import { replaceFileAt } from "../../../platform/files/atomic-file.ts";
import { FLEET_DOCUMENT } from "../../../protocol/documents/fleet-document.ts";
import { toText } from "../../../server/fleet/fleet-file.ts";

/** The JSON Schema with which editors complete and check the documents in a fleet's directory. */
export const SCHEMA_FILE = "fleet.schema.json";
/** The comment that tells the YAML language server of an editor where the schema is. */
export const SCHEMA_COMMENT = `# yaml-language-server: $schema=./${SCHEMA_FILE}`;

/** Returns the JSON Schema (draft 7) of an operator's file. It lacks the checks that need code, such as those of most settings' values. */
export function editorSchema(): JsonSchema {
  // As in `parseDocument`, a file needs no version, and cannot set `rollout`.
  const { version, rollout: _, ...fields } = FLEET_DOCUMENT.entries;
  const file = v.pipe(
    v.object({ ...fields, version: v.optional(version) }),
    v.title("Trivet fleet document"),
  );
  return toJsonSchema(file, { ignoreActions: ["check", "raw_check"], overrideSchema: forbidOtherFields });
}

/** Makes an editor flag unknown fields, as publishing does. It also leaves out the fields that allow no value, so that none is offered. */
function forbidOtherFields({ valibotSchema, jsonSchema }: OverrideSchemaContext): JsonSchema | undefined {
  if (valibotSchema.type !== "object") return undefined;
  const allowed = Object.entries(jsonSchema.properties ?? {}).filter(
    ([, field]) => !("not" in fieldsOf(field)),
  );
  return { ...jsonSchema, properties: Object.fromEntries(allowed), additionalProperties: false };
}

export function writeEditorSchema(): Promise<void> {
  return replaceFileAt(SCHEMA_FILE, toText(editorSchema()));
}

/** Rewrites the schema if the working directory has one, because it may be that of an earlier release. */
export async function refreshEditorSchema(): Promise<void> {
  if (existsSync(SCHEMA_FILE)) await writeEditorSchema();
}
