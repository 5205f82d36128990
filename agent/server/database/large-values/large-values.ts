import { hash } from "node:crypto";
import { VALUE_BYTES_MAX } from "../../../core/store/data/limits.ts";
import { bytesToPlain } from "../../../core/store/data/row-change.ts";
import { quoteText } from "../../../core/store/sql/sql-tokens.ts";
import {
  PART_BYTES,
  VALUES_MAX,
  type ValuePart,
  type ValueRequest,
} from "../../../protocol/link/private-message.ts";
import type { Cells, Transaction } from "../database.ts";
import type { RowPlace } from "../rows/job.ts";
import type { SiteWork } from "../rows/site-work.ts";
import type { Source } from "../rows/source.ts";
import type { TableState } from "../site-stream.ts";
import type { FleetTable } from "../tables/fleet-table.ts";
import { hasCell, keepValues, setCell } from "./large-cells.ts";

/**
 * The message about a large row has only the sizes of its large values. Head office asks for those in its receipts, and the site sends them in
 * parts, beside its next messages. After each later message about the row, head office asks again, and the site sends only a value whose
 * digest has changed.
 *
 * `trivet_value` has an entry for each such value of a current row (see `omitted.ts`), and `trivet_part` has the parts of the incomplete ones.
 */

/** An entry of `trivet_value` that head office is asking for. */
interface Wanted extends ValueRequest {
  readonly row: RowPlace;
  readonly column: string;
  /** True if `offset` bytes are the whole value, and were put into its column. */
  readonly isStored: boolean;
}

/** Stores the parts that the site's batch has brought, and resolves with the requests for its receipt. Call this after its messages. */
export async function exchangeValues(work: SiteWork, isCaughtUp: boolean): Promise<readonly ValueRequest[]> {
  const { stream, batch, tables } = work;
  const requests: ValueRequest[] = [];
  for (const state of stream.tables.filter(({ values }) => values !== undefined)) {
    const list = () => listWanted(tables.transaction, stream.site, state);
    await work.withTable(state, async (table, source) => {
      // Otherwise the site may have read a part from a row that has taken the key since.
      for (const wanted of isCaughtUp ? await list() : [])
        await receive(
          work,
          table,
          source,
          wanted,
          (batch.parts ?? []).filter(({ id }) => id === wanted.id),
        );
      const open = await list();
      for (const wanted of open.slice(0, VALUES_MAX - requests.length)) {
        const isLost = wanted.isStored && !(await hasCell(table, stream.site, wanted.row, wanted.column));
        requests.push(isLost ? { ...wanted, digest: null, offset: 0 } : wanted);
      }
      state.values = open.length === 0 ? undefined : batch.parts ? "wanted" : "unavailable";
    });
  }
  return batch.parts ? requests : [];
}

async function listWanted(
  { query }: Transaction,
  site: string,
  { table }: TableState,
): Promise<readonly Wanted[]> {
  const found =
    await query(`SELECT id, asked, place, digest, received, key, born, field, is_stored FROM trivet_value
    WHERE site = ${quoteText(site)} AND name = ${quoteText(table)} AND asked IS NOT NULL ORDER BY id LIMIT ${VALUES_MAX}`);
  return found.map(([id, asked, place, digest, received, key, born, column, isStored]: Cells) => ({
    id: Number(id),
    asked: Number(asked),
    place: `${place}`,
    digest: digest ? `${digest}` : null,
    offset: Number(received),
    row: [`${key}`, Number(born)],
    column: `${column}`,
    isStored: isStored === "1",
  }));
}

async function receive(
  { tables }: SiteWork,
  table: FleetTable,
  source: Source,
  wanted: Wanted,
  parts: readonly ValuePart[],
): Promise<void> {
  const { query, queryEach } = tables.transaction;
  const ofValue = `FROM trivet_part WHERE value = ${wanted.id}`;
  let { digest, offset, isStored } = wanted;
  let isAnswered = false;
  for (const part of parts) {
    const bytes = Buffer.from(part.base64, "base64");
    if (part.offset === 0) {
      await query(`DELETE ${ofValue}`);
      digest = part.digest;
      offset = 0;
      isStored = false;
    }
    const isNext = part.digest === digest && part.offset === offset && part.size <= VALUE_BYTES_MAX;
    if (!isNext || bytes.length !== Math.min(PART_BYTES, part.size - offset)) continue;
    const cells = [`${wanted.id}`, `${offset}`, bytes];
    tables.onWritten(source.site, cells);
    if (bytes.length > 0)
      await queryEach(
        (v) => `INSERT INTO trivet_part SELECT * FROM ${v}`,
        ["integer", "integer", "blob"],
        [cells],
      );
    offset += bytes.length;
    if (offset < part.size) continue;
    // Otherwise the row has changed since the request.
    isAnswered = part.asked === wanted.asked;
    if (isStored) break;
    const pieces = await query(`SELECT bytes ${ofValue} ORDER BY start`);
    const whole = Buffer.concat(pieces.map(([piece]) => piece as Buffer));
    await query(`DELETE ${ofValue}`);
    isStored = hash("sha256", whole, "base64url") === digest;
    if (isStored) {
      await keepValues(table, wanted.column, [[source.site, wanted.row]]);
      await setCell(table, source, wanted.row, wanted.column, bytesToPlain(whole));
    } else {
      if (isAnswered) source.onValueMissing(wanted.column);
      offset = 0;
    }
    break;
  }
  if (parts.length === 0) return;
  await queryEach(
    (v) =>
      `UPDATE trivet_value SET (asked, digest, received, is_stored) = (c0, c1, c2, c3) FROM ${v} WHERE id = ${wanted.id}`,
    ["integer", "text", "integer", "integer"],
    [[isAnswered ? null : `${wanted.asked}`, digest, `${offset}`, isStored ? "1" : "0"]],
  );
}
