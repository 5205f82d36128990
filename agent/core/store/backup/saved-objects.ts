import { encodeObjectKey, UID_BYTES } from "../data/objects.ts";
import { LINEAGE_KEY, type ObjectSources, type SavedItem, TOKEN_KIND } from "../data/saved-objects.ts";
import { TIME_ZONE_KEY } from "../data/time-zone.ts";
import type { SqlValue } from "../data/types.ts";
import { type SqliteConnection, withReadOnly } from "../engine/sqlite-connection.ts";
import { withFile, writeWhole } from "../engine/sync-files.ts";

/**
 * The tables in which a backup stores objects, tokens and retained messages. Later releases must be able to read old backups, so they must
 * never change. A backup omits a table that would be empty. `key` is the result of `encodeObjectKey`.
 */
const TABLES = {
  _trivet_objects: "key, body",
  _trivet_tokens: "key, body",
  _trivet_messages: "topic, account, expires, payload, details",
} as const;
type Table = keyof typeof TABLES;

/** An SQL condition on `sqlite_schema` that selects those tables. */
export const IS_OBJECTS_TABLE = `name IN (${Object.keys(TABLES).map((name) => `'${name}'`)})`;

const LIVE_OBJECTS = `(SELECT key, substr(value, ${UID_BYTES + 1}) AS body FROM _trivet_object)`;

/** Adds them to a backup. If `isAlone`, the backup is for nothing else, and has the lineage even without a token. */
export function addObjects(backup: SqliteConnection, sources: ObjectSources, isAlone: boolean): void {
  const { objectsPath, messagesPath, tokensPath, ownKinds } = sources;
  // The zone is Trivet's own object, but what the tables' views and defaults compute depends on it.
  const omitted = ownKinds.filter((kind) => kind !== TIME_ZONE_KEY.kind);
  withReadOnly(backup.wasm, objectsPath, (source) => saveObjects(backup, source, omitted));
  withReadOnly(backup.wasm, messagesPath, (source) => {
    const from = hasTable(source, "_trivet_retained") ? "_trivet_retained" : "_trivet_messages";
    if (hasTable(source, from)) copy(backup, "_trivet_messages", source, from);
  });
  if (tokensPath !== null)
    withReadOnly(backup.wasm, tokensPath, (source) => saveTokens(backup, source, isAlone));
}

export function saveObjects(
  backup: SqliteConnection,
  source: SqliteConnection,
  omitted: readonly string[],
): void {
  const from = findObjects(source, "_trivet_objects");
  if (from !== null) copy(backup, "_trivet_objects", source, `${from} WHERE NOT (${hasKind(omitted)})`);
}

function saveTokens(backup: SqliteConnection, source: SqliteConnection, isAlone: boolean): void {
  const from = findObjects(source, "_trivet_tokens");
  if (from === null) return;
  const tokens = `${from} WHERE ${hasKind([TOKEN_KIND])}`;
  if (!isAlone && source.readValue(`SELECT 1 FROM ${tokens}`) === undefined) return;
  copy(backup, "_trivet_tokens", source, `${tokens} OR key = ${blobOf(encodeObjectKey(LINEAGE_KEY))}`);
}

function findObjects(source: SqliteConnection, table: Table): string | null {
  if (hasTable(source, "_trivet_object")) return LIVE_OBJECTS;
  return hasTable(source, table) ? table : null;
}

function hasKind(kinds: readonly string[]): string {
  const ranges = kinds.map((kind) => `key >= ${blobOf(`${kind}\0`)} AND key < ${blobOf(`${kind}\x01`)}`);
  return ranges.join(" OR ") || "FALSE";
}

function blobOf(value: string | Uint8Array): string {
  return `x'${Buffer.from(value).toString("hex")}'`;
}

function copy(backup: SqliteConnection, table: Table, source: SqliteConnection, from: string): void {
  if (source.readValue(`SELECT 1 FROM ${from}`) === undefined) return;
  backup.run("BEGIN");
  backup.run(`CREATE TABLE ${table} (${TABLES[table]})`);
  backup.insertRows(table, source.eachRow(`SELECT ${TABLES[table]} FROM ${from}`));
  backup.run("COMMIT");
}

function hasTable(database: SqliteConnection, name: string): boolean {
  return database.readValue(`SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = '${name}'`) === 1;
}

/** Writes a line to `path` for each `SavedItem` of a backup. Writes no file if there is none. */
export function unpackObjects(backup: SqliteConnection, path: string): void {
  if (backup.readValue(`SELECT 1 FROM sqlite_schema WHERE ${IS_OBJECTS_TABLE}`) === undefined) return;
  withFile(path, "w", (file) => {
    let end = 0;
    for (const item of readItems(backup))
      end = writeWhole(file, Buffer.from(`${JSON.stringify(item)}\n`), end);
  });
}

function* readItems(backup: SqliteConnection): Generator<SavedItem> {
  const rowsOf = (table: Table) =>
    hasTable(backup, table) ? backup.eachRow(`SELECT ${TABLES[table]} FROM ${table}`) : [];
  for (const is of ["token", "object"] as const)
    for (const row of rowsOf(`_trivet_${is}s`)) {
      const [kind = "", namespace = "", name = ""] = bytesOf(row.readColumn(0)).toString().split("\0");
      yield { is, key: { kind, namespace, name }, body: bytesOf(row.readColumn(1)).toString("base64") };
    }
  for (const row of rowsOf("_trivet_messages")) {
    const account = row.readColumn(1);
    yield {
      is: "message",
      topic: String(row.readColumn(0)),
      account: account === null ? null : String(account),
      expiresMs: Number(row.readColumn(2)) || null,
      payload: bytesOf(row.readColumn(3)).toString("base64"),
      details: bytesOf(row.readColumn(4)).toString("base64"),
    };
  }
}

function bytesOf(value: SqlValue): Buffer {
  return Buffer.from(value instanceof Uint8Array ? value : String(value ?? ""));
}
