import { rm } from "node:fs/promises";
import { join } from "node:path";
import type { Test } from "tap";
import { STREAM_LIMITS } from "../../../agent/core/store/data/limits.ts";
import { FORMAT } from "../../../agent/platform/encoding/format.ts";
import { type Batch, STORED } from "../../../agent/protocol/link/private-message.ts";
import type { Database } from "../../../agent/server/database/database.ts";
import type { OfficeStore } from "../../../agent/server/database/office-store.ts";
import { openPostgres } from "../../../agent/server/database/postgres.ts";
import type { Answer } from "../../../agent/server/database/rows/doubles.ts";
import { problemOf, SiteStream } from "../../../agent/server/database/site-stream.ts";
import { openSqliteFile } from "../../../agent/server/database/sqlite-file.ts";
import { ValueReader } from "../../../agent/services/fleet/data/value-reader.ts";
import { Postgres } from "../../harness/postgres.ts";
import { load } from "../../harness/store/load-database.ts";
import { runQuery } from "../../harness/store/query.ts";
import { batchOf, commandEntry, entry, sqlWrite, statement, timeOf } from "../../harness/store/store-node.ts";
import { messagesOf, scan, streamEntry } from "../../harness/store/stream-node.ts";
import { createScratchDirectory } from "./scratch-directory.ts";
import { SiteStore } from "./site-store.ts";

/** Opens an empty database of each kind for head office. */
export async function openDatabases(t: Test): Promise<Readonly<Record<"PostgreSQL" | "SQLite", Database>>> {
  const directory = createScratchDirectory("trivet-database-");
  const postgres = await Postgres.start(join(directory, "postgres"));
  t.teardown(() => postgres.kill("SIGQUIT").then(() => rm(directory, { recursive: true, maxRetries: 10 })));
  return {
    PostgreSQL: openPostgres(new URL(postgres.url)),
    SQLite: await openSqliteFile(join(directory, "office.db")),
  };
}

/** A site's real store, wired straight to head office's. There is no broker and no timer, so the test decides when each message travels. */
export class WiredSite {
  readonly site: string;
  /** What the fleet's document would add to each batch. */
  header: Partial<Batch> = {};
  /** The shortest slice interrupts head office's work wherever that is possible. */
  sliceMs = 0;
  /** A small number makes a transaction span several batches. */
  batchMessagesMax = Number.POSITIVE_INFINITY;
  keys: Parameters<OfficeStore["replaceKey"]>[1] = { keyId: "first", replaced: [] };
  /** False makes this a site of a release that cannot send large values. */
  sendsValues = true;
  /** The bytes of large values that have travelled. */
  valueBytes = 0;
  readonly #values: ValueReader;
  readonly #node: SiteStore;
  office: OfficeStore;
  #sent = 0;
  #receipt = STORED;

