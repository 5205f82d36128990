import { TrivetError } from "../../platform/trivet-error.ts";
import type { ObjectFilter } from "../../replica/objects-service.ts";
import { decodePathPart, type RequestTarget } from "../http/api-request.ts";
import type { ObjectChange, ObjectHead, ObjectKey, ObjectList, StoredObject } from "../http/service-types.ts";
import { type JsonValue, mapEach, TextPieces, writeJson, writeJsonTo } from "../http/write-json.ts";

/** Stands for the empty namespace in a path, which would otherwise contain two slashes in a row. */
const NO_NAMESPACE = "-";

/** Parses `/objects[/KIND[/NAMESPACE[/NAME]]]` into a filter. */
export function parseObjectPath({ segments }: RequestTarget): ObjectFilter {
  const [kind, namespace, name] = segments.slice(1);
  return {
    ...(kind === undefined ? {} : { kind }),
    ...(namespace === undefined ? {} : { namespace: namespace === NO_NAMESPACE ? "" : namespace }),
    ...(name === undefined ? {} : { name }),
  };
}

/** Parses a path that includes the name. Throws `bad-parameter` for a shorter one. */
export function parseObjectKey(target: RequestTarget): ObjectKey {
  const { kind, namespace, name } = parseObjectPath(target);
  if (kind !== undefined && namespace !== undefined && name !== undefined) return { kind, namespace, name };
  throw new TrivetError("bad-parameter", "The object path must be /objects/KIND/NAMESPACE/NAME.");
}

/** Parses a pagination cursor: `NAMESPACE/NAME`, percent-encoded as in a path. */
export function parseAfter(text: string): { readonly namespace: string; readonly name: string } {
  const [namespace, name, ...rest] = text.split("/").map(decodePathPart);
  if (namespace === undefined || name === undefined || rest.length > 0) {
    throw new TrivetError(
      "bad-parameter",
      'The "after" parameter must be the NAMESPACE/NAME of the last object on the previous page.',
    );
  }
  return { namespace: namespace === NO_NAMESPACE ? "" : namespace, name };
}

/** The inverse of `parseAfter`. */
function formatAfter({ namespace, name }: { readonly namespace: string; readonly name: string }): string {
  const first = namespace === "" ? NO_NAMESPACE : encodeURIComponent(namespace);
  return `${first}/${encodeURIComponent(name)}`;
}

/** Encodes `{"revision", "objects", "after"}`. `after` is the cursor for the next page, and is present only if there may be one. */
export function encodeObjectList(list: ObjectList, indent: number): TextPieces {
  const last = list.isComplete ? undefined : list.objects.at(-1);
  const body = {
    revision: list.revision,
    objects: mapEach(list.objects, objectToJson),
    after: last === undefined ? undefined : formatAfter(last),
  };
  const text = new TextPieces();
  writeJsonTo(text, body, indent);
  text.add("\n");
  return text;
}

/** One line of a watch: `{"revision", "events": [{"type", "object"}]}`. */
export function encodeObjectChange({ revision, events }: ObjectChange): string {
  const list = events.map(({ type, object }) => ({ type, object: objectToJson(object) }));
  return `${writeJson({ revision, events: list })}\n`;
}

/** The body is arbitrary bytes, so it is encoded as base64. A deleted object has no body. */
function objectToJson(object: StoredObject | ObjectHead): JsonValue {
  const { kind, namespace, name, uid, revision, createdRevision } = object;
  const body = "body" in object ? Buffer.from(object.body).toString("base64") : undefined;
  return { kind, namespace, name, uid, revision, createdRevision, body };
}
