import { createCipheriv } from "node:crypto";
import { VALUE_BYTES_MAX } from "../data/limits.ts";
import { SQLITE_TOOBIG, SqliteError } from "../data/statement-error.ts";
import { TRANSIENT } from "./prepared-statement.ts";
import type { SqliteConnection } from "./sqlite-connection.ts";
import { copyIn } from "./sqlite-wasm.ts";

/**
 * Replaces random() and randomblob() on a connection with versions that draw from `entropy`. This also covers calls in defaults, triggers
 * and ORDER BY. As in SQLite, random() returns any 64-bit integer except the smallest, whose absolute value would overflow. randomblob(n)
 * returns n bytes, but at least 1.
 */
export function registerRandomFunctions(connection: SqliteConnection, entropy: Entropy): void {
  const { api } = connection.wasm;
  connection.registerFunction("random", 0, (context) => {
    const value = Buffer.from(entropy(8)).readBigInt64LE();
    api._sqlite3_result_int64(context, value === SMALLEST ? 0n : value);
  });
  connection.registerFunction("randomblob", 1, (context, argument) => {
    const wanted = api._sqlite3_value_int64(argument);
    if (wanted > BigInt(VALUE_BYTES_MAX)) throw new SqliteError(SQLITE_TOOBIG, "string or blob too big");
    const length = wanted < 1n ? 1 : Number(wanted);
    const pointer = copyIn(connection.wasm, entropy(length));
    api._sqlite3_result_blob(context, pointer, length, TRANSIENT);
    api._free(pointer);
  });
}

const SMALLEST = -(2n ** 63n);

/** The source of bytes for random() and randomblob(). */
export type Entropy = (length: number) => Uint8Array;

/** The key stream is generated in chunks of at least this size, so that one chunk serves many 8-byte calls of random(). */
const CHUNK_BYTES = 512;

/**
 * Returns a deterministic source: the AES-128-CTR key stream with `seed` (16 bytes) as the key and the counter starting at 0 (NIST SP
 * 800-38A 6.5). Log entries depend on this algorithm, so it must never change.
 */
export function createSeededEntropy(seed: Uint8Array): Entropy {
  let cipher: ReturnType<typeof createCipheriv> | undefined;
  let rest: Uint8Array = new Uint8Array(0);
  return (length) => {
    cipher ??= createCipheriv("aes-128-ctr", seed, new Uint8Array(16));
    const missing = length - rest.byteLength;
    if (missing > 0)
      rest = Buffer.concat([rest, cipher.update(new Uint8Array(Math.max(missing, CHUNK_BYTES)))]);
    const drawn = rest.subarray(0, length);
    rest = rest.subarray(length);
    return drawn;
  };
}
