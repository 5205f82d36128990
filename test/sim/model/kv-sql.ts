import type { SqlStatement, SqlValue } from "../../../agent/core/store/data/types.ts";

/**
 * The few statements that the model of the store understands. The writes look like plain inserts, so that the model's schema decides
 * which of them need a dry run.
 */
const GET = "SELECT value FROM kv WHERE key = ?";
const PUT = "INSERT INTO put (key, value) VALUES (?, ?)";
const APPEND = "INSERT INTO put (key, last) VALUES (?, ?)";
const CAS = "INSERT INTO cas (value, key, expected) VALUES (?, ?, ?)";

export type KvOperation =
  | { readonly kind: "get"; readonly key: string }
  | { readonly kind: "put"; readonly key: string; readonly value: string }
  | { readonly kind: "cas"; readonly key: string; readonly from: string | null; readonly to: string };

/** Adds a value to the list that a key holds, with commas between the values. */
export type ModelOperation =
  KvOperation | { readonly kind: "append"; readonly key: string; readonly value: string };

/** The statement that a client sends. Values are padded to `bytesMin`, because large writes take different code paths. */
export function statementOf(operation: ModelOperation, bytesMin = 0): SqlStatement {
  switch (operation.kind) {
    case "get":
      return { sql: GET, parameters: [operation.key] };
    case "put":
      return { sql: PUT, parameters: [operation.key, operation.value.padEnd(bytesMin)] };
    case "append":
      return { sql: APPEND, parameters: [operation.key, operation.value] };
    case "cas":
      return { sql: CAS, parameters: [operation.to.padEnd(bytesMin), operation.key, operation.from] };
  }
}

export function operationOf({ sql, parameters }: SqlStatement): ModelOperation {
  const [first, second, third] = parameters as readonly SqlValue[];
  switch (sql) {
    case GET:
      return { kind: "get", key: String(first) };
    case PUT:
      return { kind: "put", key: String(first), value: String(second).trimEnd() };
    case APPEND:
      return { kind: "append", key: String(first), value: String(second) };
    case CAS:
      return {
        kind: "cas",
        key: String(second),
        from: third == null ? null : String(third),
        to: String(first).trimEnd(),
      };
    default:
      throw new Error(`the model of the store does not know: ${sql}`);
  }
}
