/**
 * Makes this thread's pool of small buffers use blocks of 8 KiB, instead of Node's 64. A small buffer keeps its whole block alive, so the
 * limits on unsent data charge one block for each write. And a message to another thread copies the whole block of each buffer in it.
 */
export function shrinkBufferPool(): void {
  Buffer.poolSize = 8 * 1024;
}
