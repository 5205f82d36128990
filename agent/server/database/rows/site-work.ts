import { hash } from "node:crypto";
import { isDeepStrictEqual } from "node:util";
import { asciiLowerCase } from "../../../core/store/sql/sql-tokens.ts";
import type { Batch } from "../../../protocol/link/private-message.ts";
import { columnNameOf, tableNameOf } from "../columns/columns.ts";
import { declaredFor, findPossibleRenames, hasOpenForeignKey } from "../columns/questions.ts";
import { Layout, REFERENCES_MAX, type SiteSchema, withRedirects } from "../columns/site-schema.ts";
import { cascade } from "../keys/cascade.ts";
import type { Spellings } from "../keys/spellings.ts";
import { awaitsMarks, type SiteStream, type SiteTransaction, type TableState } from "../site-stream.ts";
import { FleetTable } from "../tables/fleet-table.ts";
import { HELP, type OpenTables } from "../tables/open-tables.ts";
import { markedAt } from "./doubles.ts";
import { Job, type Pass } from "./job.ts";
import { indexReferences, moveValues, reinstateRows, settle, tombstoneLostRows } from "./passes.ts";
import type { Source } from "./source.ts";
import type { Span, StoredRow } from "./stored-row.ts";

/** One site may create this many tables and columns. It may use any number of those that exist. */
export const CREATED_MAX = { tables: 100, columns: 2_000 };
/** Once a table has this many columns, only a site that has created few may add more. So one site cannot fill a table that all use. */
const CROWDED = { columns: 500, createdMax: 100 };

type Act = (table: FleetTable, source: Source, job: Job) => Promise<void>;

function describeConfusion(table: string): string {
  return `head office cannot tell some rows of ${tableNameOf(table)} apart: ${HELP}`;
}

/**
 * The work on one site's tables that goes beyond a single row, for the time of one batch. A method that resolves with a boolean resolves with
 * false if the slice is over first. Call it again to continue.
 */
export class SiteWork {
  readonly tables: OpenTables;
  readonly stream: SiteStream;
  readonly batch: Batch;
  readonly spellings: Spellings;
  readonly #lineage: readonly Span[];
  readonly #keptTables: ReadonlySet<string>;

  constructor(tables: OpenTables, stream: SiteStream, batch: Batch, spellings: Spellings) {
    this.tables = tables;
    this.stream = stream;
    this.batch = batch;
    this.spellings = spellings;
    this.#lineage = stream.lineageOf(batch);
    this.#keptTables = new Set(batch.keepPurged.map(asciiLowerCase));
  }

  /** Converts the id of a message on the batch's timeline to its position. */
  positionOf(id: number): number {
    return this.stream.positionOf({ timeline: this.batch.timeline, id });
  }

  /** `id` is that of the message that is being applied, or 0 for other work. */
  sourceOf(state: TableState, id: number, transaction?: SiteTransaction): Source {
    const { table, schema, check, restoredAt, snapshot } = state;
    return {
      site: this.stream.site,
      table,
      layout: Layout.of(schema),
      relations: this.stream.relations,
      position: this.positionOf(id),
      since: this.positionOf(id && (snapshot?.since ?? id)),
      earliest: this.positionOf(id && (state.firstReset ?? id)),
      transaction: this.positionOf(transaction?.id ?? id),
      followsPurge: transaction?.hasPurged === true,
      lineage: this.#lineage,
      keepsPurged: this.#keptTables.has(table),
      isPublished: schema.isPublished,
      isBlank: this.batch.ancestors?.length === 0,
      isRestoring: restoredAt !== null,
      knowsAllRows: state.followed?.wasComplete === true && !state.hasNewKey,
      addedSince: state.addedSince,
      hasNewKey: state.hasNewKey,
      isKept: (other) => this.#keptTables.has(other),
      isSure: (other) => this.#keptTables.has(other) && !this.stream.stateOf(other).doubles,
      onWritten: (row) => this.spellings.note(state, row),
      onDoubles: (change, row) => {
        state.doubles = (state.doubles ?? 0) + change;
        if (change > 0) this.#noteMarked(state, row);
      },
      onAdded: () => {
        state.addedSince ??= this.positionOf(id);
      },
      onGuessed(transaction) {
        state.guesses = [...new Set([...(state.guesses ?? []), transaction])];
      },
      onMissedPurge() {
        state.hasMissedPurge = true;
      },
      onRepaired() {
        if (check !== null) check.repaired += 1;
      },
      onMisfit(column) {
        state.problem ??= `head office's column ${tableNameOf(table)}.${column} cannot hold some of this site's values: ${HELP}`;
      },
      onValueWanted() {
        state.values ??= "wanted";
      },
      onValueMissing(column) {
        state.loss ??= `a large value of ${tableNameOf(table)}.${column} never reached head office: ${HELP}`;
      },
      onMixed: (column) => this.#noteMixed(state, column),
      onConfused() {
        state.problem ??= describeConfusion(table);
      },
      onLost() {
        state.loss ??= describeConfusion(table);
      },
      onUnsure() {
        state.isStale = true;
      },
      onAmbiguous() {
        state.isAmbiguous = true;
      },
      onMove: (move) => void state.moves.push(move),
      onKeyReused: (hasSurrogate) => this.#noteKeyReused(state, hasSurrogate),
    };
  }

