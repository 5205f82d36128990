import type { IncomingHttpHeaders } from "node:http";
import { type JsonValue, mapEach, TextPieces, writeJsonTo } from "../../../platform/encoding/write-json.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { ObjectFilter, ObjectReadOptions } from "../../datastore/objects-service.ts";
import { READ_LEVELS } from "../../datastore/sql-service.ts";
import { isInternalKind } from "../../membership/own-kinds.ts";
import type {
  ObjectHead,
  ObjectKey,
  ObjectPrecondition,
  ObjectWrite,
  StoredObject,
} from "../../store/data/objects.ts";
import { type ApiRequest, decodePathPart, type RequestTarget, readBody } from "../http/api-request.ts";
import { type ApiResponse, JSON_HEADERS, jsonText } from "../http/api-response.ts";
import type { QueryString } from "../http/query-string.ts";
import { parseTimeoutMs, type RouteContext, runRead } from "./route-context.ts";

const LIST_LIMIT = 500;
const BYTES_HEADERS = { ...JSON_HEADERS, "content-type": "application/octet-stream" } as const;

/** `GET /objects/KIND/NAMESPACE/NAME` */
export async function getObject(api: RouteContext, { target, parameters }: ApiRequest) {
  const key = parseObjectKey(target);
  const { object } = await read(api, parameters, (options) => api.objects.get(key, options));
  if (object === null) {
    throw new TrivetError(
      "no-such-object",
      `There is no ${key.kind} ${JSON.stringify(key.name)} in this namespace.`,
    );
  }
  const { body, revision, createdRevision, uid } = object;
  const headers = {
    etag: formatEtag(revision),
    "trivet-uid": uid,
    "trivet-created-revision": String(createdRevision),
    ...BYTES_HEADERS,
  };
  return { status: 200, headers, body } satisfies ApiResponse;
}

/** `GET /objects/KIND[/NAMESPACE]` returns `{"revision", "objects", "after"}`. If more pages may follow, `after` is the next cursor. */
export async function listObjects(
  api: RouteContext,
  { target, parameters }: ApiRequest,
): Promise<ApiResponse> {
  const { kind, namespace } = parseObjectPath(target);
  if (kind === undefined)
    throw new TrivetError(
      "bad-parameter",
      "Specify a kind to list (/objects/KIND), or watch all objects (/objects?watch).",
    );
  const after = parameters.text("after");
  const wanted = {
    kind,
    limit: Math.min(parameters.integer("limit", 1) ?? LIST_LIMIT, LIST_LIMIT),
    ...(namespace === undefined ? {} : { namespace }),
    ...(after === undefined ? {} : { after: parseAfter(after) }),
  };
  const list = await read(api, parameters, (options) => api.objects.list({ ...wanted, ...options }));
  const last = list.isComplete ? undefined : list.objects.at(-1);
  const page = {
    revision: list.revision,
    objects: mapEach(list.objects, objectToJson),
    after: last && formatAfter(last),
  };
  const text = new TextPieces();
  writeJsonTo(text, page, parameters.flag("pretty") ? 4 : 0);
  text.add("\n");
  return jsonText(text);
}

/** `PUT` or `DELETE /objects/KIND/NAMESPACE/NAME` */
export function writeObject(
  { objects, limits, budget }: RouteContext,
  { incoming, target, parameters }: ApiRequest,
): Promise<ApiResponse> {
  const key = parseObjectKey(target);
  if (isInternalKind(key.kind)) throw ownKind(key.kind);
  const session = parameters.session();
  const revision = parsePrecondition(incoming.headers, parameters);
  const timeoutMs = parseTimeoutMs(parameters, limits, "requestTimeoutMs");
  return budget.run(async (claim) => {
    const write: ObjectWrite =
      incoming.method === "DELETE"
        ? { kind: "delete", key, revision }
        : { kind: "put", key, body: await readBody(incoming, limits.bodyBytesMax, claim), revision };
    const written = await objects.write([write], { session, timeoutMs });
    const [uid] = written.uids;
    const headers =
      write.kind === "put" ? { etag: formatEtag(written.revision), ...JSON_HEADERS } : JSON_HEADERS;
    return { status: 200, headers, body: `${JSON.stringify({ revision: written.revision, uid })}\n` };
  });
}

function read<T>(
  api: RouteContext,
  parameters: QueryString,
  run: (options: ObjectReadOptions) => Promise<T>,
): Promise<T> {
  const level = parameters.choice("level", READ_LEVELS, "linearizable");
  const timeoutMs = parseTimeoutMs(parameters, api.limits, "queryTimeoutMs");
  return api.budget.run(() => runRead(api, () => run({ level, timeoutMs })));
}

function ownKind(kind: string): TrivetError {
  return new TrivetError(
    "reserved-kind",
    `Objects of kind ${kind} are read-only. Nothing was changed. To remove a node, use \`trivet node leave\` or \`trivet node remove\`.`,
  );
}

/**
 * Returns the precondition of a write (RFC 9110 13.1):
 * - the revision for `If-Match: "12"` or `?revision=12`;
 * - "any" for `If-Match: *`;
 * - 0 for `If-None-Match: *` or `?revision=0`, which means that the object must not exist;
 * - null for an unconditional write.
 */
function parsePrecondition(headers: IncomingHttpHeaders, parameters: QueryString): ObjectPrecondition {
  const { "if-match": match, "if-none-match": noneMatch } = headers;
  const revision = parameters.integer("revision", 0);
  const given = [match, noneMatch, revision].filter((value) => value !== undefined);
  if (given.length > 1) throw badPrecondition("use only one of If-Match, If-None-Match and revision");
  if (revision !== undefined) return revision;
  if (match === "*") return "any";
  if (match !== undefined) {
    const found = /^"([1-9]\d{0,15})"$/.exec(match)?.[1];
    if (found === undefined || !Number.isSafeInteger(Number(found)))
      throw badPrecondition('If-Match must be * or the ETag of one revision, such as "12"');
    return Number(found);
  }
  if (noneMatch === undefined) return null;
  if (noneMatch !== "*") throw badPrecondition("If-None-Match must be * for a write");
  return 0;
}

function formatEtag(revision: number): string {
  return `"${revision}"`;
}

function badPrecondition(reason: string): TrivetError {
  return new TrivetError("bad-parameter", `Invalid precondition: ${reason}.`);
}

/** Stands for the empty namespace in a URL path, to avoid two slashes in a row. */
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

/** Parses `/objects/KIND/NAMESPACE/NAME`. The router has checked that all segments are present. */
function parseObjectKey(target: RequestTarget): ObjectKey {
  return { kind: "", namespace: "", name: "", ...parseObjectPath(target) };
}

/** Parses a pagination cursor: `NAMESPACE/NAME`, percent-encoded as in a path. */
function parseAfter(text: string): { readonly namespace: string; readonly name: string } {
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
function formatAfter({ namespace, name }: ObjectKey): string {
  const first = namespace === "" ? NO_NAMESPACE : encodeURIComponent(namespace);
  return `${first}/${encodeURIComponent(name)}`;
}

/** Converts an object to JSON. Its body is arbitrary bytes, so it is encoded as base64. A deleted object has no body. */
export function objectToJson(object: StoredObject | ObjectHead): JsonValue {
  const { kind, namespace, name, uid, revision, createdRevision } = object;
  const body = "body" in object ? Buffer.from(object.body).toString("base64") : undefined;
  return { kind, namespace, name, uid, revision, createdRevision, body };
}
