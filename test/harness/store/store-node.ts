import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { COMMAND } from "../../../agent/core/store/command.ts";
import { QUERY_MEMORY_MAX, WRITTEN_BYTES_MAX } from "../../../agent/core/store/data/limits.ts";
import type { ObjectWrite } from "../../../agent/core/store/data/objects.ts";
import type {
  BatchCommand,
  Command,
  CommandResult,
  SessionGuard,
  SqlStatement,
  SqlValue,
  SqlWrite,
  StatementResult,
  StoreEntry,
  Write,
} from "../../../agent/core/store/data/types.ts";
import { quoteName } from "../../../agent/core/store/sql/sql-tokens.ts";
import type { DryRunLimit, DryRunOptions, DryRunResult, Store } from "../../../agent/core/store/store.ts";
import { openSqliteStore } from "../../../agent/core/store/worker/sqlite-store.ts";
import { type Clock, systemClock } from "../../../agent/platform/clock.ts";
import type { Logger } from "../../../agent/platform/logger.ts";
import { STORE_WORKER } from "../bundle.ts";
import { DEADLINE_MS } from "../until.ts";
import { runQuery } from "./query.ts";
import "./keep-sqlite.ts";

/** A query that does not end by itself. */
export const ENDLESS = statement(
  "WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT sum(x) FROM c",
);

/** A write to table `t` that would never finish. */
export const ENDLESS_WRITE = statement(
  "INSERT INTO t SELECT count(*) FROM (WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT x FROM c)",
);

const silent: Logger = { log: () => undefined };

export function statement(sql: string, parameters: SqlStatement["parameters"] = []): SqlStatement {
  return { sql, parameters };
}

/** The entry at `index`, with one SQL write. */
export function entry(index: number, ...write: Parameters<typeof sqlWrite>): StoreEntry {
  return commandEntry(index, batchOf(index, [sqlWrite(...write)]));
}

export function sqlWrite(
  statements: readonly (string | SqlStatement)[],
  transaction = false,
  session: SessionGuard | null = null,
): SqlWrite {
  return {
    kind: "sql",
    session,
    transaction,
    statements: statements.map((each) => (typeof each === "string" ? statement(each) : each)),
  };
}

/** The time and seed follow from `index`, as if one leader had proposed all batches. */
export function batchOf<Each extends Write>(
  index: number,
  writes: readonly Each[],
  timeMs = timeOf(index),
): BatchCommand<Each> {
  const seed = Buffer.from(Array.from({ length: 16 }, (_, at) => (index * 31 + at * 7) & 0xff));
  return { kind: "batch", timeMs, seed, session: null, of: writes[0]?.kind ?? "sql", writes };
}

/** Applies entries like `Store.apply`, but lists the results of a batch's writes in place of the batch's result. */
export async function applyAll(
  store: Store,
  entries: readonly StoreEntry[],
): Promise<readonly CommandResult[]> {
  const results = await store.apply(entries);
  return results.map((result) =>
    result.flatMap((each) => (each.kind === "batch" ? each.results.flat() : each)),
  );
}

export function sessionEntry(index: number): StoreEntry {
  return commandEntry(index, { kind: "open-session", owner: "client", timeMs: timeOf(index) });
}

export function objectsEntry(
  index: number,
  writes: readonly ObjectWrite[],
  session: SessionGuard | null = null,
): StoreEntry {
  return commandEntry(index, { kind: "objects", timeMs: timeOf(index), session, writes });
}

/** An entry that changes the membership to `text`. */
export function configurationEntry(index: number, text: string): StoreEntry {
  return { index, term: 1, command: null, configuration: Buffer.from(text) };
}

export function commandEntry(index: number, command: Command): StoreEntry {
  return { index, term: 1, command: COMMAND.encode(command) };
}

/** The leader's wall time at the entry `index`. */
export function timeOf(index: number): number {
  return 1_700_000_000_000 + 1_234 * index;
}

/** One entry for each element, from index 1. */
export function logOf(...commands: readonly (string | readonly string[])[]): StoreEntry[] {
  return commands.map((sql, nth) => entry(nth + 1, typeof sql === "string" ? [sql] : sql));
}

type DryRunSettings = DryRunLimit & Pick<DryRunOptions, "timeoutMs" | "blockedMs">;
type DryRunOverrides = DryRunSettings & Pick<SqlWrite, "transaction"> & Pick<BatchCommand, "timeMs">;
const DEFAULT_LIMIT = { bytesMax: WRITTEN_BYTES_MAX, mayGrow: true, memoryBytesMax: QUERY_MEMORY_MAX };

/** A store on real files, that can be closed and opened again. */
export class StoreNode {
  readonly directory: string;
  readonly #workerUrl: URL | undefined;
  #store: Store;

  private constructor(directory: string, store: Store, workerUrl: URL | undefined) {
    this.directory = directory;
    this.#store = store;
    this.#workerUrl = workerUrl;
  }

