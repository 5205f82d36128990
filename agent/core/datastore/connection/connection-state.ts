import {
  bool,
  int64,
  list,
  nullable,
  oneOf,
  optional,
  struct,
  text,
  uint,
} from "../../../platform/encoding/codec.ts";
import { TICKET, type Ticket } from "../../replica/transaction-request.ts";
import { SCOPED_PRAGMAS } from "../../store/sql/pragma-check.ts";

/** Everything that a connection remembers between requests. The client keeps it, and may forge it. So it holds no SQL and no rights. */
export interface ConnectionState {
  /** The scoped PRAGMAs that do not have their default value. */
  readonly pragmas: readonly string[];
  readonly transaction: TransactionState | null;
  /** Absent until the connection has changed rows. */
  readonly counters?: Counters | undefined;
  /** True if the last statement was a COMMIT that failed. */
  readonly hasFailedCommit?: boolean | undefined;
}

/** The values of last_insert_rowid() and changes(). */
export interface Counters {
  readonly lastInsertId: number | bigint;
  readonly changes: number;
  /** The table of a later INSERT that has reported the rowid 0. That is either its rowid, or means that it has set none. */
  readonly doubtfulTable?: string | undefined;
}

export interface TransactionState {
  /** Null until the first statement. BEGIN alone does not reach the leader, and holds up nobody. */
  ticket: Ticket | null;
  readonly isReadOnly: boolean;
  /** True if it began with SAVEPOINT. Releasing that savepoint commits it. */
  readonly isImplicit: boolean;
  /** The names of the open savepoints, the outermost first. */
  savepoints: readonly string[];
  hasWritten: boolean;
  isMigration: boolean;
  /** Why it was rolled back, or null. Statements then fail until the client ends it, since they would otherwise commit one by one. */
  failure: string | null;
}

export const NEW_CONNECTION: ConnectionState = { pragmas: [], transaction: null };

export const CONNECTION_STATE = struct<ConnectionState>({
  pragmas: list(oneOf(SCOPED_PRAGMAS)),
  transaction: nullable(
    struct<TransactionState>({
      ticket: nullable(TICKET),
      isReadOnly: bool,
      isImplicit: bool,
      savepoints: list(text),
      hasWritten: bool,
      isMigration: bool,
      failure: nullable(text),
    }),
  ),
  counters: optional(struct<Counters>({ lastInsertId: int64, changes: uint, doubtfulTable: optional(text) })),
  hasFailedCommit: optional(bool),
});
