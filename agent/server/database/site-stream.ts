import type { StreamPosition } from "../../core/store/data/stream.ts";
import { quoteText } from "../../core/store/sql/sql-tokens.ts";
import { invariant } from "../../platform/invariant.ts";
import { count } from "../../platform/text/count.ts";
import {
  type Batch,
  ID_LIMIT,
  type Receipt,
  type SentMessage,
  type ValueRequest,
} from "../../protocol/link/private-message.ts";
import { NO_SCHEMA, type Redirects, type SiteSchema } from "./columns/site-schema.ts";
import type { Cells, Transaction } from "./database.ts";
import { addHistory, type OldVersion, pruneHistory, readValueAt, type SiteValue } from "./history.ts";
import { type KeyChange, type Move, Relations } from "./keys/relations.ts";
import type { Verified } from "./reports/views.ts";
import type { Answer } from "./rows/doubles.ts";
import type { Bookmark } from "./rows/job.ts";
import type { Span } from "./rows/stored-row.ts";

/** A site that was restored every week for twenty years stays below this. With `all`, a position is still a safe integer. */
const TIMELINES_MAX = { eachKey: 1_024, all: 8_192 };
/** A site's history is pruned once in this many batches. */
const PRUNING_BATCHES = 64;
/** A site remembers fewer of its timelines than this, so older ones are of no use in a receipt. */
const RECEIPT_TIMELINES_MAX = 64;
/** A site captures at most half as many tables at a time. A table whose state is forgotten only needs a snapshot. */
const TABLES_MAX = 200;
/** A receipt must fit into a packet. */
const SCANS_MAX = 20;

/** What head office knows about one table of one site. `trivet_stream` stores these fields by name. */
export interface TableState {
  /** The table's name at the site, in lower case. */
  readonly table: string;
  /** The timeline of the last message about the table, or null. */
  timeline: string | null;
  /** The timeline whose lineage the rows reflect once the `pending` passes are done. `wasComplete` is false if a snapshot was due before it. */
  followed: {
    readonly timeline: string;
    readonly pending: ("leave" | "return")[];
    readonly wasComplete: boolean;
  } | null;
  /** Change it with `SiteStream.setSchema`. */
  readonly schema: SiteSchema;
  /** The result of `findPossibleRenames`. */
  doubts: Redirects;
  /** See `findQuestion`. */
  question: string | null;
  /** What the children of this table have yet to follow, oldest first. */
  readonly moves: Move[];
  /** A hash of the foreign keys for which `trivet_reference` has this table's rows, or null. */
  indexed: string | null;
  /** True if a join to this table may match the wrong row, until a person has run `trivet fleet verify`. */
  isAmbiguous: boolean;
  /** The columns of the key in which values of different types have looked alike, such as 1 and '1'. See `showKeys`. */
  mixed?: readonly string[];
  /** True once all rows show their parents' spellings. See `Spellings`. */
  isSpelled?: true | undefined;
  /** What a transaction that is only partly applied has done to the keys that children refer to. */
  keyChanges?: readonly KeyChange[] | undefined;
  /** The number of rows that are marked as doubles. */
  doubles?: number;
  /** What a person wants done with those rows, until that is done. */
  answer?: Answer | undefined;
  /** The transactions that have marked rows of this table's parents, each by its first position. See `inherit-marks.ts`. */
  toInherit?: number[] | undefined;
  /** Those that the running round has taken from there. */
  inheriting?: readonly number[] | undefined;
  /** The positions from `Source.onGuessed`. They move to `toInherit` once the snapshots of the table's parents have ended. */
  guesses?: readonly number[] | undefined;
  /** The position at which `Source.onAdded` was first called since the last whole snapshot. */
  addedSince?: number | undefined;
  /** Present if `Source.onMissedPurge` was called since the last whole snapshot. */
  hasMissedPurge?: true | undefined;
  /** Missing unless head office is waiting for large values. They are "unavailable" if the site's release cannot send them. */
  values?: "wanted" | "unavailable" | undefined;
  /** True if the rows need a snapshot that has not begun yet. */
  isStale: boolean;
  /** The time of a restore, until the end of its snapshot. Otherwise null. */
  restoredAt: string | null;
  /** True from a change of the key until the end of its snapshot. The old rows may then not match the new ones. */
  hasNewKey: boolean;
  /** The running snapshot: the id of its reset, the number of rows so far, and the position of the transaction that has made it necessary. */
  snapshot: { readonly since: number; rows: number; readonly transaction?: number } | null;
  /** The id of the first reset on this timeline for which no snapshot has arrived whole, or null. */
  firstReset: number | null;
  /** What has happened in the table's parents since its reset. Null once a snapshot has arrived whole. */
  sinceReset: "keys reused" | "no keys reused" | null;
  /** The number of snapshots in a row that were incomplete. */
  failures: number;
  /** The running `trivet fleet verify`. `buckets` is empty until the checksums have been compared, and then has those that differ. */
  check: { buckets: readonly number[]; repaired: number } | null;
  verified: Verified | null;
  /** Why the rows may be incomplete. The next snapshot may solve that. */
  problem: string | null;
  /** What head office lacks and no snapshot can bring, until a person has run `trivet fleet verify`. */
  loss?: string | undefined;
  /** Null unless the work on a message was interrupted. */
  bookmark: Bookmark | null;
}

