import { struct, uint } from "../../platform/codec.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { UNSTAMPED_COMMAND, type UnstampedCommand } from "../store/command.ts";
import { checkKvRequest, KvError, type KvMethod, keyToString } from "../store/data/kv.ts";
import { type PutRequest, TXN_REQUEST, type TxnRequest } from "../store/data/kv-messages.ts";
import { QUERY_MEMORY_MAX } from "../store/data/limits.ts";
import { checkObjectWrites } from "../store/data/objects.ts";
import { type ErrorResult, errorResult } from "../store/data/statement-error.ts";
import { checkRequest, collectTraits } from "../store/sql/request-check.ts";
import type { SqlCheck } from "../store/sql/sql-check.ts";
import type { WriteTraits } from "../store/sql/write-traits.ts";

/** This node's memory limit for SQL. The node announces it, so that no leader accepts a write that needs more. */
export const SQL_MEMORY_BYTES = QUERY_MEMORY_MAX;

type SentSql = Extract<UnstampedCommand, { kind: "sql" }>;

/**
 * A command that this node has validated, plus the results of that validation. The results are never sent to other nodes: the leader
 * validates SQL again, because the sender may run a different version. The leader also adds the timestamp and the random seed.
 */
export type Proposal = SqlProposal | Exclude<UnstampedCommand, SentSql>;

/** `traits` has an element for each statement. */
export type SqlProposal = SentSql & { readonly traits: readonly WriteTraits[] };

/** A command that changes nothing. Once it is applied, all earlier entries are applied too. */
export const BARRIER: Proposal = {
  kind: "sql",
  session: null,
  transaction: false,
  statements: [],
  traits: [],
};

export function isBarrier(proposal: Proposal): boolean {
  return proposal.kind === "sql" && proposal.statements.length === 0;
}

/** The request with which a follower forwards a command. Only the leader of `term` may accept it. */
export const PROPOSE_REQUEST = struct<{ readonly term: number; readonly proposal: UnstampedCommand }>({
  term: uint,
  proposal: UNSTAMPED_COMMAND,
});

/** Throws if the command is invalid. This keeps invalid commands out of the log, where every node would have to process them. */
export function checkProposal(proposal: UnstampedCommand): Proposal {
  switch (proposal.kind) {
    case "sql": {
      const checks = checkRequest(proposal.statements);
      for (const check of checks) {
        const refusal = statementRefusal(check);
        if (refusal !== null) throw new TrivetError(refusal.code, refusal.message);
      }
      // A scoped PRAGMA (see `SCOPED_PRAGMAS`) forces a transaction, because SQLite would ignore the PRAGMA otherwise.
      const transaction = proposal.transaction || checks.some((check) => check.ok && check.isScopedPragma);
      return { ...proposal, transaction, traits: collectTraits(checks) };
    }
    case "open-session":
    case "clock-leap":
    case "upgrade":
    case "load":
    case "stream":
      return proposal;
    case "kv":
      try {
        checkKvRequest(proposal.method, proposal.request);
        return proposal;
      } catch (error) {
        throw error instanceof KvError ? new TrivetError(error.code, error.message) : error;
      }
    case "objects":
      checkObjectWrites(proposal.writes);
      return proposal;
  }
}

const QUERY_ONLY = errorResult(
  "query-only",
  "This statement's result can differ between nodes, so it cannot run as a write. Send it to /db/query.",
);

/** Returns the error for a statement that must not enter the log, or null if the statement is allowed. */
export function statementRefusal(check: SqlCheck): ErrorResult | null {
  if (!check.ok) return errorResult(check.code, check.message);
  return check.isNodeSpecific ? QUERY_ONLY : null;
}

/**
 * Returns the error for a command while the etcd key space is over its quota, or null if the command is allowed. Quotas and file sizes can
 * differ between nodes, so an entry's result must not depend on them. The leader therefore checks the quota before appending.
 */
export function refusalOverQuota(proposal: Proposal): TrivetError | null {
  if (proposal.kind !== "kv" || !mayAddData(proposal.method, proposal.request)) return null;
  const { code, message } = new KvError("kv-no-space");
  return new TrivetError(code, message);
}

/** False for requests that only delete keys, compact the history or renew leases. */
export function mayAddData(method: KvMethod, request: Uint8Array): boolean {
  return method === "txn"
    ? mayPut(TXN_REQUEST.decode(request))
    : method === "put" || method === "lease-grant";
}

function mayPut({ success, failure }: TxnRequest): boolean {
  return [...success, ...failure].some(
    ({ put, txn }) => (put !== null && !announcesCompaction(put)) || (txn !== null && mayPut(txn)),
  );
}

const REVISION_DIGITS_MAX = 19;

/** True for the put that kube-apiserver makes before it compacts. If the quota blocked this put, compaction could never free space. */
function announcesCompaction({ key, value }: PutRequest): boolean {
  return keyToString(key) === "compact_rev_key" && value.byteLength <= REVISION_DIGITS_MAX;
}
