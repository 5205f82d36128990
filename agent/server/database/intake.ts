import { LOST_TOPIC } from "../../core/store/data/stream.ts";
import { quoteText } from "../../core/store/sql/sql-tokens.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { count } from "../../platform/text/count.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { type Batch, type Receipt, type SentMessage, STORED } from "../../protocol/link/private-message.ts";
import { type Cells, storable, storableJson, type Transaction } from "./database.ts";
import { replaceKey, type SiteKeys } from "./replace-key.ts";
import { TableWriter } from "./rows/table-writer.ts";
import { addEvents } from "./schema.ts";
import { SiteStream, type TimelineState } from "./site-stream.ts";
import { OpenTables, type Refusals } from "./tables/open-tables.ts";
import type { Sized, Writing } from "./tables/sql-table.ts";

/** The end of the year 9999. A site's clock may show anything. */
const TIME_MAX = 253_402_300_799_999;
/** About what a database needs for a row and its index entries, beside the values. */
const ROW_BYTES = 100;

interface IntakeOptions extends Omit<Writing, "onWritten"> {
  readonly refusals: Refusals;
  /** See `Job`. */
  readonly isOverdue: () => boolean;
}

/** Takes in the batches of one transaction. */
export class Intake {
  readonly #transaction: Transaction;
  readonly #now: string;
  readonly #isOverdue: () => boolean;
  readonly #writing: Writing;
  readonly #tables: TableWriter;
  readonly #messages: Cells[] = [];
  readonly #bytes = new Map<string, number>();

  constructor({ transaction, now, refusals, isOverdue }: IntakeOptions) {
    this.#transaction = transaction;
    this.#now = now;
    this.#isOverdue = isOverdue;
    this.#writing = { transaction, now, onWritten: (site, cells) => this.#count(site, cells) };
    this.#tables = new TableWriter(new OpenTables(this.#writing, refusals, isOverdue));
  }

  /** Returns roughly the space that this transaction has taken for the site. */
  bytesOf(site: string): number {
    return this.#bytes.get(site) ?? 0;
  }

