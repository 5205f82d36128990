import type { TrivetError } from "../../../platform/trivet-error.ts";
import { mayChangeSchema, type Proposal, proposalsOf, type Submission } from "../proposal.ts";
import { isMisdirected } from "../sql-errors.ts";
import { timedOut } from "./proposal-queue.ts";
import type { Applied } from "./proposals.ts";

/** How many writes of a batch have passed the dry run, and the error of the next write, if it has one. */
export interface Verdict {
  readonly passed: number;
  readonly error: TrivetError | null;
}

export const UNTESTED: Verdict = { passed: Number.POSITIVE_INFINITY, error: null };

interface Admission<Kind> extends Pick<Applied, "refusals"> {
  readonly admitted: Kind;
}

/**
 * Returns the part of a command that may enter the log now: for a batch, the writes before the first one that is refused, late or untested.
 * A write that may change the schema gets an entry of its own, because the store must commit before the next write. Throws if the whole
 * command is refused. `refusalOf` returns the leader's reason to refuse a write, or null.
 */
export function admit<Kind extends Submission>(
  command: Kind,
  { passed, error }: Verdict,
  refusalOf: (proposal: Proposal) => TrivetError | null,
): Admission<Kind> {
  const proposals = proposalsOf(command);
  const faults = proposals.map((proposal, nth) => (nth === passed && error) || refusalOf(proposal));
  // Only the command as a whole is sent again to the next leader.
  const misdirected = faults.find(isMisdirected);
  if (misdirected) throw misdirected;
  const isLate = (nth: number): boolean =>
    command.kind === "batch" && command.deadlines?.[nth]?.hasPassed === true;
  const fault = faults.find(Boolean);
  if (fault && faults.every((each, nth) => each?.code === fault.code || isLate(nth))) throw fault;
  const refusals = faults.map((each, nth) => each ?? (isLate(nth) ? timedOut(null) : null));
  const refusedAt = refusals.findIndex(Boolean);
  const schemaAt = proposals.findIndex(mayChangeSchema);
  const end = Math.min(passed, ...[refusedAt, schemaAt === 0 ? 1 : schemaAt].filter((nth) => nth >= 0));
  if (end >= proposals.length) return { admitted: command };
  // mark: replica: only the front of a batch enters the log
  return { admitted: { ...command, writes: proposals.slice(0, end) }, refusals };
}