  /** Call this if a change to the table was skipped, because the database has refused a row. */
  noteSkipped(state: TableState): void {
    if (!this.#keptTables.has(state.table)) return;
    const table = tableNameOf(state.table);
    state.loss ??= `head office's database has refused a row of ${table}, and lacks any that the site has purged since: ${HELP}`;
  }

  /** Calls `act` if head office has the table. */
  withTable(state: TableState, act: (table: FleetTable, source: Source) => Promise<void>): Promise<void> {
    return this.tables.use(state, async (table) => {
      if (table instanceof FleetTable) await act(table, table.enter(this.sourceOf(state, 0)));
    });
  }

  /** Does what must be done before the next message: pending moves, and whatever `send.columns`, a new foreign key or an answer needs. */
  async catchUp(): Promise<boolean> {
    if (!(await cascade(this))) return false;
    for (const state of this.stream.tables) {
      let next = withRedirects(state.schema, declaredFor(this.batch, state.table));
      // The broker may replay a batch of an earlier timeline, with the settings of that time.
      if (state.timeline !== this.batch.timeline || isDeepStrictEqual(next, state.schema)) continue;
      await this.withTable(state, async (table) => {
        next = this.#redirect(state, table, state.schema);
      });
      if (isDeepStrictEqual(next, state.schema)) continue;
      if (!(await this.run(state, "redirect", (table, _, job) => this.adopt(state, table, next, job))))
        return false;
    }
    for (const state of this.stream.tables) {
      const links = this.stream.relations.from(state.table);
      const indexed = links.length > 0 ? hash("sha256", JSON.stringify(links), "base64url") : null;
      const isOutdated = indexed !== null && indexed !== state.indexed;
      if (isOutdated && !(await this.run(state, "index", indexReferences))) return false;
      if (!this.tables.isRefused(state)) state.indexed = indexed;
    }
    for (const state of this.stream.tables) {
      const { answer } = state;
      // Once a parent is dropped, its children could no longer inherit its mark.
      if (answer === undefined || this.stream.tables.some(awaitsMarks)) continue;
      if (!(await this.run(state, "settle", (table, source, job) => settle(table, source, answer, job))))
        return false;
      if (!this.tables.isRefused(state)) Object.assign(state, { answer: undefined, doubles: 0 });
    }
    return true;
  }

  /**
   * Makes the rows of all tables reflect the lineage of the batch's timeline. No row comes back until all that leave have left, because it
   * takes its key back from those, and from their children.
   */
  async followRestore(): Promise<boolean> {
    const { timeline, ancestors } = this.batch;
    await this.tables.flush();
    if (!(await cascade(this))) return false;
    const restoredAt = ancestors?.length === 0 ? null : this.tables.now;
    for (const state of this.stream.tables)
      if (state.followed?.timeline !== timeline)
        Object.assign(state, {
          followed: {
            timeline,
            pending: ["leave", "return"],
            wasComplete: !state.isStale && state.snapshot === null,
          },
          restoredAt,
          bookmark: null,
        });
    const passes: Record<"leave" | "return", Act> = {
      leave: (table, source, job) => tombstoneLostRows(table, source, ancestors === null, job),
      return: reinstateRows,
    };
    for (const pass of ["leave", "return"] as const)
      for (const state of this.stream.tables) {
        if (state.followed?.pending[0] !== pass || this.tables.isRefused(state)) continue;
        if (!(await this.run(state, pass, passes[pass]))) return false;
        state.followed.pending.shift();
        if (this.tables.isOverdue()) return false;
      }
    return cascade(this);
  }

  /** Gives the table a new schema, unless `job` is interrupted. */
  async adopt(state: TableState, table: FleetTable, schema: SiteSchema, job: Job): Promise<void> {
    const { stream } = this;
    const next = this.#redirect(state, table, schema);
    const before = Layout.of(state.schema);
    const after = Layout.of(next);
    state.doubts = findPossibleRenames(state, next, table);
    const { created } = stream;
    const room = Math.max(CROWDED.columns - table.columnNames.length, CROWDED.createdMax - created.columns);
    created.columns += await table.addColumns(
      after.columns,
      Math.min(room, CREATED_MAX.columns - created.columns),
      job,
    );
    const known = new Map(state.schema.redirects);
    const added = next.redirects.filter(([from, to]) => known.get(from) !== to);
    const renamed = new Map(added.map(([from, to]) => [columnNameOf(from), columnNameOf(to)]));
    await moveValues(table, this.sourceOf(state, 0), renamed, job);
    if (job.isInterrupted) return;
    // If a column's values go elsewhere now, that place may still have older values where the site has NULL.
    state.isStale ||= next.columns.some(({ name, id }) => {
      const isOld = state.schema.columns.some((each) => each.name === name && each.id === id);
      return isOld
        ? before.columnOf(name) !== after.columnOf(name)
        : before.dropped.has(after.columnOf(name));
    });
    stream.setSchema(state, next);
  }

  /** Has the children of a marked row looked at, once its transaction is whole. */
  #noteMarked({ table }: TableState, row: StoredRow): void {
    const transaction = markedAt(row);
    for (const { child, unique } of this.stream.relations.to(table)) {
      if (transaction === undefined || unique || !this.#keptTables.has(child)) continue;
      const state = this.stream.stateOf(child);
      state.toInherit ??= [];
      if (!state.toInherit.includes(transaction)) state.toInherit.push(transaction);
    }
  }

  /** Makes a column of the key show literals from now on, and so the foreign keys that refer to it. Snapshots change the earlier rows. */
  #noteMixed(state: TableState, column: string): void {
    const { relations, tables } = this.stream;
    // A foreign key follows its parent, in which the site may have converted '1' to 1.
    const isOwn = !relations
      .from(state.table)
      .some(({ columns, unique }) => !unique && columns.includes(column));
    if (!isOwn || state.mixed?.includes(column)) return;
    const countMixed = ({ table, schema }: TableState): number =>
      [...Layout.of(schema).referring].filter((each) => relations.isMixed(table, each)).length;
    const before = tables.map(countMixed);
    state.mixed = [...(state.mixed ?? []), column];
    const children = tables.filter((each, nth) => countMixed(each) !== before[nth]);
    for (const each of [state, ...children]) each.isStale = true;
    // No snapshot has the purged rows, so their foreign keys stay as they are.
    state.isAmbiguous ||= children.some(({ table }) => this.#keptTables.has(table));
  }

  /** Decides whether a join to the table may be wrong, now that a tombstone has lost its key. */
  #noteKeyReused(state: TableState, hasSurrogate: boolean): void {
    const { relations } = this.stream;
    const { key } = Layout.of(state.schema);
    const shares = relations
      .from(state.table)
      .map(({ columns }) => key.filter((each) => columns.includes(each)).length);
    // Without a surrogate key, two rows show one key. That is harmless only for a parent's details, such as an invoice's lines.
    const isDetail = shares.some((count) => count > 0) && !shares.includes(key.length);
    state.isAmbiguous ||= (!hasSurrogate && !isDetail) || relations.hasUndeclaredChild(state);
    // Such a table may have a foreign key to this one that head office does not follow.
    state.isAmbiguous ||= relations.tables.some(({ schema }) => schema.references.length === REFERENCES_MAX);
    for (const { child, unique } of relations.to(state.table)) {
      const other = this.stream.stateOf(child);
      // Until a question about the child is answered, its earlier rows may have their foreign key in another column.
      state.isAmbiguous ||= (!hasSurrogate && unique === null) || hasOpenForeignKey(other, this.batch);
      other.sinceReset &&= "keys reused";
    }
  }

  /** Applies `send.columns`, except for the entries that name an unknown column. Those are misspelt, and would hide the values. */
  #redirect(state: TableState, table: FleetTable, schema: SiteSchema): SiteSchema {
    const isKnown = (id: string) =>
      table.columnNames.includes(columnNameOf(id)) || schema.dropped.includes(id);
    const declared = declaredFor(this.batch, state.table).filter(([, to]) => isKnown(to));
    return withRedirects(schema, declared);
  }

  /** Runs a pass that no single message has caused. */
  async run(state: TableState, pass: Pass, act: Act): Promise<boolean> {
    const job = new Job(pass, state.bookmark, this.tables.now, this.tables.isOverdue);
    await this.withTable(state, (table, source) => act(table, source, job));
    state.bookmark = job.bookmark;
    return !job.isInterrupted;
  }
}
