import type { Column, RowChange, TableChange } from "../../../core/store/data/row-change.ts";
import { asciiLowerCase } from "../../../core/store/sql/sql-tokens.ts";
import { count } from "../../../platform/text/count.ts";
import type { Batch, SentMessage } from "../../../protocol/link/private-message.ts";
import { tableNameOf } from "../columns/columns.ts";
import { declaredFor, findQuestion } from "../columns/questions.ts";
import {
  Layout,
  toSiteColumn,
  toSiteSchema,
  withAddedAt,
  withColumn,
  withFormerReferences,
  withRedirects,
} from "../columns/site-schema.ts";
import { storable } from "../database.ts";
import { markArrivals } from "../duplicates/arrivals.ts";
import { inheritMarks } from "../duplicates/inherit-marks.ts";
import { PAGE_ROWS } from "../history.ts";
import { cascade } from "../keys/cascade.ts";
import { Spellings } from "../keys/spellings.ts";
import { exchangeValues } from "../large-values/large-values.ts";
import type { SiteEvent } from "../schema.ts";
import type { SiteStream, TableState } from "../site-stream.ts";
import { FleetTable } from "../tables/fleet-table.ts";
import { giveUp, HELP, type OpenTables } from "../tables/open-tables.ts";
import { createTable } from "../tables/sql-table.ts";
import { Job } from "./job.ts";
import { parseChange } from "./parse-change.ts";
import { computeChecksums, fill, refit, removeRekeyed, renewDigests, sweep } from "./passes.ts";
import { CREATED_MAX, SiteWork } from "./site-work.ts";
import type { Source } from "./source.ts";
import { countUndone } from "./undone.ts";

/** After this many incomplete snapshots in a row, head office stops asking. A row may be too large to send. */
const FAILURES_MAX = 3;
const NAME_LENGTH_MAX = 200;
const ROW_OPS: ReadonlySet<string> = new Set(["insert", "update", "delete"]);

type Change = RowChange | TableChange;
type Reset = Extract<TableChange, { op: "reset" }>;

/** One site's table while a message about it is applied. */
interface Target {
  readonly work: SiteWork;
  readonly state: TableState;
  readonly table: FleetTable;
  readonly source: Source;
  readonly job: Job;
}

/** Applies the sites' messages about captured tables to head office's tables, for the time of one transaction. */
export class TableWriter {
  readonly events: SiteEvent[] = [];
  readonly #tables: OpenTables;
  readonly #works = new Map<SiteStream, SiteWork>();
  readonly #behind = new Set<SiteStream>();

  constructor(tables: OpenTables) {
    this.#tables = tables;
  }

