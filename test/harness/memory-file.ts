import { invariant } from "../../agent/platform/invariant.ts";
import type { Random } from "../../agent/platform/random.ts";

/** The unit of atomic writes. After a power cut a sector has its old or its new content, never a mixture. */
export const SECTOR_BYTES = 512;

/**
 * The content of one file on an in-memory disk. `#bytes` is what reads see. For each changed sector, the durable content that a power cut
 * may restore is kept: in `#unsynced` if a sync will make the change durable, or in `#dropped` if a sync has failed. The kernel treats such
 * pages as clean, so no later sync writes them. They stay readable, but are lost in a power cut.
 */
export class MemoryFile {
  #bytes = Buffer.alloc(0);
  #size = 0;
  #durableSize = 0;
  readonly #unsynced = new Map<number, Buffer>();
  readonly #dropped = new Map<number, Buffer>();

  get size(): number {
    return this.#size;
  }

  read(offset: number, length: number): Buffer {
    return Buffer.from(
      this.#bytes.subarray(Math.min(offset, this.#size), Math.min(offset + length, this.#size)),
    );
  }

  write(offset: number, bytes: Uint8Array): void {
    if (bytes.length === 0) return;
    const end = offset + bytes.length;
    this.#reserve(end);
    const last = Math.floor((end - 1) / SECTOR_BYTES);
    for (let sector = Math.floor(offset / SECTOR_BYTES); sector <= last; sector += 1) {
      if (this.#unsynced.has(sector)) continue;
      this.#unsynced.set(sector, this.#dropped.get(sector) ?? this.#copyOfSector(sector));
      this.#dropped.delete(sector);
    }
    this.#bytes.set(bytes, offset);
    this.#size = Math.max(this.#size, end);
  }

  sync(): void {
    this.#unsynced.clear();
    this.#durableSize = this.#size;
  }

  /** Simulates a failed sync. */
  failSync(): void {
    for (const [sector, durable] of this.#unsynced) this.#dropped.set(sector, durable);
    this.#unsynced.clear();
  }

  /** Simulates a power cut. Each unsynced sector survives with the probability `keep`, and otherwise reverts. */
  crash(random: Random, keep: number): void {
    for (const [sector, durable] of this.#dropped) this.#restore(sector, durable);
    for (const [sector, durable] of this.#unsynced) {
      if (random.float() >= keep) this.#restore(sector, durable);
    }
    if (random.float() >= keep) this.#size = this.#durableSize;
    this.#bytes.fill(0, this.#size);
    this.#dropped.clear();
    this.sync();
  }

  /** Damages the medium by flipping `bit` (0 to 7) of the byte at `offset`. */
  flipBit(offset: number, bit: number): void {
    invariant(offset < this.#size, "The bit to flip is past the end of the file");
    this.#bytes.writeUInt8(this.#bytes.readUInt8(offset) ^ (1 << bit), offset);
  }

  /** Returns a separate file with the same durable and volatile content. */
  copy(): MemoryFile {
    const copy = new MemoryFile();
    copy.#bytes = Buffer.from(this.#bytes);
    copy.#size = this.#size;
    copy.#durableSize = this.#durableSize;
    for (const [sector, durable] of this.#unsynced) copy.#unsynced.set(sector, durable);
    for (const [sector, durable] of this.#dropped) copy.#dropped.set(sector, durable);
    return copy;
  }

  #copyOfSector(sector: number): Buffer {
    return Buffer.from(this.#bytes.subarray(sector * SECTOR_BYTES, (sector + 1) * SECTOR_BYTES));
  }

  #restore(sector: number, durable: Buffer): void {
    this.#bytes.set(durable, sector * SECTOR_BYTES);
  }

  /** Grows the buffer in whole sectors and with spare capacity, so that small appends do not each cost a copy. */
  #reserve(bytes: number): void {
    if (bytes <= this.#bytes.length) return;
    const wanted = Math.max(bytes, this.#bytes.length * 2);
    const grown = Buffer.alloc(Math.ceil(wanted / SECTOR_BYTES) * SECTOR_BYTES);
    grown.set(this.#bytes);
    this.#bytes = grown;
  }
}