  /**
   * Resolves with a function that returns the batch's receipt. Call that after `finish`, which may still find a problem. Either result is
   * null if the slice is over first.
   */
  async add(stream: SiteStream, keys: SiteKeys, batch: Batch): Promise<(() => Receipt | null) | null> {
    if (!(await replaceKey(this.#writing, stream, keys, this.#isOverdue))) return null;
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
    if (state.key !== stream.keys.length) await this.#inherit(stream, state, batch);
    const id = await this.#findDivergence(site, state, batch);
    if (id !== null)
      return () => ({ ...STORED, outcome: "diverged", positions: [{ timeline: batch.timeline, id }] });
    if (batch.last < state.id) return () => stream.receipt("stored", batch);
    const messages = batch.messages.filter(({ id }) => id > state.id);
    state.id = batch.last;
    for (const message of messages) {
      const cells = [site, batch.timeline, ...toCells(message), this.#now];
      this.#messages.push(cells);
      this.#count(site, cells);
      if (message.topic === LOST_TOPIC) note(describeLoss(message));
      else state.newest = [message.id, message.at];
    }
    // Part of a site's transaction stays out of the tables until the rest has arrived.
    const mayApply = !batch.isPartial && (!state.isHeld || (await this.#release(stream, batch)));
    const left = mayApply ? await this.#tables.apply(stream, batch, messages) : messages;
    await this.#hold(site, batch, left);
    state.isHeld = !mayApply || left.length > 0;
    if (state.isHeld && !batch.isPartial) return null;
    return () => (this.#tables.isBehind(stream) ? null : stream.receipt("stored", batch));
  }

  async finish(streams: readonly SiteStream[]): Promise<void> {
    const { queryEach, dialect } = this.#transaction;
    await this.#tables.finish();
    // Without MATERIALIZED, PostgreSQL would parse each payload twice.
    await queryEach(
      (v) => `WITH m AS MATERIALIZED (SELECT *, ${dialect.toJson("c5")} AS payload FROM ${v})
        INSERT INTO trivet_message (site, timeline, id, at, topic, received_at, payload, bytes)
        SELECT c0, c1, c2, c3, c4, c7, payload, coalesce(c6, CASE WHEN payload IS NULL THEN ${dialect.toBytes("c5")} END) FROM m`,
      ["text", "text", "integer", "time", "text", "text", "blob", "time"],
      this.#messages,
    );
    await addEvents(this.#transaction, this.#tables.events, this.#now);
    for (const { site, content } of await SiteStream.save(this.#transaction, streams, this.#now))
      this.#count(site, [content]);
  }

  #count(site: string, cells: readonly Sized[]): void {
    const bytes = cells.reduce((sum, cell) => sum + (cell?.length ?? 0), ROW_BYTES);
    this.#bytes.set(site, this.bytesOf(site) + bytes);
  }

  /**
   * Hands a timeline over to the site's new key, with this batch. The old key's position counts only as far as the batch confirms it, so
   * that no claim of a thief makes head office skip the site's messages. If the site has only missed a receipt, it repeats the newest one.
   */
  async #inherit(stream: SiteStream, state: TimelineState, batch: Batch): Promise<void> {
    const { timeline, previous, messages, last } = batch;
    const repeated = messages.find(({ id, at }) => id === state.newest?.[0] && at === state.newest[1]);
    const start = previous?.timeline === timeline ? previous.id : (messages[0]?.id ?? last + 1) - 1;
    const confirmed = repeated?.id ?? start;
    state.key = stream.keys.length;
    if (state.id <= confirmed) return;
    Object.assign(state, { id: confirmed, newest: null });
    await this.#transaction.query(
      `DELETE FROM trivet_held WHERE ${heldOf(stream.site, batch)} AND last > ${confirmed}`,
    );
    stream.distrustTables();
  }

  /**
   * A batch may repeat messages, but if one has another time than the stored message with its id, the site's disk has gone back. So it has
   * if head office lacks one although its position is beyond the end of the site's stream, or else a thief has claimed that position.
   * Resolves with the id up to which both agree, or with null if they do not differ.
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
    const isBeyond = last > batch.last + batch.backlog;
    for (const { id, at } of repeated.filter((message) => isBeyond || stored.has(message.id))) {
      if (stored.get(id) !== Math.min(at, TIME_MAX)) return agreed;
      agreed = id;
    }
    return null;
  }

  async #hold(site: string, { timeline, last }: Batch, messages: readonly SentMessage[]): Promise<void> {
    if (messages.length === 0) return;
    const cells = [site, timeline, `${last}`, JSON.stringify(messages), this.#now];
    this.#count(site, cells);
    await this.#transaction.queryEach(
      (v) => `INSERT INTO trivet_held (site, timeline, last, messages, received_at) SELECT * FROM ${v}`,
      ["text", "text", "integer", "text", "time"],
      [cells],
    );
  }

  /**
   * Applies the held messages one batch at a time, because a transaction may be larger than this process's memory. Resolves with false if
   * the slice is over first.
   */
  async #release(stream: SiteStream, batch: Batch): Promise<boolean> {
    const { query, queryEach } = this.#transaction;
    const held = heldOf(stream.site, batch);
    for (let isFirst = true; ; isFirst = false) {
      const [[last, messages] = []] = await query(
        `SELECT last, messages FROM trivet_held WHERE ${held} ORDER BY last LIMIT 1`,
      );
      if (last === undefined) return true;
      if (!isFirst && this.#isOverdue()) return false;
      const left = await this.#tables.apply(stream, batch, JSON.parse(`${messages}`));
      if (left.length > 0) {
        const update = (v: string) =>
          `UPDATE trivet_held SET messages = c0 FROM ${v} WHERE ${held} AND last = ${last}`;
        await queryEach(update, ["text"], [[JSON.stringify(left)]]);
        return false;
      }
      await query(`DELETE FROM trivet_held WHERE ${held} AND last = ${last}`);
    }
  }
}

function heldOf(site: string, { timeline }: Batch): string {
  return `site = ${quoteText(site)} AND timeline = ${quoteText(timeline)}`;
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
