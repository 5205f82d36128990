import type { SqlStatement } from "../../store/data/types.ts";
import { checkStatement, type SqlCheck } from "../../store/sql/sql-check.ts";
import { COUNTED_VERBS } from "../../store/sql/sql-shape.ts";
import { type Control, isWrite, parseControl } from "../../store/sql/transaction-sql.ts";

/** Plain INSERTs have no dry run that could check the size of their results. A session keeps those of this many. */
const WHOLE_STATEMENTS_MAX = 250;

/** A single statement of a call. */
export interface Piece {
  readonly statement: SqlStatement;
  readonly check: SqlCheck;
  readonly control: Control | null;
}

export function toPiece(statement: SqlStatement): Piece {
  return { statement, check: checkStatement(statement.sql), control: parseControl(statement.sql) };
}

/** Returns the piece at `from`, and those after it for as long as they pass the test. */
export function takeWhile(
  pieces: readonly Piece[],
  from: number,
  passes: (piece: Piece) => boolean,
): readonly Piece[] {
  let end = from + 1;
  for (let next = pieces[end]; next !== undefined && passes(next); next = pieces[end]) end++;
  return pieces.slice(from, end);
}

/** A transaction whose statements have all arrived. */
export interface WholeTransaction {
  /** The statements between BEGIN and COMMIT. */
  readonly body: readonly Piece[];
  readonly writes: boolean;
}

/** Returns the transaction that begins at `from`, if its COMMIT is there too, and it only reads and writes rows. Otherwise null. */
export function findWholeTransaction(pieces: readonly Piece[], from: number): WholeTransaction | null {
  const [begin, ...body] = takeWhile(pieces, from, handlesRows);
  if (begin?.control?.kind !== "begin" || pieces[from + 1 + body.length]?.control?.kind !== "commit")
    return null;
  const writes = body.some(({ check }) => isWrite(check));
  const fits = writes ? !begin.control.isReadOnly && body.length <= WHOLE_STATEMENTS_MAX : body.length > 0;
  return fits ? { body, writes } : null;
}

function handlesRows({ check }: Piece): boolean {
  if (!check.ok || check.isNodeSpecific) return false;
  return check.traits.verb === "SELECT" || COUNTED_VERBS.has(check.traits.verb);
}
