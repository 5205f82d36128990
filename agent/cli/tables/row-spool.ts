import { randomUUID } from "node:crypto";
import { closeSync, openSync, readSync, unlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { Row } from "./source.ts";

const BATCH_SIZE = 64 * 1024;

/**
 * Keeps a source's rows in a temporary file. A table takes several passes: to guess its types, to check it, and to send it. With the spool,
 * they need little memory, and all see the same rows, even of a pipe. The source is parsed only once.
 */
export class RowSpool implements Iterable<Row>, Disposable {
  readonly #file: number;
  readonly #sizeMax: number;
  /** The length of each batch in the file, in bytes. */
  readonly #lengths: number[] = [];
  #batch: Row[] = [];
  /** About the size of all rows as lines of JSON, but without the quotes. */
  #size = 0;
  #writtenSize = 0;

  constructor(sizeMax = Infinity) {
    const path = join(tmpdir(), `trivet-${randomUUID()}`);
    this.#file = openSync(path, "wx+", 0o600);
    // A file without a name vanishes with the process, however that ends.
    unlinkSync(path);
    this.#sizeMax = sizeMax;
  }

  /** Throws once the rows exceed `sizeMax`. */
  add(row: Row): void {
    this.#batch.push(row);
    this.#size += row[1].reduce((size, cell) => size + (cell?.length ?? 0) + 1, "+[]".length);
    if (this.#size > this.#sizeMax) throw new Error(`the rows exceed ${this.#sizeMax / 2 ** 20} MiB`);
    if (this.#size - this.#writtenSize < BATCH_SIZE) return;
    const bytes = Buffer.from(JSON.stringify(this.#batch));
    writeFileSync(this.#file, bytes);
    this.#lengths.push(bytes.length);
    this.#batch = [];
    this.#writtenSize = this.#size;
  }

  *[Symbol.iterator](): Generator<Row> {
    let position = 0;
    for (const length of this.#lengths) {
      const bytes = Buffer.alloc(length);
      position += readSync(this.#file, bytes, { position });
      yield* JSON.parse(bytes.toString());
    }
    yield* this.#batch;
  }

  [Symbol.dispose](): void {
    closeSync(this.#file);
  }
}
