import { randomBytes, randomInt } from "node:crypto";

/** An injectable source of randomness, so that a seed can replay a simulation. */
export interface Random {
  /** A float in [0, 1). */
  float(): number;
  bytes(length: number): Uint8Array;
}

/** Random bytes are fetched in blocks of this size, because each fetch has a high fixed cost and every write needs a few bytes. */
const STOCK_BYTES = 4096;
/** The largest request that is served from the shared buffer. A larger request may be for a secret key, so it gets its own buffer. */
const SHORT_BYTES_MAX = 16;

let stock = Buffer.alloc(0);

/** The operating system's generator. */
export const systemRandom: Random = {
  float: () => randomInt(2 ** 32) / 2 ** 32,
  bytes(length) {
    if (length > SHORT_BYTES_MAX) return randomBytes(length);
    if (stock.length < length) stock = randomBytes(STOCK_BYTES);
    const taken = stock.subarray(0, length);
    stock = stock.subarray(length);
    return taken;
  },
};

export function randomHex(random: Random, bytes: number): string {
  return Buffer.from(random.bytes(bytes)).toString("hex");
}
