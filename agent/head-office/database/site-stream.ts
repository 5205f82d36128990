import type { StreamPosition } from "../../core/store/data/stream.ts";
import { quoteText } from "../../core/store/sql/sql-tokens.ts";
import { type Batch, ID_LIMIT, type Receipt } from "../../services/fleet/private-message.ts";
import type { Cells, Transaction } from "./database.ts";
import type { Span } from "./row-set.ts";
import type { Verified } from "./views.ts";

/** A site that was restored every week for twenty years stays below this. A position must remain a safe integer. */
const TIMELINES_MAX = 1_024;
/** A site remembers fewer of its timelines than this, so older ones are of no use in a receipt. */
const RECEIPT_TIMELINES_MAX = 64;
/** A site captures at most half as many tables at a time. A table whose state is forgotten only needs a snapshot. */
const TABLES_MAX = 200;
/** A receipt must fit into a packet. */
const SCANS_MAX = 20;

/** What head office knows about one table of one site. */
export interface TableState {
  /** The table's name at the site, in lower case. */
  readonly table: string;
  /** The timeline whose history the rows reflect, or null if that is unknown. */
  timeline: string | null;
  /** True if the rows need a snapshot that has not begun yet. */
  isStale: boolean;
  /** The time of a restore, until the end of its snapshot. Otherwise null. */
  restoredAt: string | null;
  /** The columns of the key, as they are named at head office. Empty if they are unknown. */
  key: readonly string[];
  /** True from a change of the key until the end of its snapshot. The old rows may then not match the new ones. */
  hasNewKey: boolean;
  /** The running snapshot: the id of its reset, and the number of rows so far. */
  snapshot: { readonly since: number; rows: number } | null;
  /** The number of snapshots in a row that were incomplete. */
  failures: number;
  /** The running `trivet fleet verify`. `buckets` is empty until the checksums have been compared, and then has those that differ. */
  check: { buckets: readonly number[]; repaired: number } | null;
  verified: Verified | null;
  problem: string | null;
}

export interface TimelineState {
  readonly timeline: string;
  /** The id up to which head office has the timeline's messages. */
  id: number;
  /** The id and the time of the last message that was stored, or null. */
  newest: readonly [id: number, at: number] | null;
  /** True if `trivet_held` has messages of this timeline. */
  isHeld: boolean;
}

/** One site's row of `trivet_stream`, for the time of one transaction. */
export class SiteStream {
  readonly site: string;
  /** Counts the batches that have arrived. If it ever goes down, the database was restored. */
  batches: number;
  backlog: number;
  receivedAt: string | null;
  /** The numbers of tables and columns that exist because of this site. */
  readonly created: { tables: number; columns: number };
  /** In the order in which they became known. */
  readonly #timelines: TimelineState[];
  #tables: readonly TableState[];
  readonly #storedTables: string;

  private constructor([site, batches, backlog, receivedAt, tables, columns, timelines, states]: Cells) {
    this.site = `${site}`;
    [this.batches, this.backlog] = [Number(batches), Number(backlog)];
    this.receivedAt = receivedAt ? `${receivedAt}` : null;
    this.created = { tables: Number(tables), columns: Number(columns) };
    this.#timelines = JSON.parse(`${timelines}`);
    this.#storedTables = `${states}`;
    this.#tables = JSON.parse(this.#storedTables);
  }

  /** Reads the sites' rows, and locks them. Two collectors may therefore get the same batch, and only one stores it. */
  static async lock(
    transaction: Transaction,
    sites: readonly string[],
  ): Promise<ReadonlyMap<string, SiteStream>> {
    const names = sites.toSorted().map(quoteText);
    await transaction.query(
      `INSERT INTO trivet_stream (site) VALUES ${names.map((name) => `(${name})`)} ON CONFLICT DO NOTHING`,
    );
    return SiteStream.read(transaction, sites, transaction.dialect.forUpdate);
  }

