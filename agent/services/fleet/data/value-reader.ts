import { isUtf8 } from "node:buffer";
import { hash } from "node:crypto";
import { type SqlService, selectRows } from "../../../core/datastore/sql-service.ts";
import type { RowValue } from "../../../core/store/data/row-change.ts";
import { quoteName } from "../../../core/store/sql/sql-tokens.ts";
import { parseJson } from "../../../platform/encoding/parse-json.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import {
  PART_BYTES,
  type ValuePart,
  type ValuePlace,
  type ValueRequest,
} from "../../../protocol/link/private-message.ts";

/** The parts of one batch have less than this plus one more part, so that they fit into a packet even if they do not compress. */
const BATCH_BYTES = 2 * PART_BYTES;
/** A value is read in pieces of this size, because a query's result is limited. */
const READ_BYTES = 2 * 1024 * 1024;
const CURRENT = { level: "linearizable", timeoutMs: 10_000 } as const;

interface Value {
  readonly bytes: Buffer;
  readonly digest: string;
}

/**
 * Reads the values that the stream's messages have omitted, when head office asks for them. They stay out of the stream, so they cannot push
 * out a sale, and a change to another column of their row does not send them again.
 */
export class ValueReader {
  readonly #sql: Pick<SqlService, "query">;
  /** The value whose last part has not been read yet. */
  #open: (Value & Pick<ValueRequest, "id" | "asked">) | null = null;

  constructor(sql: Pick<SqlService, "query">) {
    this.#sql = sql;
  }

  /** Answers as many of the requests as fit into a batch. Only the `tables` may be read. Rejects like `SqlService.query`. */
  async answer(requests: readonly ValueRequest[], tables: readonly string[]): Promise<readonly ValuePart[]> {
    const parts: ValuePart[] = [];
    let room = BATCH_BYTES;
    for (const request of requests) {
      if (room < PART_BYTES) break;
      const { id, asked } = request;
      const isOpen = this.#open?.id === id && this.#open.asked === asked;
      const value = isOpen ? this.#open : await this.#read(parseJson(request.place) as ValuePlace, tables);
      if (value === null) {
        parts.push({ id, asked, digest: null, size: 0, offset: 0, base64: "" });
        continue;
      }
      const { bytes, digest } = value;
      let offset = digest === request.digest ? request.offset : 0;
      do {
        const part = bytes.subarray(offset, offset + PART_BYTES);
        parts.push({ id, asked, digest, size: bytes.length, offset, base64: part.toString("base64") });
        offset += part.length;
        room -= part.length;
      } while (offset < bytes.length && room >= PART_BYTES);
      this.#open = offset < bytes.length ? { bytes, digest, id, asked } : null;
    }
    return parts;
  }

  /** Resolves with null if the site has no such value. If the value changes meanwhile, a message follows, and head office asks again. */
  async #read({ table, column, key, rowid }: ValuePlace, tables: readonly string[]): Promise<Value | null> {
    if (!tables.includes(table)) return null;
    const columns = Object.entries(rowid === undefined ? key : { _rowid_: rowid });
    const isRow = columns.map(([name, value]) => `${quoteName(name)} IN (${toLiterals(value)})`);
    const pieces: Uint8Array[] = [];
    do {
      const piece = `substr(CAST(${quoteName(column)} AS BLOB), ${1 + pieces.length * READ_BYTES}, ${READ_BYTES})`;
      const sql = `SELECT ${piece} FROM ${quoteName(table)} WHERE ${isRow.join(" AND ")}`;
      const [[found] = []] = await selectRows(this.#sql, sql, CURRENT).catch((error: unknown) => {
        // A migration may have removed the column.
        if (isTrivetError(error, "sql-error")) return [];
        throw error;
      });
      if (!(found instanceof Uint8Array)) return null;
      pieces.push(found);
    } while (pieces.at(-1)?.length === READ_BYTES);
    const bytes = Buffer.concat(pieces);
    return { bytes, digest: hash("sha256", bytes, "base64url") };
  }
}

/** Returns the SQL for what a message's value may stand for. `|| ''` makes a text that has no affinity. */
function toLiterals(value: RowValue): string {
  if (typeof value === "string") return `x'${Buffer.from(value).toString("hex")}' || ''`;
  if (value === null || typeof value !== "object") return `${value}`.replace("Infinity", "9e999");
  const bytes = Buffer.from("hex" in value ? value.hex : "", "hex");
  const blob = `x'${bytes.toString("hex")}'`;
  return isUtf8(bytes) ? blob : `${blob}, ${blob} || ''`;
}
