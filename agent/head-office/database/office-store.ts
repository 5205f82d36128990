import { LOST_TOPIC } from "../../core/store/data/stream.ts";
import { asciiLowerCase, quoteText } from "../../core/store/sql/sql-tokens.ts";
import type { Clock } from "../../platform/clock.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { invariant } from "../../platform/invariant.ts";
import { count } from "../../platform/text/count.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { type Batch, type Receipt, type SentMessage, STORED } from "../../services/fleet/private-message.ts";
import { type Cells, type Database, storable, storableJson, type Transaction } from "./database.ts";
import { addEvents, migrate } from "./schema.ts";
import { SiteStream, type TimelineState } from "./site-stream.ts";
import { type Refusals, TableWriter } from "./table-writer.ts";

/** The end of the year 9999. A site's clock may show anything. */
const TIME_MAX = 253_402_300_799_999;

export interface SiteBatch {
  readonly site: string;
  readonly batch: Batch;
}

export interface Stored {
  /** One for each batch. */
  readonly receipts: readonly Receipt[];
  /** True if the database has lost batches that this process has stored, as after a restore or a failover. */
  readonly hasGoneBack: boolean;
}

/** Stores the sites' batches in head office's database. It keeps no state of its own, so any number of collectors can share a database. */
export class OfficeStore {
  readonly #database: Database;
  readonly #fleet: string;
  readonly #clock: Clock;
  /** The month for which the schema is known to be ready, or null. */
  #month: string | null = null;
  /** A site whose batch was stored last, and its count of batches after that. */
  #witness: Pick<SiteStream, "site" | "batches"> | null = null;

  constructor(database: Database, fleet: string, clock: Clock) {
    this.#database = database;
    this.#fleet = fleet;
    this.#clock = clock;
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
   * Stores the batches in one transaction. Each must be of another site. Messages that are already stored are skipped. If the database
   * refuses a row of a single batch, that batch is stored without its changes to this table, so that it does not block the site for ever.
   */
  async store(batches: readonly SiteBatch[]): Promise<Stored> {
    for (const refusals: Refusals = new Map(); ; ) {
      const known = refusals.size;
      try {
        return await this.#store(batches, refusals);
      } catch (error) {
        if (batches.length > 1 || !isTrivetError(error, "value-refused") || refusals.size === known)
          throw error;
      }
    }
  }

  async #store(batches: readonly SiteBatch[], refusals: Refusals): Promise<Stored> {
    const { streams, ...stored } = await this.transaction(async (transaction, now) => {
      const hasGoneBack = await this.#hasGoneBack(transaction);
      if (batches.length === 0) return { receipts: [], hasGoneBack, streams: [] };
      const locked = await SiteStream.lock(
        transaction,
        batches.map(({ site }) => site),
      );
      const intake = new Intake(transaction, now, refusals);
      const answers: (() => Receipt)[] = [];
      for (const { site, batch } of batches) {
        const stream = locked.get(site);
        invariant(stream !== undefined, "a site's row has vanished");
        answers.push(await intake.add(stream, batch));
      }
      await intake.finish();
      await SiteStream.save(transaction, [...locked.values()]);
      const receipts = answers.map((answer) => answer());
      return { receipts, hasGoneBack, streams: [...locked.values()] };
    });
    if (streams.length > 0 || stored.hasGoneBack) this.#witness = streams[0] ?? null;
    return stored;
  }

  /** Makes the next receipt ask the site for a table's checksums. Rejects with `not-found` if the site has never sent that table. */
  requestCheck(site: string, name: string): Promise<void> {
    return this.transaction(async (transaction) => {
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
      if (state.problem !== null) state.isStale = true;
      state.check ??= { buckets: [], repaired: 0 };
      state.verified = null;
      await SiteStream.save(transaction, [stream]);
    });
  }

  async #hasGoneBack(transaction: Transaction): Promise<boolean> {
    if (this.#witness === null) return false;
    const { site, batches } = this.#witness;
    return ((await SiteStream.read(transaction, [site])).get(site)?.batches ?? 0) < batches;
  }
}

/** Takes in the batches of one transaction. */
class Intake {
  readonly #transaction: Transaction;
  readonly #now: string;
  readonly #tables: TableWriter;
  readonly #messages: Cells[] = [];

  constructor(transaction: Transaction, now: string, refusals: Refusals) {
    this.#transaction = transaction;
    this.#now = now;
    this.#tables = new TableWriter(transaction, now, refusals);
  }

