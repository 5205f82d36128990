import { PAGE_BYTES, WRITTEN_BYTES_MAX } from "../../store/data/limits.ts";
import { parameterBytes } from "../../store/data/result-budget.ts";
import { hasScopedPragma } from "../../store/sql/pragma-check.ts";
import type { Store } from "../../store/store.ts";
import type { Consensus } from "../consensus/consensus.ts";
import type { SqlProposal } from "../proposal.ts";

/** The timeout of a dry run. A write that passes may take longer on a slower node, but is known to terminate. */
export const DRY_RUN_MS = 5_000;
/** The dry run timeout for a schema change that cannot be split, such as indexing a large table. Other writes are blocked meanwhile. */
export const INDIVISIBLE_DRY_RUN_MS = 60_000;

/** A new row changes one page of each B-tree, and a page split may add a second. */
const PAGES_PER_ROW = 2;

/** True for a schema change that a client cannot split into smaller writes. Examples are a migration, and rebuilding a table with foreign keys off. */
export function isIndivisible(proposal: SqlProposal): boolean {
  const { traits } = proposal;
  if (!traits.some(({ mayChangeSchema }) => mayChangeSchema)) return false;
  return (
    traits.every(({ isIndivisible }) => isIndivisible) ||
    hasScopedPragma(proposal) ||
    proposal.transcript !== undefined
  );
}

/**
 * If a write only inserts constants into plain tables, returns an upper bound on the bytes that it puts on disk. Otherwise returns
 * infinity. Such an insert needs no dry run, because its time and memory are proportional to its size.
 */
export function insertedBytesMax(
  { statements, traits }: SqlProposal,
  { schema, dataBytes }: Pick<Store, "schema" | "dataBytes">,
): number {
  let changedPages = 0;
  let newBytes = 0;
  for (const [nth, { sql, parameters }] of statements.entries()) {
    const { insert = null, table: name = null } = traits[nth] ?? {};
    const table = name === null ? undefined : schema.plainTables.get(name);
    if (insert === null || table === undefined) return Number.POSITIVE_INFINITY;
    const givenBytes = Buffer.byteLength(sql) + insert.parameterUses * parameterBytes(parameters);
    changedPages += table.copies * insert.rows * PAGES_PER_ROW;
    newBytes += table.copies * (givenBytes + insert.rows * table.defaultBytes);
  }
  return Math.min(dataBytes, changedPages * PAGE_BYTES) + newBytes;
}

/** True if no schema change can be pending. The store must have applied `schemaIndex` and all entries of earlier leaders. */
export function isSchemaFinal(raft: Consensus["raft"], appliedIndex: number, schemaIndex: number): boolean {
  const next = appliedIndex + 1;
  return next > raft.lastIndex || (next > schemaIndex && raft.termAt(next) === raft.term);
}

/**
 * Returns how many bytes a write may put on disk. An indivisible write may rewrite the whole database. That is acceptable because every
 * node already needs that much free space to receive a snapshot.
 */
export function writtenBytesMax(isIndivisible: boolean, { dataBytes }: Pick<Store, "dataBytes">): number {
  return Math.max(WRITTEN_BYTES_MAX, isIndivisible ? dataBytes : 0);
}