  /** Leaves out the sites that have never sent a batch. */
  static async read(
    { query }: Transaction,
    sites: readonly string[],
    end = "",
  ): Promise<ReadonlyMap<string, SiteStream>> {
    const rows =
      await query(`SELECT site, batches, backlog, received_at, created_tables, created_columns, timelines, tables
      FROM trivet_stream WHERE site IN (${sites.map(quoteText)}) ORDER BY site ${end}`);
    return new Map(rows.map((row) => [`${row[0]}`, new SiteStream(row)]));
  }

  static async save({ queryEach }: Transaction, streams: readonly SiteStream[]): Promise<void> {
    const toCells = (stream: SiteStream): Cells => {
      const { site, batches, backlog, receivedAt, created } = stream;
      const tables = JSON.stringify(stream.#tables);
      const counts = [batches, backlog, created.tables, created.columns].map(String);
      return [
        site,
        ...counts,
        receivedAt,
        JSON.stringify(stream.#timelines),
        tables === stream.#storedTables ? null : tables,
      ];
    };
    await queryEach(
      (
        v,
      ) => `UPDATE trivet_stream SET (batches, backlog, created_tables, created_columns, received_at, timelines, tables)
        = (c1, c2, c3, c4, c5, c6, coalesce(c7, tables)) FROM ${v} WHERE site = c0`,
      ["text", "integer", "integer", "integer", "integer", "time", "text", "text"],
      streams.map(toCells),
    );
  }

  get tables(): readonly TableState[] {
    return this.#tables;
  }

  /** True if head office has all messages up to `position`. */
  has(position: StreamPosition | null): boolean {
    if (position === null) return true;
    return position.id <= (this.#timelines.find(({ timeline }) => timeline === position.timeline)?.id ?? 0);
  }

  /** Returns a timeline's state, and whether it is new. Returns null if the site has too many. */
  enter(timeline: string): { readonly state: TimelineState; readonly isNew: boolean } | null {
    const known = this.#timelines.find((each) => each.timeline === timeline);
    if (known) return { state: known, isNew: false };
    if (this.#timelines.length >= TIMELINES_MAX) return null;
    const state = { timeline, id: 0, newest: null, isHeld: false };
    this.#timelines.push(state);
    return { state, isNew: this.#timelines.length > 1 };
  }

  /** Combines a timeline and a message's id into one number, which is unique for the site. It is negative for an unknown timeline. */
  positionOf({ timeline, id }: StreamPosition): number {
    return (
      this.#timelines.findIndex((each) => each.timeline === timeline) * ID_LIMIT + Math.min(id, ID_LIMIT - 1)
    );
  }

  /** Returns the positions of the messages whose changes are in the site's data, on the timeline of this batch. */
  historyOf({ timeline, ancestors }: Batch): readonly Span[] {
    return [...(ancestors ?? []), { timeline, id: ID_LIMIT }].map((end) => [
      this.positionOf({ ...end, id: 0 }),
      this.positionOf(end),
    ]);
  }

  /** Returns a table's state, and creates it if there is none. `table` is in lower case. */
  stateOf(table: string): TableState {
    const known = this.#tables.find((each) => each.table === table);
    if (known) return known;
    const state: TableState = {
      ...{ table, timeline: null, isStale: true, restoredAt: null, key: [], hasNewKey: false },
      ...{ snapshot: null, failures: 0, check: null, verified: null, problem: null },
    };
    this.#tables = [...this.#tables, state].slice(-TABLES_MAX);
    return state;
  }

  receipt(outcome: "stored" | "gap", { previous }: Batch): Receipt {
    const scans = this.#tables.flatMap(({ table, isStale, check }) =>
      isStale || check ? { table, buckets: isStale ? null : (check?.buckets ?? null) } : [],
    );
    return {
      outcome,
      positions: outcome === "gap" || previous === null ? this.#timelines.slice(-RECEIPT_TIMELINES_MAX) : [],
      scans: scans.slice(-SCANS_MAX),
      problem: this.#tables.find(({ problem }) => problem !== null)?.problem ?? null,
    };
  }
}
