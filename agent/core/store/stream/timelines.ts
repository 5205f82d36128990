import { hash } from "node:crypto";
import { json, list, object, text, withDefault } from "../../../platform/encoding/codec.ts";
import { SqliteError } from "../data/statement-error.ts";
import { ANCESTORS_MAX, STREAM_POSITION, type StreamPosition, type Timeline } from "../data/stream.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import type { SqliteConnection } from "../engine/sqlite-connection.ts";
import { quoteText } from "../sql/sql-tokens.ts";
import { COLUMN_IDS, type ColumnIds } from "./column-ids.ts";

/** The stream remembers this many of its timelines. Messages of earlier ones count as part of the oldest. */
const TIMELINES_MAX = 32;
const ID_LENGTH = 16;

/** Returns the timelines of the stream in `file`, oldest first. */
export function readTimelines(file: DatabaseFile): readonly Timeline[] {
  return JSON.parse(String(file.readMeta("timelines") ?? "[]"));
}

/**
 * Begins a timeline after the message `after`. No other cluster may come up with the same id, so `seed` must be random for the first
 * timeline, and must differ wherever two clusters may continue the same timeline.
 */
export function beginTimeline(
  file: DatabaseFile,
  { after, ancestors }: Omit<Timeline, "id">,
  seed: string,
): void {
  const earlier = readTimelines(file);
  writeTimelines(file, [...earlier, follow(earlier, { after, ancestors }, seed)]);
}

/** Ends a timeline at the position `after`, and moves its later messages to a new one. Returns false if there is nothing to move. */
export function splitTimeline(file: DatabaseFile, after: StreamPosition, seed: string): boolean {
  const all = readTimelines(file);
  const count = 1 + all.findIndex(({ id }) => id === after.timeline);
  const earlier = all.slice(0, count);
  const later = all.slice(count);
  if (count === 0 || after.id >= (later[0]?.after ?? Infinity)) return false;
  const added = follow(earlier, { after: after.id, ancestors: historyAt(earlier, after.id) }, seed);
  writeTimelines(file, [...earlier, added, ...later]);
  return true;
}

function follow(
  earlier: readonly Timeline[],
  { after, ancestors }: Omit<Timeline, "id">,
  seed: string,
): Timeline {
  const id = hash("sha256", `${earlier.at(-1)?.id} ${seed}`).slice(0, ID_LENGTH);
  return { id, after, ancestors: ancestors !== null && ancestors.length <= ANCESTORS_MAX ? ancestors : null };
}

function writeTimelines(file: DatabaseFile, timelines: readonly Timeline[]): void {
  file.writeMeta("timelines", JSON.stringify(timelines.slice(-TIMELINES_MAX)));
}

/** Returns the ancestors of a timeline that would continue the newest of `timelines` after the message `id`. */
export function historyAt(timelines: readonly Timeline[], id: number): readonly StreamPosition[] {
  const newest = timelines.at(-1);
  return newest === undefined ? [] : [...(newest.ancestors ?? []), { timeline: newest.id, id }];
}

/** A backup of a site that captures tables has this table, with one row. Later releases must be able to read it. */
export const ORIGIN_TABLE = "_trivet_origin";

export interface Origin {
  /** The messages whose changes are in the backup. See `Timeline.ancestors`. */
  readonly history: readonly StreamPosition[];
  readonly captured: readonly string[];
  readonly columnIds: readonly ColumnIds[];
}

const ORIGIN = json(
  object<Origin>({
    history: list(STREAM_POSITION),
    captured: list(text),
    columnIds: withDefault(COLUMN_IDS, []),
  }),
);

/** Reads the origin that a backup has recorded. Returns null if there is none, or if someone has edited it beyond recognition. */
export function readSavedOrigin(backup: SqliteConnection): Origin | null {
  if (!hasColumn(backup, ORIGIN_TABLE, "json")) return null;
  return ORIGIN.tryDecode(Buffer.from(String(backup.readValue(`SELECT json FROM ${ORIGIN_TABLE}`))));
}

/** Like `readSavedOrigin`, but `database` may also be an `app.db`. Returns null if that captures no tables. */
export function readOrigin(database: SqliteConnection): Origin | null {
  if (!hasColumn(database, "_trivet_meta", "value") || !hasColumn(database, "_trivet_stream", "id"))
    return readSavedOrigin(database);
  const readList = (key: string) =>
    JSON.parse(String(database.readValue(`SELECT value FROM _trivet_meta WHERE key = '${key}'`) ?? "[]"));
  const last = Number(database.readValue("SELECT max(id) FROM _trivet_stream"));
  try {
    const origin = ORIGIN.read({
      history: historyAt(readList("timelines"), last),
      captured: readList("captured"),
      columnIds: readList("column_ids"),
    });
    return origin.captured.length > 0 ? origin : null;
  } catch (error) {
    // The file may be a damaged `app.db` from the quarantine. Its rows are still worth restoring.
    if (error instanceof SqliteError) throw error;
    return null;
  }
}

function hasColumn(database: SqliteConnection, table: string, column: string): boolean {
  return database.readValue(`SELECT 1 FROM pragma_table_info('${table}') WHERE name = '${column}'`) === 1;
}

export function writeOrigin(backup: SqliteConnection, origin: Origin): void {
  backup.run(`CREATE TABLE ${ORIGIN_TABLE} (json TEXT NOT NULL) STRICT`);
  backup.run(`INSERT INTO ${ORIGIN_TABLE} VALUES (${quoteText(ORIGIN.encode(origin).toString())})`);
}
