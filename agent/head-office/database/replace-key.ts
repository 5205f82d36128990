import { quoteText } from "../../core/store/sql/sql-tokens.ts";
import { count } from "../../platform/text/count.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { ReplacedKey } from "../../services/fleet/order.ts";
import { FleetTable, type Writing } from "./fleet-table.ts";
import { forgetHistorySince } from "./history.ts";
import { addEvents } from "./schema.ts";
import type { SiteStream } from "./site-stream.ts";

/** What `fleet.json` says about a site's keys. */
export interface SiteKeys {
  readonly keyId: string;
  /** Oldest first. */
  readonly replaced: readonly ReplacedKey[];
}

const MESSAGE_COLUMNS = "site, timeline, id, at, received_at, topic, payload, bytes";

/**
 * Makes `keyId` the site's current key, which gets quotas of its own. If a key was stolen since head office last heard of the site's keys,
 * the site's data returns to the time of the theft. The site then sends again whatever of the rest was real, as after a restore of head
 * office's database. Rejects with `sql-error` if another collector has already replaced `keyId`.
 */
export async function replaceKey(
  writing: Writing,
  stream: SiteStream,
  { keyId, replaced }: SiteKeys,
): Promise<void> {
  const present = stream.keys.at(-1);
  if (present === keyId) return;
  if (stream.keys.includes(keyId))
    throw new TrivetError(
      "sql-error",
      `Site ${stream.site} has a newer key than this collector's fleet.json.`,
    );
  const nth = replaced.findIndex((each) => each.keyId === present);
  const times = nth < 0 ? [] : replaced.slice(nth).flatMap(({ theft }) => theft?.sinceMs ?? []);
  if (times.length > 0) await setAside(writing, stream, new Date(Math.min(...times)).toISOString());
  stream.keys.push(keyId);
  Object.assign(stream.created, { tables: 0, columns: 0 });
}

/** Moves the messages that have arrived since `time` to `trivet_set_aside`, and undoes their changes. */
async function setAside(writing: Writing, stream: SiteStream, time: string): Promise<void> {
  const { transaction, now } = writing;
  const { site } = stream;
  const messages = `FROM trivet_message WHERE site = ${quoteText(site)} AND received_at >= '${time}'`;
  const [[moved] = []] = await transaction.query(`SELECT count(*) ${messages}`);
  await transaction.query(
    `INSERT INTO trivet_set_aside (${MESSAGE_COLUMNS}) SELECT ${MESSAGE_COLUMNS} ${messages}`,
  );
  await transaction.query(`DELETE ${messages}`);
  await transaction.query(
    `DELETE FROM trivet_held WHERE site = ${quoteText(site)} AND received_at >= '${time}'`,
  );
  for (const table of await FleetTable.all(writing)) await table.rollBack(site, time);
  await stream.rollBack(transaction, time);
  await forgetHistorySince(transaction, site, time);
  stream.distrustTables();
  const event = `The site's key was stolen. Set aside ${count(Number(moved), "message")} that had arrived since ${time}.`;
  await addEvents(transaction, [[site, event]], now);
}
