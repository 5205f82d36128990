import { quoteText } from "../../core/store/sql/sql-tokens.ts";
import { count } from "../../platform/text/count.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { ReplacedKey } from "../../protocol/documents/rekey-command.ts";
import { forgetHistorySince } from "./history.ts";
import { forgetReferences } from "./keys/reference-index.ts";
import { forgetAllValues } from "./large-values/omitted.ts";
import { forgetUndoneSince } from "./rows/undone.ts";
import { addEvents } from "./schema.ts";
import type { SiteStream } from "./site-stream.ts";
import { FleetTable } from "./tables/fleet-table.ts";
import { rollBackSome } from "./tables/roll-back.ts";
import type { Writing } from "./tables/sql-table.ts";

/** What `fleet.json` says about a site's keys. */
export interface SiteKeys {
  readonly keyId: string;
  /** Oldest first. */
  readonly replaced: readonly ReplacedKey[];
}

const MOVED_MESSAGES = 2_000;
const MESSAGE_COLUMNS = "site, timeline, id, at, received_at, topic, payload, bytes";

/**
 * Makes `keyId` the site's current key, which gets quotas of its own. If a key was stolen since head office last heard of the site's keys,
 * the site's data returns to the time of the theft. The site then sends again whatever of the rest was real, as after a restore of head
 * office's database. The thief decides how much work that is, so this resolves with false if the slice is over first. Call it again to
 * continue. Rejects with `sql-error` if another collector has already replaced `keyId`.
 */
export async function replaceKey(
  writing: Writing,
  stream: SiteStream,
  { keyId, replaced }: SiteKeys,
  isOverdue: () => boolean,
): Promise<boolean> {
  const present = stream.keys.at(-1);
  if (present === keyId) return true;
  if (stream.keys.includes(keyId))
    throw new TrivetError(
      "sql-error",
      `Site ${stream.site} has a newer key than this collector's fleet.json.`,
    );
  const nth = replaced.findIndex((each) => each.keyId === present);
  const times = nth < 0 ? [] : replaced.slice(nth).flatMap(({ theft }) => theft?.sinceMs ?? []);
  if (times.length > 0)
    for await (const _ of setAside(writing, stream, new Date(Math.min(...times)).toISOString()))
      if (isOverdue()) return false;
  stream.keys.push(keyId);
  Object.assign(stream.created, { tables: 0, columns: 0 });
  return true;
}

/**
 * Moves the messages that have arrived since `time` to `trivet_set_aside`, and undoes their changes. It yields after each step that has
 * left more to do. A new run skips what an earlier one has done.
 */
async function* setAside(writing: Writing, stream: SiteStream, time: string): AsyncGenerator<void> {
  const { transaction, now } = writing;
  const { site } = stream;
  const since = `WHERE site = ${quoteText(site)} AND received_at >= '${time}'`;
  for (const table of await FleetTable.all(writing)) while (await rollBackSome(table, site, time)) yield;
  for (;;) {
    const [[until] = []] = await transaction.query(
      `SELECT received_at FROM trivet_message ${since} ORDER BY received_at LIMIT 1 OFFSET ${MOVED_MESSAGES}`,
    );
    const page = `FROM trivet_message ${since}${until ? ` AND received_at <= ${quoteText(`${until}`)}` : ""}`;
    await transaction.query(
      `INSERT INTO trivet_set_aside (${MESSAGE_COLUMNS}) SELECT ${MESSAGE_COLUMNS} ${page}`,
    );
    await transaction.query(`DELETE ${page}`);
    if (!until) break;
    yield;
  }
  const [[moved] = []] = await transaction.query(`SELECT count(*) FROM trivet_set_aside ${since}`);
  await transaction.query(`DELETE FROM trivet_held ${since}`);
  await stream.rollBack(transaction, time);
  await forgetHistorySince(transaction, site, time);
  await forgetUndoneSince(transaction, site, time);
  await forgetReferences(transaction, site);
  await forgetAllValues(transaction, site);
  await transaction.query(`DELETE FROM trivet_purge WHERE site = ${quoteText(site)}`);
  for (const state of stream.tables) state.indexed = null;
  stream.distrustTables();
  const event = `The site's key was stolen. Set aside ${count(Number(moved), "message")} that had arrived since ${time}.`;
  await addEvents(transaction, [[site, event]], now);
}