/** True if the table's rows have yet to inherit their parents' marks. */
export function awaitsMarks({ toInherit, inheriting }: TableState): boolean {
  return (toInherit ?? inheriting) !== undefined;
}

/** Returns what the site's status says about a table, or null if all is well. */
export function problemOf({
  table,
  problem,
  loss,
  question,
  isAmbiguous,
  doubles = 0,
  values,
}: TableState): string | null {
  const ambiguity = `joins to ${table} may be wrong, because head office cannot match some of its keys: see "Joins" in docs/head-office.md`;
  const duplicates = `head office may count ${count(doubles, "row")} of ${table} twice: see "Rows that may count twice" in docs/head-office.md`;
  const lack = `the large values of ${table} do not reach head office until the site has a newer release of Trivet`;
  const others = [doubles > 0 && duplicates, isAmbiguous && ambiguity, values === "unavailable" && lack];
  return problem ?? loss ?? question ?? others.find((each) => each !== false) ?? null;
}

export interface TimelineState {
  readonly timeline: string;
  /** The number of the site's key that has claimed `id`, counted from 1. */
  key: number;
  /** The id up to which head office has the timeline's messages. */
  id: number;
  /** The id and the time of the last message that was stored, or null. */
  newest: readonly [id: number, at: number] | null;
  /** True if `trivet_held` has messages of this timeline. */
  isHeld: boolean;
  /** The site's transaction to which the last applied message belongs. */
  transaction?: SiteTransaction;
}

export interface SiteTransaction {
  /** The time of its messages. */
  readonly at: number;
  /** The id of its first message. */
  readonly id: number;
  /** True once it has deleted a row of a table whose purged rows are kept. */
  hasPurged: boolean;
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
  /** The ids of the site's keys, oldest first. The last one is current. */
  readonly keys: string[];
  /** What the receipt of this transaction asks for. It is not stored. */
  wantedValues: readonly ValueRequest[] = [];
  /** In the order in which they became known. */
  #timelines: TimelineState[];
  #tables: readonly TableState[];
  /** The JSON of those two fields, as the database has it. */
  #stored: { readonly timelines: string; readonly tables: string };
  #relations: Relations<TableState> | null = null;

  private constructor([site, batches, backlog, receivedAt, tables, columns, timelines, states, keys]: Cells) {
    this.site = `${site}`;
    this.batches = Number(batches);
    this.backlog = Number(backlog);
    this.receivedAt = receivedAt ? `${receivedAt}` : null;
    this.created = { tables: Number(tables), columns: Number(columns) };
    this.#timelines = JSON.parse(`${timelines}`);
    this.#tables = JSON.parse(`${states}`);
    this.#stored = { timelines: `${timelines}`, tables: `${states}` };
    this.keys = JSON.parse(`${keys}`);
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
      await query(`SELECT site, batches, backlog, received_at, created_tables, created_columns, timelines, tables, keys
      FROM trivet_stream WHERE site IN (${sites.map(quoteText)}) ORDER BY site ${end}`);
    return new Map(rows.map((row) => [`${row[0]}`, new SiteStream(row)]));
  }

