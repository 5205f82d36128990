import type { Dialect, Transaction } from "./database.ts";
import { convertToVersion2 } from "./version-2.ts";
import { convertToVersion3 } from "./version-3.ts";

export interface Migration {
  statements(dialect: Dialect): readonly string[];
  /** The columns that the statements create, by table. They tell which version a database really has. */
  readonly adds: Readonly<Record<string, string>>;
  /** Runs after the statements, and changes what SQL alone cannot. */
  convert?(transaction: Transaction): Promise<void>;
}

/**
 * The collector's own tables, as docs/head-office.md describes them. Once released, a migration never changes, and `schema.test.ts` has its
 * hash. Add a new one instead, also for a change to `OWN_COLUMNS` or to the JSON in these tables.
 */
export const MIGRATIONS: readonly Migration[] = [
  {
    statements: ({ types: { integer, real, blob, json, time }, serialKey, partitionedByReceipt }) => [
      // The partitions follow head office's clock, because a site could create any number of them with its own.
      `CREATE TABLE trivet_message (site text NOT NULL, timeline text NOT NULL, id ${integer} NOT NULL, at ${time} NOT NULL,
      received_at ${time} NOT NULL, topic text NOT NULL, payload ${json}, bytes ${blob}) ${partitionedByReceipt}`,
      "CREATE INDEX trivet_message_by_site ON trivet_message (site, received_at)",
      // See `SiteStream`.
      `CREATE TABLE trivet_stream (site text PRIMARY KEY, batches ${integer} NOT NULL DEFAULT 0, received_at ${time},
      backlog ${integer} NOT NULL DEFAULT 0, created_tables ${integer} NOT NULL DEFAULT 0, created_columns ${integer} NOT NULL DEFAULT 0,
      timelines text NOT NULL DEFAULT '[]', tables text NOT NULL DEFAULT '[]')`,
      // The messages of a transaction whose end has not arrived yet, one row for each batch.
      `CREATE TABLE trivet_held (site text, timeline text, last ${integer}, messages text NOT NULL, PRIMARY KEY (site, timeline, last))`,
      // `rank` is lowest for the worst site.
      `CREATE TABLE trivet_site (site text PRIMARY KEY, health text NOT NULL, state text NOT NULL, rank ${real} NOT NULL, problems ${json} NOT NULL,
      checked_at ${time} NOT NULL, document text, agent text, software text, report ${json})`,
      `CREATE TABLE trivet_event (id ${serialKey}, site text NOT NULL, at ${time} NOT NULL, event text NOT NULL)`,
      "CREATE INDEX trivet_event_by_site ON trivet_event (site, id)",
    ],
    adds: {
      trivet_message: "site timeline id at received_at topic payload bytes",
      trivet_stream: "site batches received_at backlog created_tables created_columns timelines tables",
      trivet_held: "site timeline last messages",
      trivet_site: "site health state rank problems checked_at document agent software report",
      trivet_event: "id site at event",
    },
  },
  {
    statements: ({ types: { integer, blob, json, time }, serialKey }) => [
      // The messages that only a stolen key has vouched for.
      `CREATE TABLE trivet_set_aside (site text NOT NULL, timeline text NOT NULL, id ${integer} NOT NULL, at ${time} NOT NULL,
      received_at ${time} NOT NULL, topic text NOT NULL, payload ${json}, bytes ${blob})`,
      // See `history.ts`.
      `CREATE TABLE trivet_history (id ${serialKey}, site text NOT NULL, name text NOT NULL, stored_at ${time} NOT NULL,
      replaced_at ${time} NOT NULL, content text NOT NULL)`,
      "CREATE INDEX trivet_history_by_site ON trivet_history (site, replaced_at)",
      "CREATE INDEX trivet_history_by_name ON trivet_history (site, name, replaced_at)",
      // See `undone.ts`.
      `CREATE TABLE trivet_undone (site text NOT NULL, table_name text NOT NULL, key text NOT NULL, undone_at ${time} NOT NULL,
      lost ${json}, restored ${json})`,
      "CREATE INDEX trivet_undone_by_site ON trivet_undone (site, undone_at)",
      // See `reference-index.ts`.
      `CREATE TABLE trivet_reference (site text, target text, child text, key text, born ${integer}, changed ${integer} NOT NULL,
      PRIMARY KEY (site, target, child, key, born))`,
      // The tables that the collector has created for the sites.
      "CREATE TABLE trivet_table (name text PRIMARY KEY)",
      "ALTER TABLE trivet_stream ADD COLUMN keys text NOT NULL DEFAULT '[]'",
      // A column that is added as NOT NULL needs a default.
      `ALTER TABLE trivet_held ADD COLUMN received_at ${time} NOT NULL DEFAULT '1970-01-01T00:00:00.000Z'`,
      "UPDATE trivet_held SET received_at = s.received_at FROM trivet_stream AS s WHERE s.site = trivet_held.site",
      `ALTER TABLE trivet_site ADD COLUMN apps ${json}`,
      "ALTER TABLE trivet_site ADD COLUMN roster text",
      // See `site-history.ts`.
      "ALTER TABLE trivet_event ADD COLUMN cause text",
      `ALTER TABLE trivet_event ADD COLUMN ended_at ${time}`,
    ],
    adds: {
      trivet_set_aside: "site timeline id at received_at topic payload bytes",
      trivet_history: "id site name stored_at replaced_at content",
      trivet_undone: "site table_name key undone_at lost restored",
      trivet_reference: "site target child key born changed",
      trivet_table: "name",
      trivet_stream: "keys",
      trivet_held: "received_at",
      trivet_site: "apps roster",
      trivet_event: "cause ended_at",
    },
    convert: convertToVersion2,
  },
  {
    statements: ({ types: { integer, blob }, serialKey }) => [
      `CREATE TABLE trivet_purge (site text, name text, began ${integer}, digest text, born ${integer}, key text NOT NULL,
      PRIMARY KEY (site, name, began, digest, born))`,
      // See `large-values.ts`. `asked` is NULL once the site has answered for the row's last message.
      `CREATE TABLE trivet_value (id ${serialKey}, site text NOT NULL, name text NOT NULL, born ${integer} NOT NULL, field text NOT NULL,
      key text NOT NULL, place text NOT NULL, asked ${integer}, digest text, received ${integer} NOT NULL DEFAULT 0,
      is_stored ${integer} NOT NULL DEFAULT 0, UNIQUE (site, name, born, field))`,
      "CREATE INDEX trivet_value_wanted ON trivet_value (site, name, id) WHERE asked IS NOT NULL",
      `CREATE TABLE trivet_part (value ${integer}, start ${integer}, bytes ${blob} NOT NULL, PRIMARY KEY (value, start))`,
    ],
    adds: {
      trivet_purge: "site name began digest born key",
      trivet_value: "id site name born field key place asked digest received is_stored",
      trivet_part: "value start bytes",
    },
    convert: convertToVersion3,
  },
  {
    statements: ({ types: { integer, blob, time }, serialKey }) => [
      // See `renumbered.ts`. The table describes only each site's last transaction, and its digests have changed.
      "DROP TABLE trivet_purge",
      `CREATE TABLE trivet_purge (site text, name text, began ${integer}, digest text, op text, born ${integer}, key text NOT NULL,
      PRIMARY KEY (site, name, began, digest, op, born))`,
      // See `old-values.ts`.
      `CREATE TABLE trivet_old_value (id ${serialKey}, site text NOT NULL, name text NOT NULL, key text NOT NULL, born ${integer} NOT NULL,
      field text NOT NULL, replaced_at ${time} NOT NULL, bytes ${blob})`,
      "CREATE INDEX trivet_old_value_by_site ON trivet_old_value (site, replaced_at)",
    ],
    adds: {
      trivet_purge: "op",
      trivet_old_value: "id site name key born field replaced_at bytes",
    },
  },
];
