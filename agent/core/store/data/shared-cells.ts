/** Returns zeroed integers that stay shared when they are sent to another thread. */
export function sharedCells(count: number): Int32Array {
  return new Int32Array(new SharedArrayBuffer(count * Int32Array.BYTES_PER_ELEMENT));
}
