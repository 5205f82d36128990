import { bool, nullable, struct, text, uint, union } from "../../platform/encoding/codec.ts";
import { GUARD } from "../store/command.ts";
import { SENT_RESULTS, STATEMENTS } from "../store/data/codecs.ts";
import type { CommandResult, SessionGuard, SqlStatement } from "../store/data/types.ts";

/** Names an interactive transaction at the leader, and how far its client has come. Whoever has a ticket can continue from any node. */
export interface Ticket {
  /** The transaction's random seed, in hexadecimal. So it is unique, cannot be guessed, and appears in the entry that commits it. */
  readonly id: string;
  /** That entry comes after this index of the log. */
  readonly index: number;
  /** The number of responses that the client has received. */
  readonly steps: number;
}

/**
 * A request about an interactive transaction. Each is safe to send again, also to another leader.
 *
 * - `begin` waits for the write lock, and runs the first statements. `client` tells programs apart, so that they can take turns. A
 *   transaction that `isReadOnly` needs no lock, and ends with `rollback`.
 * - `run` runs more statements. As in `begin`, `key` is unique to the request, so the leader can tell that it was sent again.
 * - `commit` has one result. The node that sends it again must give it the same `session` as before.
 * - `rollback` has no result.
 */
export type TransactionRequest =
  | {
      readonly kind: "begin";
      readonly key: string;
      readonly client: string;
      readonly isReadOnly: boolean;
      readonly statements: readonly SqlStatement[];
    }
  | {
      readonly kind: "run";
      readonly key: string;
      readonly ticket: Ticket;
      readonly statements: readonly SqlStatement[];
    }
  | { readonly kind: "commit"; readonly ticket: Ticket; readonly session: SessionGuard | null }
  | { readonly kind: "rollback"; readonly ticket: Ticket };

export interface TransactionResponse {
  /** For the next request. */
  readonly ticket: Ticket;
  /** As in `Draft.run`. */
  readonly results: CommandResult;
}

export const TICKET = struct<Ticket>({ id: text, index: uint, steps: uint });

export const TRANSACTION_REQUEST = union<TransactionRequest>({
  begin: { key: text, client: text, isReadOnly: bool, statements: STATEMENTS },
  run: { key: text, ticket: TICKET, statements: STATEMENTS },
  commit: { ticket: TICKET, session: nullable(GUARD) },
  rollback: { ticket: TICKET },
});

export const TRANSACTION_RESPONSE = struct<TransactionResponse>({ ticket: TICKET, results: SENT_RESULTS });
