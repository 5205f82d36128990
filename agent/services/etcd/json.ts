import { REQUEST_FIELDS_MAX } from "../../core/store/data/kv.ts";
import { KV_EVENT } from "../../core/store/data/kv-messages.ts";
import type { Field, Message } from "../../platform/encoding/protobuf.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { MEMBER, STATUS_RESPONSE } from "./messages.ts";

/** Converts between etcd's protobuf messages and their JSON form (protobuf.dev/programming-guides/json). */

/** The values of each enum field, in the order of their numbers. */
const ENUMS: Readonly<Record<string, readonly unknown[]>> = {
  sortOrder: ["NONE", "ASCEND", "DESCEND"],
  sortTarget: ["KEY", "VERSION", "CREATE", "MOD", "VALUE"],
  result: ["EQUAL", "GREATER", "LESS", "NOT_EQUAL"],
  target: ["VERSION", "CREATE", "MOD", "VALUE", "LEASE"],
  filters: ["NOPUT", "NODELETE"],
  type: ["PUT", "DELETE"],
};
/** etcd's JSON names for response fields, where they are not simply our field name in snake case. */
const NAMES: Readonly<Record<string, string>> = {
  id: "ID",
  ttl: "TTL",
  grantedTtl: "grantedTTL",
  clientUrls: "clientURLs",
  txn: "response_txn",
  range: "response_range",
  put: "response_put",
  deleteRange: "response_delete_range",
};
/** Matches a JSON string, number or punctuation mark. The closing quote is optional, to avoid quadratic time on unterminated strings. */
const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"?|[-\d][-+.\deE]*|[[\]{},]/gs;
/** A field takes up to four tokens. */
const TOKENS_MAX = 4 * REQUEST_FIELDS_MAX;
const DEPTH_MAX = 128;

/** Converts each JSON object in `text` to protobuf. The objects follow each other without commas. Throws `grpc-invalid`. */
export function parseMessages(message: Message<unknown>, text: string): Uint8Array[] {
  try {
    let list = "";
    let copied = 0;
    let depth = 0;
    let tokens = 0;
    // Check the limits before `JSON.parse` runs, and quote long integers, which it would round.
    for (const { 0: token, index } of text.matchAll(TOKEN)) {
      if (token === "{" || token === "[") depth++;
      if (++tokens > TOKENS_MAX || depth > DEPTH_MAX) throw new Error("too many fields or levels");
      const comma = (token === "}" || token === "]") && --depth === 0 ? "," : "";
      list += text.slice(copied, index) + token.replace(/^-?\d{16,20}$/, '"$&"') + comma;
      copied = index + token.length;
    }
    const values: unknown[] = JSON.parse(`[${list}${text.slice(copied)} null]`);
    return values.slice(0, -1).map((json) => message.encode(fromJson(message, json)));
  } catch (error) {
    throw new TrivetError("grpc-invalid", `Invalid JSON request: ${messageOf(error)}.`);
  }
}

/** Converts parsed JSON to a value that `message` can encode. Ignores unknown fields, as etcd does. */
function fromJson(message: Message<unknown>, json: unknown): object {
  if (typeof json !== "object" || json === null || Array.isArray(json)) throw new Error("expected an object");
  const value: Record<string, unknown> = {};
  for (const [name, found] of Object.entries(json)) {
    // Accept snake case and camel case. Also drop "request", because our names for `request_put` and `create_request` omit that word.
    const plain = name.toLowerCase().replace(/_|request/g, "");
    const [key, field] = message.fields.find(([key]) => key.toLowerCase() === plain) ?? [];
    if (key === undefined || field === undefined || found === null) continue;
    if (field.isRepeated !== Array.isArray(found)) throw new Error(`${key} has the wrong type`);
    const parse = (each: unknown): unknown => parseField(key, field, each);
    value[key] = Array.isArray(found) ? found.map(parse) : parse(found);
  }
  return value;
}

function parseField(key: string, { kind: { empty, message } }: Field<unknown>, json: unknown): unknown {
  if (message !== undefined) return fromJson(message(), json);
  if (ENUMS[key]?.includes(json)) return ENUMS[key].indexOf(json);
  const text = typeof json === "object" ? "?" : String(json);
  if (empty === 0 && /^-?\d{1,19}$/.test(text) && BigInt.asIntN(64, BigInt(text)) === BigInt(text))
    return BigInt(text);
  if (empty instanceof Uint8Array && json === text && text.length % 4 === 0 && /^[\w+/-]*={0,2}$/.test(text))
    return Buffer.from(text, "base64");
  if (empty === false && typeof json === "boolean") return json;
  if (empty === "" && typeof json === "string") return json;
  throw new Error(`${key} has an invalid value`);
}

/** Converts a decoded message to its JSON form. Omits the fields that have their default value. */
export function toJson(message: Message<unknown>, value: unknown): Record<string, unknown> {
  // In etcd, only these two messages use camel case for their field names. Their integers are also all unsigned.
  const isCluster = message === STATUS_RESPONSE || message === MEMBER;
  const json: Record<string, unknown> = {};
  for (const [key, { kind }] of message.fields) {
    const found = (value as Record<string, ArrayLike<unknown>>)[key];
    if (!found || found.length === 0) continue;
    const format = (each: unknown): unknown => {
      if (kind.message !== undefined) return toJson(kind.message(), each);
      if (key === "events") return toJson(KV_EVENT, KV_EVENT.decode(each as Uint8Array));
      if (each instanceof Uint8Array) return Buffer.from(each).toString("base64");
      if (typeof each !== "number" && typeof each !== "bigint") return each;
      const isUnsigned = isCluster || key === "clusterId" || key === "memberId";
      return ENUMS[key]?.[Number(each)] ?? String(isUnsigned ? BigInt.asUintN(64, BigInt(each)) : each);
    };
    const name = NAMES[key] ?? (isCluster ? key : key.replace(/[A-Z]/g, "_$&").toLowerCase());
    json[name] = Array.isArray(found) ? found.map(format) : format(found);
  }
  return json;
}
