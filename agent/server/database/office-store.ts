import { asciiLowerCase } from "../../core/store/sql/sql-tokens.ts";
import type { Clock } from "../../platform/clock.ts";
import { invariant } from "../../platform/invariant.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import type { Batch, Receipt } from "../../protocol/link/private-message.ts";
import type { Database, Transaction } from "./database.ts";
import { DAY_MS, MESSAGE_DAYS } from "./history.ts";
import { Intake } from "./intake.ts";
import { replaceKey, type SiteKeys } from "./replace-key.ts";
import type { Answer } from "./rows/doubles.ts";
import { migrate } from "./schema.ts";
import { SiteStream } from "./site-stream.ts";
import type { Refusals } from "./tables/open-tables.ts";

/** How long one call of `store` may keep other sites waiting. See `Job`. */
const SLICE_MS = 3_000;
const PRUNING_INTERVAL_MS = 3_600_000;

export interface SiteBatch {
  readonly site: string;
  /** The current key has signed the batch. */
  readonly keys: SiteKeys;
  readonly batch: Batch;
}

export interface Outcome {
  /** Null if the slice was over before the batch was done. Store it again to continue. */
  readonly receipt: Receipt | null;
  /** The time that this batch alone has taken, and roughly the space. */
  readonly ms: number;
  readonly bytes: number;
}

export interface Stored {
  /** One for each batch. */
  readonly outcomes: readonly Outcome[];
  /** True if the database has lost batches that this process has stored, as after a restore or a failover. */
  readonly hasGoneBack: boolean;
}

/** Stores the sites' batches in head office's database. It keeps no state of its own, so any number of collectors can share a database. */
export class OfficeStore {
  readonly #database: Database;
  readonly #fleet: string;
  readonly #clock: Clock;
  readonly #messageDays: number;
  /** The time from which old messages are due to be deleted. */
  #pruningMs = 0;
  /** The month for which the schema is known to be ready, or null. */
  #month: string | null = null;
  /** A site whose batch was stored last, and its count of batches after that. */
  #witness: Pick<SiteStream, "site" | "batches"> | null = null;

  constructor(database: Database, fleet: string, clock: Clock, messageDays = MESSAGE_DAYS.usual) {
    this.#database = database;
    this.#fleet = fleet;
    this.#clock = clock;
    this.#messageDays = messageDays;
  }