  /** Writes the sites' rows, and keeps what has changed in the history. Resolves with those old versions. */
  static async save(
    transaction: Transaction,
    streams: readonly SiteStream[],
    now: string,
  ): Promise<readonly OldVersion[]> {
    const versions: OldVersion[] = [];
    const toCells = (stream: SiteStream): Cells => {
      const { site, batches, backlog, receivedAt, created, keys } = stream;
      const ifChanged = (field: "timelines" | "tables", value: unknown): string | null => {
        const text = JSON.stringify(value);
        const content = stream.#stored[field];
        if (text === content) return null;
        versions.push({ site, name: `trivet_stream.${field}` satisfies SiteValue, content });
        return text;
      };
      const counts = [batches, backlog, created.tables, created.columns].map(String);
      const states = [ifChanged("timelines", stream.#timelines), ifChanged("tables", stream.#tables)];
      return [site, ...counts, receivedAt, JSON.stringify(keys), ...states];
    };
    await transaction.queryEach(
      (
        v,
      ) => `UPDATE trivet_stream SET (batches, backlog, created_tables, created_columns, received_at, keys, timelines, tables)
        = (c1, c2, c3, c4, c5, c6, coalesce(c7, timelines), coalesce(c8, tables)) FROM ${v} WHERE site = c0`,
      ["text", "integer", "integer", "integer", "integer", "time", "text", "text", "text"],
      streams.map(toCells),
    );
    await addHistory(transaction, versions, now);
    const due = streams.flatMap(({ site, batches }) => (batches % PRUNING_BATCHES === 0 ? site : []));
    await pruneHistory(transaction, due, now);
    return versions;
  }

  /** Returns to the positions and the tables' states of `time`. That leaves nothing in the history. */
  async rollBack(transaction: Transaction, time: string): Promise<void> {
    const read = async (field: "timelines" | "tables"): Promise<string> =>
      (await readValueAt(transaction, this.site, `trivet_stream.${field}`, time)) ?? this.#stored[field];
    const timelines = await read("timelines");
    const tables = await read("tables");
    await transaction.queryEach(
      (v) => `UPDATE trivet_stream SET (timelines, tables) = (c1, c2) FROM ${v} WHERE site = c0`,
      ["text", "text", "text"],
      [[this.site, timelines, tables]],
    );
    this.#stored = { timelines, tables };
    this.#timelines = JSON.parse(timelines);
    this.#tables = JSON.parse(tables);
    this.#relations = null;
  }

  /** Asks for a snapshot of each table. */
  distrustTables(): void {
    for (const state of this.#tables) Object.assign(state, { isStale: true, snapshot: null, problem: null });
  }

  get tables(): readonly TableState[] {
    return this.#tables;
  }

  get relations(): Relations<TableState> {
    this.#relations ??= new Relations(this.#tables);
    return this.#relations;
  }

  setSchema(state: TableState, schema: SiteSchema): void {
    Object.assign(state, { schema });
    this.#relations = null;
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
    const key = this.keys.length;
    const own = this.#timelines.filter((each) => each.key === key);
    if (own.length >= TIMELINES_MAX.eachKey || this.#timelines.length >= TIMELINES_MAX.all) return null;
    const state = { timeline, key, id: 0, newest: null, isHeld: false };
    this.#timelines.push(state);
    return { state, isNew: this.#timelines.length > 1 };
  }

  /** Returns the transaction of the message that is applied next. The messages of a transaction follow each other, and have one time. */
  transactionOf(timeline: string, { id, at, isFirst }: SentMessage): SiteTransaction {
    const state = this.#timelines.find((each) => each.timeline === timeline);
    invariant(state !== undefined, "a message is of an unknown timeline");
    // An interrupted message runs again.
    const begins = isFirst === true && state.transaction?.id !== id;
    if (state.transaction?.at !== at || begins) state.transaction = { at, id, hasPurged: false };
    return state.transaction;
  }

  /** Combines a timeline and a message's id into one number, which is unique for the site. It is negative for an unknown timeline. */
  positionOf({ timeline, id }: StreamPosition): number {
    return (
      this.#timelines.findIndex((each) => each.timeline === timeline) * ID_LIMIT + Math.min(id, ID_LIMIT - 1)
    );
  }

  /** Returns the positions of the messages whose changes are in the site's data, on the timeline of this batch. */
  lineageOf({ timeline, ancestors }: Batch): readonly Span[] {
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
      table,
      timeline: null,
      isStale: true,
      restoredAt: null,
      hasNewKey: false,
      followed: null,
      schema: NO_SCHEMA,
      doubts: [],
      question: null,
      moves: [],
      indexed: null,
      isAmbiguous: false,
      snapshot: null,
      firstReset: null,
      sinceReset: null,
      failures: 0,
      check: null,
      verified: null,
      problem: null,
      bookmark: null,
    };
    this.#tables = [...this.#tables, state].slice(-TABLES_MAX);
    this.#relations = null;
    return state;
  }

  receipt(outcome: "stored" | "gap", { previous }: Batch): Receipt {
    const scans = this.#tables.flatMap(({ table, isStale, check }) =>
      isStale || check ? { table, buckets: isStale ? null : (check?.buckets ?? null) } : [],
    );
    // The tables take turns, because the site never scans one that it does not have, such as one that a thief has made up.
    const first = (this.batches % Math.ceil(scans.length / SCANS_MAX)) * SCANS_MAX;
    const worst = this.#tables.find(({ problem }) => problem !== null) ?? this.#tables.find(problemOf);
    return {
      outcome,
      positions: outcome === "gap" || previous === null ? this.#timelines.slice(-RECEIPT_TIMELINES_MAX) : [],
      scans: scans.slice(first, first + SCANS_MAX),
      problem: worst ? problemOf(worst) : null,
      ...(this.wantedValues.length > 0 && { values: this.wantedValues }),
    };
  }
}
