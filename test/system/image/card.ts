import { execFile } from "node:child_process";
import { mkdir, readdir, truncate, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";

const run = promisify(execFile);
/** Larger than the image, because the box must grow to fill its card. qemu needs a power of two for an SD card. */
export const CARD_BYTES = 16 * 1024 ** 3;
const SECTOR_BYTES = 512;
const GRUBENV = "::EFI/debian/grubenv";

/** An SD card in a file. This kernel cannot mount FAT, so its files are copied in and out. */
export class Card {
  readonly path: string;

  constructor(path: string) {
    this.path = path;
  }

  /** Writes the image to a new card at `path`. */
  static async flash(image: string, path: string): Promise<Card> {
    await run("cp", ["--sparse=always", image, path]);
    await truncate(path, CARD_BYTES);
    return new Card(path);
  }

  /** Resolves with the place and the type of the first partition whose name starts with `name`. */
  async partition(
    name: string,
  ): Promise<{ readonly offset: number; readonly bytes: number; readonly type: string }> {
    const { stdout } = await run("sfdisk", ["--json", this.path]);
    const { start, size, type } = JSON.parse(stdout).partitiontable.partitions.find(
      (each: { name: string }) => each.name.startsWith(name),
    );
    return { offset: start * SECTOR_BYTES, bytes: size * SECTOR_BYTES, type };
  }

  /** Runs a program of mtools on a FAT partition, and resolves with its output. */
  async mtools(
    partition: "trivet-boot" | "trivet-card",
    program: string,
    ...args: readonly string[]
  ): Promise<string> {
    const { offset } = await this.partition(partition);
    return (await run(program, ["-i", `${this.path}@@${offset}`, ...args])).stdout;
  }

  readGrubenv(): Promise<string> {
    return this.mtools("trivet-boot", "mtype", GRUBENV);
  }

  /** Changes GRUB's variables. A longer text loses some of its padding, because the file's size is fixed. */
  async editGrubenv(edit: (text: string) => string): Promise<void> {
    const text = await this.readGrubenv();
    const edited = `${this.path}.grubenv`;
    await writeFile(edited, edit(text).slice(0, text.length));
    await this.mtools("trivet-boot", "mcopy", "-o", edited, GRUBENV);
  }

  /** Copies the partition that a desktop shows into the new directory `directory`. */
  async insert(directory: string): Promise<void> {
    await mkdir(directory, { recursive: true });
    await this.mtools("trivet-card", "mcopy", "-s", "::*", directory);
  }

  /** Copies the files of `directory` back to that partition. */
  async eject(directory: string): Promise<void> {
    const paths = (await readdir(directory)).map((name) => join(directory, name));
    await this.mtools("trivet-card", "mcopy", "-s", "-o", ...paths, "::");
  }
}
