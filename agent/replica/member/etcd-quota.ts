import { TrivetError } from "../../platform/trivet-error.ts";
import { KvError, type KvMethod, textOf } from "../../store/data/kv.ts";
import { type PutRequest, TXN_REQUEST, type TxnRequest } from "../../store/data/kv-messages.ts";
import type { Proposal } from "../proposal.ts";

/**
 * Returns the error for a command while the etcd key space is over its quota, or null if the command is allowed. Quotas and file sizes can
 * differ between nodes. The leader therefore decides before appending, so that no entry's result depends on them.
 */
export function refusalOverQuota(proposal: Proposal): TrivetError | null {
  if (proposal.kind !== "kv" || !mayAddData(proposal.method, proposal.request)) return null;
  const { code, message } = new KvError("kv-no-space");
  return new TrivetError(code, message);
}

/** False for requests that only delete, compact or renew. */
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

/** kube-apiserver writes a revision to this key before it compacts. Rejecting that write would keep it from ever freeing space. */
function announcesCompaction({ key, value }: PutRequest): boolean {
  return textOf(key) === "compact_rev_key" && value.byteLength <= REVISION_DIGITS_MAX;
}