  private constructor(site: string, node: SiteStore, office: OfficeStore) {
    this.site = site;
    this.#node = node;
    this.office = office;
    this.#values = new ValueReader({
      query: (query) => node.store.query(query),
    });
  }

  static async open(
    t: Test,
    office: OfficeStore,
    site: string,
    tables: readonly string[],
  ): Promise<WiredSite> {
    const node = new SiteStore();
    t.teardown(() => node.remove());
    await node.applyNext((index) => ({ index, term: 1, command: null, configuration: Buffer.from(site) }));
    const wired = new WiredSite(site, node, office);
    await wired.capture(tables);
    return wired;
  }

  /** The problem that the site's status would show. */
  get problem(): string | null {
    return this.#receipt.problem;
  }

  async capture(tables: readonly string[]): Promise<void> {
    await this.#node.applyNext(streamEntry({ kind: "configure", tables, ...STREAM_LIMITS }));
  }

  /** Resolves with the problem of one table, which those of other tables may hide in the status. */
  async problemOf(table: string): Promise<string | null> {
    const stream = await this.office.read((each) => SiteStream.read(each, [this.site]));
    const state = stream.get(this.site)?.stateOf(table);
    return state ? problemOf(state) : null;
  }

  /** Raises the site's format, as its leader does once all boxes have run this release for a while. */
  async upgrade(): Promise<void> {
    await this.#node.applyNext((index) =>
      commandEntry(index, { kind: "upgrade", timeMs: timeOf(index), format: FORMAT }),
    );
  }

  /** Runs the statements as one transaction. */
  async execute(...statements: readonly string[]): Promise<void> {
    const results = await this.#node.applyNext((index) => entry(index, statements, true));
    const failure = results.find(({ kind }) => kind === "error");
    if (failure) throw new Error(`${statements.join("; ")}: ${JSON.stringify(failure)}`);
  }

  /** Runs the transactions in one log entry, and so at one time, as if several tills had sent them at once. */
  async executeAtOnce(...transactions: readonly (readonly string[])[]): Promise<void> {
    const writes = transactions.map((statements) => sqlWrite(statements, true));
    await this.#node.applyNext((index) => commandEntry(index, batchOf(index, writes)));
  }

  /** Resolves with a function that restores the backup. */
  async backUp(): Promise<() => Promise<void>> {
    const path = this.#node.backUp();
    return async () => void (await load(this.#node, path));
  }

  /** Queries head office. Resolves with each row as one text, as `Company.rows` does. */
  async rows(sql: string): Promise<readonly string[]> {
    const found = await this.office.transaction(({ query }) => query(sql));
    return found.map((row) => row.map((cell) => cell ?? "-").join(" "));
  }

  /** Like `rows`, but queries the site. */
  async ownRows(sql: string): Promise<readonly string[]> {
    const [result] = await runQuery(this.#node.store, [statement(sql)], undefined);
    if (result?.kind !== "rows") throw new Error(`${sql}: ${JSON.stringify(result)}`);
    return result.values.map((row) => row.map((cell) => cell ?? "-").join(" "));
  }

  /** Makes the unsent messages vanish, as an overflow of the stream does. */
  lose(): void {
    this.#sent = this.#node.store.stream.revision;
  }

  /** Sends the unsent messages, usually in one batch for each timeline. */
  async send(): Promise<void> {
    const tables = [...this.#node.store.schema.captured.keys()];
    const parts = this.sendsValues
      ? await this.#values.answer(this.#receipt.values ?? [], tables)
      : undefined;
    for (const { base64 } of parts ?? []) this.valueBytes += Buffer.byteLength(base64, "base64");
    const { timelines } = await this.#progress();
    const unsent = await messagesOf(this.#node, this.#sent);
    for (const [nth, { id: timeline, after, ancestors }] of timelines.entries()) {
      const next = timelines[nth + 1];
      const last = next?.after ?? this.#node.store.stream.revision;
      const messages = unsent
        .filter(({ id }) => after < id && id <= last)
        .map(({ atMs, payload, ...message }) => ({ ...message, at: atMs, text: payload }));
      if (messages.length === 0 && next) continue;
      const usual = { previous: null, isPartial: false, backlog: next ? 1 : 0, keepPurged: [], parts };
      const batch = { ...usual, ...this.header, timeline, ancestors, last, messages };
      while (messages.length > this.batchMessagesMax) {
        const first = messages.splice(0, this.batchMessagesMax);
        await this.#store({ ...batch, isPartial: true, last: first.at(-1)?.id ?? last, messages: first });
      }
      await this.#store(batch);
      this.#sent = last;
    }
  }

  /** Settles the rows that may count twice, as `trivet fleet verify --doubles` does. Unlike that, it leaves any other problem. */
  async answer(table: string, answer: Answer): Promise<void> {
    await this.settle();
    await this.office.transaction(async (transaction, now) => {
      const streams = [...(await SiteStream.lock(transaction, [this.site])).values()];
      for (const stream of streams) stream.stateOf(table).answer = answer;
      await SiteStream.save(transaction, streams, now);
    });
    await this.settle();
  }

  async scan(table: string): Promise<void> {
    await scan(this.#node, table);
  }

  /** Sends all messages, and all snapshots and large values that either end wants. */
  async settle(): Promise<void> {
    for (;;) {
      await this.send();
      const { scanned } = await this.#progress();
      const wanted = this.#receipt.scans.filter(({ table }) => this.#node.store.schema.captured.get(table));
      if (scanned.length + wanted.length === 0 && !this.#receipt.values) return;
      for (const { table, buckets } of wanted.filter(({ table }) => !scanned.includes(table)))
        await this.#node.applyNext(
          streamEntry(buckets ? { kind: "check", table, buckets } : { kind: "reset", table }),
        );
      for (const table of scanned) await this.scan(table);
    }
  }

  async #store(batch: Batch): Promise<void> {
    for (;;) {
      const { outcomes } = await this.office.store(
        [{ site: this.site, keys: this.keys, batch }],
        this.sliceMs,
      );
      const receipt = outcomes[0]?.receipt;
      if (!receipt) continue;
      this.#receipt = receipt;
      return;
    }
  }

  #progress() {
    return this.#node.store.readState({ kind: "progress" });
  }
}