  /**
   * Applies `messages`, which are of the timeline of `batch`, until the slice is over. Resolves with those that are left. Some changes are
   * only queued, so call `finish` at the end.
   */
  async apply(
    stream: SiteStream,
    batch: Batch,
    messages: readonly SentMessage[],
  ): Promise<readonly SentMessage[]> {
    const spellings = this.#works.get(stream)?.spellings ?? new Spellings(stream);
    const work = new SiteWork(this.#tables, stream, batch, spellings);
    this.#works.set(stream, work);
    if (!(await this.#catchUp(work))) return messages;
    /** The number of row changes that came just before, in the same transaction. */
    let run = 0;
    for (const [nth, message] of messages.entries()) {
      if (message.isFirst || message.at !== messages[nth - 1]?.at) run = 0;
      // A reader must not see a sale without its lines, so only a large transaction is split.
      const mayPause = nth > 0 && (run === 0 || run >= PAGE_ROWS);
      if (mayPause && this.#tables.isOverdue()) return messages.slice(nth);
      const parsed = parseChange(message);
      run = parsed === null || ROW_OPS.has(parsed.change.op) ? run + 1 : 0;
      if (parsed === null) continue;
      const state = stream.stateOf(asciiLowerCase(storable(parsed.table.slice(0, NAME_LENGTH_MAX))));
      const { schema } = state;
      if (!(await this.#applyMessage(work, state, message, parsed.change))) return messages.slice(nth);
      if (state.schema !== schema && !(await this.#catchUp(work))) return messages.slice(nth + 1);
    }
    return [];
  }

  async finish(): Promise<void> {
    await this.#tables.flush();
    for (const [stream, work] of this.#works) {
      if (!(await cascade(work))) this.#behind.add(stream);
      const { timeline, backlog, isPartial } = work.batch;
      const isHeld = stream.enter(timeline)?.state.isHeld;
      const isWhole = !isHeld && !this.#behind.has(stream);
      if (!(await work.spellings.finish(work, isWhole))) this.#behind.add(stream);
      const isReady = isWhole && !this.#behind.has(stream);
      if (isReady && !(await inheritMarks(work))) this.#behind.add(stream);
      stream.wantedValues = await exchangeValues(work, backlog === 0 && !isPartial && !isHeld);
      for (const state of stream.tables) state.question = findQuestion(state, work.batch);
    }
  }

  /** True if the slice has ended before the work that the site's applied messages have caused. Call `apply` again to continue. */
  isBehind(stream: SiteStream): boolean {
    return this.#behind.has(stream);
  }

  async #catchUp(work: SiteWork): Promise<boolean> {
    const isDone = await work.catchUp();
    if (!isDone) this.#behind.add(work.stream);
    return isDone;
  }

  /** Resolves with false if the slice is over first. */
  async #applyMessage(
    work: SiteWork,
    state: TableState,
    message: SentMessage,
    change: Change,
  ): Promise<boolean> {
    const { id } = message;
    const { timeline } = work.batch;
    const transaction = work.stream.transactionOf(timeline, message);
    if (state.timeline !== timeline && !this.#tables.isRefused(state)) {
      if (!(await work.followRestore())) return false;
      Object.assign(state, { timeline, isStale: true, snapshot: null, firstReset: null });
    }
    const job = new Job(work.positionOf(id), state.bookmark, this.#tables.now, this.#tables.isOverdue);
    const reset = change.op === "reset" ? change : null;
    await this.#tables.use(state, async (found) => {
      const table = found === "missing" && reset ? await this.#create(work, state, reset) : found;
      if (!(table instanceof FleetTable)) return refuse(state, table, reset?.columns ?? null);
      const source = table.enter(work.sourceOf(state, id, transaction));
      transaction.hasPurged ||= change.op === "delete" && source.keepsPurged;
      await this.#applyChange({ work, state, table, source, job }, id, change);
    });
    if (this.#tables.isRefused(state)) work.noteSkipped(state);
    state.bookmark = job.bookmark;
    return !job.isInterrupted;
  }

  async #create(
    { stream: { created }, batch }: SiteWork,
    state: TableState,
    reset: Reset,
  ): ReturnType<OpenTables["reopen"]> {
    const { columns } = Layout.of(withRedirects(toSiteSchema(reset), declaredFor(batch, state.table)));
    const mayCreate =
      created.tables < CREATED_MAX.tables && created.columns + columns.length <= CREATED_MAX.columns;
    if (columns.length === 0 || !mayCreate) return "missing";
    const name = tableNameOf(state.table);
    await createTable(this.#tables.transaction, name, columns);
    created.tables += 1;
    created.columns += columns.length;
    return this.#tables.reopen(name);
  }

  async #applyChange(target: Target, id: number, change: Change): Promise<void> {
    const { work, state, table, source, job } = target;
    switch (change.op) {
      case "reset":
        return this.#reset(target, id, change);
      case "add column": {
        const schema = withColumn(state.schema, toSiteColumn(change.column));
        await work.adopt(state, table, withAddedAt(schema, state.schema, source.position), job);
        const column = Layout.of(state.schema).columnOf(change.column.name);
        if (change.value === null || job.isInterrupted) return;
        if (!(await fill(table, source, column, change.value, job))) state.isStale = true;
        return;
      }
      case "complete":
        return this.#endSnapshot(target, change);
      case "checksums":
        return this.#compare(target, change);
      default:
        if (change.op === "snapshot" && state.snapshot !== null) state.snapshot.rows += 1;
        return table.add(source, change);
    }
  }

  async #reset({ work, state, table, source, job }: Target, id: number, reset: Reset): Promise<void> {
    // Queued rows may still report a problem that the snapshot is about to solve.
    await table.flush();
    // The rows of a table that the site has dropped stay as they are, because the next step of a migration may bring it back.
    const exists = reset.columns.length > 0;
    const schema = withFormerReferences(toSiteSchema(reset), state.schema);
    if (exists) await work.adopt(state, table, withAddedAt(schema, state.schema, source.position), job);
    if (job.isInterrupted) return;
    const before = source.layout;
    const after = Layout.of(state.schema);
    state.hasNewKey ||= before.key.length > 0 && `${before.key}` !== `${after.key}`;
    Object.assign(state, {
      isStale: false,
      problem: null,
      snapshot: exists
        ? { since: id, rows: 0, transaction: state.snapshot?.transaction ?? source.transaction }
        : null,
    });
    work.spellings.distrust(state);
    state.firstReset ??= id;
    state.sinceReset ??= "no keys reused";
    const dropped = [...after.dropped].filter((column) => before.types.has(column));
    if (dropped.length > 0)
      this.events.push([
        source.site,
        `The site has dropped ${dropped.join(", ")} from ${state.table}. Its rows keep their values at head office.`,
      ]);
    await renewDigests(table, { ...source, layout: after }, job);
  }

  async #endSnapshot(
    { work, state, table, source, job }: Target,
    { since, rows }: Extract<TableChange, { op: "complete" }>,
  ): Promise<void> {
    const { snapshot, hasNewKey, restoredAt } = state;
    // If any part of the snapshot was lost, a row that has not arrived may still exist.
    if (snapshot?.since !== since || snapshot.rows !== rows) {
      if (state.problem === null && ++state.failures < FAILURES_MAX) state.isStale = true;
      else giveUp(state, `the snapshots of ${tableNameOf(state.table)} keep arriving incomplete`);
      return;
    }
    await this.#tables.flush();
    // Under a new key, each old row has arrived again. Keeping it as purged would count it twice.
    const keepsPurged = source.keepsPurged && !hasNewKey;
    // The site has lost these rows with the reset, and their children too.
    const atReset = { ...source, keepsPurged, transaction: snapshot.transaction ?? source.transaction };
    const removed = await sweep(table, atReset, work.positionOf(since), job);
    // These rows have passed for current until now, so they have not followed a parent that has lost its key meanwhile.
    state.isAmbiguous ||= keepsPurged && removed > 0 && state.sinceReset === "keys reused";
    // The missed row may be one of the tombstones under another key, and may have been inserted again since.
    if (state.hasMissedPurge && (removed > 0 || restoredAt !== null)) source.onLost();
    const hasUndoneKey = hasNewKey && restoredAt !== null;
    if (hasUndoneKey) await removeRekeyed(table, source, restoredAt, job);
    // If some rows have come and others have left without a message, they may be the same rows under other keys.
    const { addedSince } = state;
    if (addedSince !== undefined && (keepsPurged || hasUndoneKey))
      await markArrivals(table, atReset, { addedSince, restoredAt }, job);
    await refit(table, source, job);
    if (job.isInterrupted) return;
    Object.assign(state, {
      snapshot: null,
      firstReset: null,
      sinceReset: null,
      failures: 0,
      hasNewKey: false,
      addedSince: undefined,
      hasMissedPurge: undefined,
      restoredAt: null,
    });
    if (rows > 0)
      this.events.push([
        source.site,
        `A snapshot of ${state.table} has arrived, with ${count(rows, "row")}.`,
      ]);
    if (restoredAt !== null) await this.#reportUndone(source.site, tableNameOf(state.table), restoredAt);
  }

  async #reportUndone(site: string, table: string, restoredAt: string): Promise<void> {
    const rows = await countUndone(this.#tables.transaction, site, table, restoredAt);
    if (rows === 0) return;
    this.events.push([
      site,
      `The restore has taken back changes to ${count(rows, "row")} of ${table}. The table trivet_undone has the lost values.`,
    ]);
  }

  /**
   * The first checksums show which buckets differ. Rows that change during the site's scan can make a bucket differ too, so the result
   * comes from the second scan, in which the site sends the rows of those buckets.
   */
  async #compare(
    { work, state, table, source }: Target,
    { since, rows: siteRows, columns, sums }: Extract<TableChange, { op: "checksums" }>,
  ): Promise<void> {
    const { check } = state;
    if (check === null || state.isStale) return;
    const own = await computeChecksums(table, source, {
      columns,
      buckets: check.buckets,
      since: work.positionOf(since),
    });
    const differing = sums.flatMap((sum, bucket) => (sum === own.sums[bucket] ? [] : bucket));
    if (check.buckets.length === 0 && differing.length > 0) {
      check.buckets = differing;
      return;
    }
    const { repaired } = check;
    state.check = null;
    state.verified = { siteRows, officeRows: own.rows, repaired, extra: own.untouched };
    this.events.push([
      source.site,
      `Verified ${state.table}: ${count(repaired, "row")} repaired, ${own.untouched} only at head office.`,
    ]);
  }
}

/** Notes that head office has no table for a message. `columns` are those of a reset. */
function refuse(state: TableState, cause: "missing" | "taken", columns: readonly Column[] | null): void {
  state.snapshot = null;
  if (columns === null) {
    // Only a reset can create the table. If it has been refused, another one would be refused too.
    state.isStale = state.problem === null;
    return;
  }
  const reason = cause === "taken" ? "its name is taken" : "this site has created too many";
  const problem = `head office refuses the table ${tableNameOf(state.table)}, because ${reason}: ${HELP}`;
  Object.assign(state, { isStale: false, check: null, problem: columns.length > 0 ? problem : null });
}