  static async create(
    options: { readonly workerUrl?: URL; readonly logger?: Logger; readonly clock?: Clock } = {},
  ): Promise<StoreNode> {
    const directory = await mkdtemp(join(tmpdir(), "trivet-store-"));
    const store = await openStore(directory, options.workerUrl, options.logger, options.clock);
    return new StoreNode(directory, store, options.workerUrl);
  }

  /** Opens a store on existing files. */
  static async open(directory: string, workerUrl?: URL): Promise<StoreNode> {
    return new StoreNode(directory, await openStore(directory, workerUrl), workerUrl);
  }

  get store(): Store {
    return this.#store;
  }

  async reopen(): Promise<void> {
    await this.reopenAfter(async () => undefined);
  }

  /** Closes the store, runs `change` on its files, and reopens it. */
  async reopenAfter(change: () => Promise<void>): Promise<void> {
    await this.#store.close();
    await change();
    this.#store = await openStore(this.directory, this.#workerUrl);
  }

  async remove(): Promise<void> {
    await this.#store.close();
    await rm(this.directory, { recursive: true });
  }

  /** Applies one command as the next entry. */
  async execute(statements: readonly (string | SqlStatement)[], transaction = false): Promise<CommandResult> {
    const [result = []] = await applyAll(this.store, [
      entry(this.store.applied.index + 1, statements, transaction),
    ]);
    return result;
  }

  /** Applies the entry that `create` returns for the next index. */
  async applyNext(create: (index: number) => StoreEntry): Promise<CommandResult> {
    const [result = []] = await applyAll(this.store, [create(this.store.applied.index + 1)]);
    return result;
  }

  /** The dry run of one command. Rejects if it does not pass. */
  async dryRun(
    statements: readonly (string | SqlStatement)[],
    options: Partial<DryRunOverrides> = {},
  ): Promise<void> {
    const { transaction = false, timeMs = 0, ...limits } = options;
    const { error } = await this.dryRunBatch(batchOf(0, [sqlWrite(statements, transaction)], timeMs), limits);
    if (error !== null) throw error;
  }

  dryRunBatch(batch: BatchCommand<SqlWrite>, options: Partial<DryRunSettings> = {}): Promise<DryRunResult> {
    const { timeoutMs = DEADLINE_MS, blockedMs = () => 0, ...limit } = options;
    return this.store.dryRun([batch], {
      timeoutMs,
      blockedMs,
      isLate: () => false,
      limit: { ...DEFAULT_LIMIT, ...limit },
    });
  }

  /** Commits what is applied, without a checkpoint. A dry run that changes the schema has that effect. */
  async commit(): Promise<void> {
    await this.dryRun(["CREATE TABLE rolled_back (a)"]);
    // The worker commits after it has answered.
    await this.rows("SELECT 1");
  }

  /** Executes a single statement and returns its result. */
  async executeOne(sql: string, parameters: SqlStatement["parameters"] = []): Promise<StatementResult> {
    return only(await this.execute([statement(sql, parameters)]));
  }

  async queryOne(sql: string, parameters: SqlStatement["parameters"] = []): Promise<StatementResult> {
    return only(await runQuery(this.store, [statement(sql, parameters)], { timeoutMs: DEADLINE_MS }));
  }

  /** Returns the rows of one SELECT, or throws its error. */
  async rows(
    sql: string,
    parameters: SqlStatement["parameters"] = [],
  ): Promise<readonly (readonly SqlValue[])[]> {
    const result = await this.queryOne(sql, parameters);
    if (result.kind !== "rows") throw new Error(`${sql}: ${JSON.stringify(result)}`);
    return result.values;
  }

  /** Everything that a user could see: the schema, and all rows of all tables with their rowids. */
  async dump(): Promise<Record<string, unknown>> {
    const schema = await this.rows("SELECT name, sql FROM sqlite_schema ORDER BY name");
    const tables = await this.rows(
      "SELECT name, wr FROM pragma_table_list WHERE schema = 'main' AND type = 'table' AND name NOT GLOB '_triv*' ORDER BY name",
    );
    const content: [unknown, unknown][] = [];
    for (const [name, withoutRowid] of tables) {
      const columns = withoutRowid === 1 ? "*" : "rowid, *";
      content.push([name, await this.rows(`SELECT ${columns} FROM ${quoteName(String(name))}`)]);
    }
    return { schema, ...Object.fromEntries(content) };
  }
}

function openStore(
  directory: string,
  workerUrl: URL = STORE_WORKER,
  logger: Logger = silent,
  clock: Clock = systemClock,
): Promise<Store> {
  return openSqliteStore({ directory, logger, clock, workerUrl });
}

function only(results: CommandResult): StatementResult {
  const [result] = results;
  if (result === undefined || results.length !== 1)
    throw new Error(`${results.length} results instead of one`);
  return result;
}