  /** Runs `act` on an up-to-date schema. `now` is the time for all that it writes. Rejects like `Transaction` and `migrate`. */
  async transaction<T>(act: (transaction: Transaction, now: string) => Promise<T>): Promise<T> {
    const time = new Date(this.#clock.wallMs());
    const now = time.toISOString();
    try {
      if (this.#month !== now.slice(0, 7))
        await this.#database.transaction((each) => migrate(each, this.#fleet, time));
      this.#month = now.slice(0, 7);
      return await this.#database.transaction((transaction) => act(transaction, now));
    } catch (error) {
      // The database may have been replaced.
      this.#month = null;
      throw error;
    }
  }

  /** Like `transaction`, but does not touch the schema, so it also works while the database is read-only. */
  read<T>(act: (transaction: Transaction, now: string) => Promise<T>): Promise<T> {
    return this.#database.transaction((each) => act(each, new Date(this.#clock.wallMs()).toISOString()));
  }

  /**
   * Stores the batches in one transaction. Each must be of another site, and earlier ones get their time first. Messages that are
   * already stored are skipped. If the database refuses a row of a single batch, that batch is stored without its changes to this table, so
   * that it does not block the site for ever.
   */
  async store(batches: readonly SiteBatch[], sliceMs = SLICE_MS): Promise<Stored> {
    await this.#maybePruneMessages();
    const endMs = this.#clock.nowMs() + sliceMs;
    for (const refusals: Refusals = new Map(); ;) {
      const known = refusals.size;
      try {
        return await this.#store(batches, refusals, endMs);
      } catch (error) {
        if (batches.length > 1 || !isTrivetError(error, "value-refused") || refusals.size === known)
          throw error;
      }
    }
  }

  async #store(batches: readonly SiteBatch[], refusals: Refusals, endMs: number): Promise<Stored> {
    const { streams, ...stored } = await this.transaction(async (transaction, now) => {
      const hasGoneBack = await this.#hasGoneBack(transaction);
      if (batches.length === 0) return { outcomes: [], hasGoneBack, streams: [] };
      const locked = await SiteStream.lock(
        transaction,
        batches.map(({ site }) => site),
      );
      const clock = this.#clock;
      const intake = new Intake({ transaction, now, refusals, isOverdue: () => clock.nowMs() >= endMs });
      const results: (() => Outcome)[] = [];
      for (const { site, keys, batch } of batches) {
        const stream = locked.get(site);
        const startMs = clock.nowMs();
        invariant(stream !== undefined, "a site's row has vanished");
        const answer = results.length === 0 || startMs < endMs ? await intake.add(stream, keys, batch) : null;
        const ms = clock.nowMs() - startMs;
        results.push(() => ({ receipt: answer?.() ?? null, ms, bytes: intake.bytesOf(site) }));
      }
      await intake.finish([...locked.values()]);
      return { outcomes: results.map((result) => result()), hasGoneBack, streams: [...locked.values()] };
    });
    if (streams.length > 0 || stored.hasGoneBack) this.#witness = streams[0] ?? null;
    return stored;
  }

  /** See `replaceKey`. The site's next batch would do the same, but after a theft that may be days away. */
  replaceKey(site: string, keys: SiteKeys, sliceMs = SLICE_MS): Promise<boolean> {
    const endMs = this.#clock.nowMs() + sliceMs;
    return this.transaction(async (transaction, now) => {
      const stream = (await SiteStream.read(transaction, [site], transaction.dialect.forUpdate)).get(site);
      if (stream === undefined || stream.keys.includes(keys.keyId)) return true;
      const writing = { transaction, now, onWritten: () => undefined };
      const isDone = await replaceKey(writing, stream, keys, () => this.#clock.nowMs() >= endMs);
      await SiteStream.save(transaction, [stream], now);
      return isDone;
    });
  }

  /**
   * Makes the next receipt ask the site for a table's checksums. With an `answer`, the next batch also settles the rows that may count twice.
   * Rejects with `not-found` if the site has never sent that table.
   */
  requestCheck(site: string, name: string, answer?: Answer): Promise<void> {
    return this.transaction(async (transaction, now) => {
      const stream = (await SiteStream.lock(transaction, [site])).get(site);
      const state = stream?.tables.find(({ table }) => table === asciiLowerCase(name));
      if (stream === undefined || state === undefined) {
        const known = stream?.tables.map(({ table }) => table).join(", ") || "none";
        throw new TrivetError(
          "not-found",
          `Site ${site} has never sent a table ${name}. Its tables at head office: ${known}.`,
        );
      }
      // A person may have made room for what was refused. Only a snapshot can show that.
      if (state.problem !== null || state.loss !== undefined) state.isStale = true;
      state.loss = undefined;
      state.isAmbiguous = false;
      state.answer = answer ?? state.answer;
      state.check ??= { buckets: [], repaired: 0 };
      state.verified = null;
      await SiteStream.save(transaction, [stream], now);
    });
  }

  async #maybePruneMessages(): Promise<void> {
    const nowMs = this.#clock.nowMs();
    if (nowMs < this.#pruningMs) return;
    // Set this first, so that a step that keeps failing cannot keep the batches out.
    this.#pruningMs = nowMs + PRUNING_INTERVAL_MS;
    const oldest = new Date(Math.max(0, this.#clock.wallMs() - this.#messageDays * DAY_MS)).toISOString();
    if (await this.transaction(({ pruneMessages }) => pruneMessages(oldest))) this.#pruningMs = nowMs;
  }

  async #hasGoneBack(transaction: Transaction): Promise<boolean> {
    if (this.#witness === null) return false;
    const { site, batches } = this.#witness;
    return ((await SiteStream.read(transaction, [site])).get(site)?.batches ?? 0) < batches;
  }
}