  /** Resolves with a function that returns the batch's receipt. Call that after `finish`, which may still find a problem. */
  async add(stream: SiteStream, batch: Batch): Promise<() => Receipt> {
    const { site } = stream;
    const note = (event: string): void => void this.#tables.events.push([site, event]);
    Object.assign(stream, { batches: stream.batches + 1, backlog: batch.backlog, receivedAt: this.#now });
    if (!stream.has(batch.previous)) {
      note("Head office lacks messages that it had confirmed. The site was asked to send them again.");
      return () => stream.receipt("gap", batch);
    }
    const entered = stream.enter(batch.timeline);
    if (entered === null) throw new TrivetError("sql-error", `Site ${site} has begun too many timelines.`);
    const { state, isNew } = entered;
    if (isNew)
      note(
        batch.ancestors?.length === 0
          ? "The site has started again without its data."
          : "The site was restored or recovered.",
      );
    const id = await this.#findDivergence(site, state, batch);
    if (id !== null)
      return () => ({ ...STORED, outcome: "diverged", positions: [{ timeline: batch.timeline, id }] });
    if (batch.last < state.id) return () => stream.receipt("stored", batch);
    const messages = batch.messages.filter(({ id }) => id > state.id);
    state.id = batch.last;
    for (const message of messages) {
      this.#messages.push([site, batch.timeline, ...toCells(message), this.#now]);
      if (message.topic === LOST_TOPIC) note(describeLoss(message));
      else state.newest = [message.id, message.at];
    }
    if (batch.isPartial) await this.#hold(site, batch, messages);
    else {
      if (state.isHeld) await this.#release(stream, batch);
      await this.#tables.apply(stream, batch, messages);
    }
    state.isHeld = batch.isPartial;
    return () => stream.receipt("stored", batch);
  }

  async finish(): Promise<void> {
    const { queryEach, dialect } = this.#transaction;
    await this.#tables.flush();
    // Without MATERIALIZED, PostgreSQL would parse each payload twice.
    await queryEach(
      (v) => `WITH m AS MATERIALIZED (SELECT *, ${dialect.toJson("c5")} AS payload FROM ${v})
        INSERT INTO trivet_message (site, timeline, id, at, topic, received_at, payload, bytes)
        SELECT c0, c1, c2, c3, c4, c7, payload, coalesce(c6, CASE WHEN payload IS NULL THEN ${dialect.toBytes("c5")} END) FROM m`,
      ["text", "text", "integer", "time", "text", "text", "blob", "time"],
      this.#messages,
    );
    await addEvents(this.#transaction, this.#tables.events, this.#now);
  }

  /**
   * A batch may repeat messages, but if one has another time than the stored message with its id, the site's disk has gone back. Resolves
   * with the id up to which both agree, or with null if they do not differ.
   */
  async #findDivergence(
    site: string,
    { id: last, newest }: TimelineState,
    batch: Batch,
  ): Promise<number | null> {
    const repeated = batch.messages.filter(({ id, topic }) => id <= last && topic !== LOST_TOPIC);
    const [first] = repeated;
    if (!first || repeated.some(({ id, at }) => id === newest?.[0] && at === newest[1])) return null;
    const rows = await this.#transaction.query(
      `SELECT id, at FROM trivet_message WHERE site = ${quoteText(site)} AND timeline = ${quoteText(batch.timeline)}
        AND id BETWEEN ${first.id} AND ${repeated.at(-1)?.id} AND topic <> ${quoteText(LOST_TOPIC)}`,
    );
    const stored = new Map(rows.map(([id, at]) => [Number(id), Date.parse(`${at}`)]));
    let agreed = first.id - 1;
    for (const { id, at } of repeated.filter((message) => stored.has(message.id))) {
      if (stored.get(id) !== Math.min(at, TIME_MAX)) return agreed;
      agreed = id;
    }
    return null;
  }

  /** Keeps part of a site's transaction out of the tables until the rest has arrived. */
  async #hold(site: string, { timeline, last }: Batch, messages: readonly SentMessage[]): Promise<void> {
    await this.#transaction.queryEach(
      (v) => `INSERT INTO trivet_held (site, timeline, last, messages) SELECT * FROM ${v}`,
      ["text", "text", "integer", "text"],
      messages.length > 0 ? [[site, timeline, `${last}`, JSON.stringify(messages)]] : [],
    );
  }

  /** Applies the held messages one batch at a time, because a transaction may be larger than this process's memory. */
  async #release(stream: SiteStream, batch: Batch): Promise<void> {
    const { query } = this.#transaction;
    const held = `FROM trivet_held WHERE site = ${quoteText(stream.site)} AND timeline = ${quoteText(batch.timeline)}`;
    for (const [last] of await query(`SELECT last ${held} ORDER BY last`)) {
      const [[messages] = []] = await query(`SELECT messages ${held} AND last = ${last}`);
      await this.#tables.apply(stream, batch, JSON.parse(`${messages}`));
      await this.#tables.flush();
    }
    await query(`DELETE ${held}`);
  }
}

/** Returns the id, the time, the topic and the text of a message, followed by its bytes if that text is not exact. */
function toCells({ id, at, topic, text, hex = "" }: SentMessage): Cells {
  const stored = text === null ? null : storableJson(storable(text));
  const bytes = text === null ? Buffer.from(hex, "hex") : stored === text ? null : Buffer.from(text);
  return [`${id}`, new Date(Math.min(at, TIME_MAX)).toISOString(), storable(topic), stored, bytes];
}

function describeLoss({ text }: SentMessage): string {
  const { count: lost, token } = parseJsonObject(text ?? "") ?? {};
  const what = count(typeof lost === "number" ? lost : 0, "message");
  if (token !== undefined) return `Lost ${what} from devices, because too many were waiting to be sent.`;
  return `Lost ${what}. Rows that the site still has come again in a snapshot. Rows that it has inserted and deleted since are lost, and so is a deleted row whose key it has used again.`;
}
