import {
  BUCKETS,
  type Column,
  type Reference,
  type Row,
  type RowChange,
  type RowValue,
  type TableChange,
} from "../../../core/store/data/row-change.ts";
import { ROWS_TOPIC } from "../../../core/store/data/stream.ts";
import { COLUMNS_MAX } from "../../../core/store/stream/capture-sql.ts";
import {
  bool,
  type Codec,
  checked,
  isJsonObject,
  list,
  literal,
  object,
  optional,
  text,
  uint,
  where,
} from "../../../platform/encoding/codec.ts";
import { parseJson } from "../../../platform/encoding/parse-json.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import { ID_LIMIT, type SentMessage } from "../../../protocol/link/private-message.ts";

type Change = RowChange | TableChange;

const COLLATION_LENGTH_MAX = 20;
const value = checked<RowValue>("a value", isValue);
const row = checked<Row>("a row", (found) => {
  const values = isJsonObject(found) ? Object.values(found) : [];
  return values.length > 0 && values.length <= COLUMNS_MAX && values.every(isValue);
});
const column = object<Column>({ name: text, type: text, id: optional(text), replaces: optional(text) });
const since = where(uint, "a message's id", (id) => id < ID_LIMIT);
const columnsOf = <T>(item: Codec<T>) =>
  where(list(item), "a table's columns", ({ length }) => length <= COLUMNS_MAX);
const reference = object<Reference>({
  columns: list(text),
  table: text,
  to: list(text),
  collations: optional(list(where(text, "a collation", ({ length }) => length <= COLLATION_LENGTH_MAX))),
});
const sums = where(list(uint), "a sum for each bucket", ({ length }) => length === BUCKETS);

const rowid = optional(
  checked<number | bigint>("a rowid", (found) => typeof found === "bigint" || Number.isSafeInteger(found)),
);

const WITH_ROW = object({
  op: literal(["insert", "update", "snapshot"]),
  key: row,
  row,
  rowid,
  newRowid: rowid,
});
const CHANGES = new Map<unknown, Pick<Codec<Change>, "read">>([
  ["insert", WITH_ROW],
  ["update", WITH_ROW],
  ["snapshot", WITH_ROW],
  ["delete", object({ op: literal(["delete"]), key: row, rowid, replaced: optional(bool) })],
  [
    "reset",
    object({
      op: literal(["reset"]),
      columns: columnsOf(column),
      key: columnsOf(text),
      dropped: optional(columnsOf(text)),
      references: optional(list(reference)),
      published: optional(bool),
    }),
  ],
  ["complete", object({ op: literal(["complete"]), since, rows: uint })],
  ["add column", object({ op: literal(["add column"]), column, value })],
  ["checksums", object({ op: literal(["checksums"]), since, rows: uint, columns: columnsOf(text), sums })],
]);

/** Returns null unless the message is about a captured table. A site can sign anything, so a malformed message counts as none. */
export function parseChange({
  topic,
  text,
}: SentMessage): { readonly table: string; readonly change: Change } | null {
  if (text === null || !topic.startsWith(ROWS_TOPIC)) return null;
  try {
    const found = parseJson(text.toWellFormed());
    const change = isJsonObject(found) ? CHANGES.get(found["op"])?.read(found) : undefined;
    // See `topicOf`.
    const table = topic.slice(ROWS_TOPIC.length).replace(/%2[35BF]/g, decodeURIComponent);
    return change ? { table, change } : null;
  } catch (error) {
    if (isTrivetError(error)) return null;
    throw error;
  }
}

function isValue(found: unknown): boolean {
  if (typeof found !== "object" || found === null) return typeof found !== "boolean" && found !== undefined;
  const { hex, omitted } = found as Record<string, unknown>;
  return Object.keys(found).length === 1 && (typeof hex === "string" || Number.isSafeInteger(omitted));
}
