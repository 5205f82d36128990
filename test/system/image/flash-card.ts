import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, open, rm, truncate, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";

const run = promisify(execFile);
/** Larger than the image, because the box must grow to fill its card. */
export const CARD_BYTES = 10 * 1024 ** 3;
/** Where the first partition begins. */
export const BOOT_OFFSET = "1M";

/** Writes the image (`.img.xz`) to a new card, the file `card`, and `files` into the folder `trivet` of its first partition. */
export async function flashCard(
  image: string,
  card: string,
  files: Readonly<Record<string, string>>,
): Promise<void> {
  const file = await open(card, "w");
  const xz = spawn("xz", ["--decompress", "--stdout", image], { stdio: ["ignore", file.fd, "inherit"] });
  const [code] = await once(xz, "close");
  await file.close();
  if (code !== 0) throw new Error(`xz could not unpack ${image}`);
  await truncate(card, CARD_BYTES);

  const directory = await mkdtemp(join(tmpdir(), "trivet-card-"));
  try {
    for (const [name, text] of Object.entries(files)) await writeFile(join(directory, name), text);
    const paths = Object.keys(files).map((name) => join(directory, name));
    await run("mcopy", ["-i", `${card}@@${BOOT_OFFSET}`, ...paths, "::trivet/"]);
  } finally {
    await rm(directory, { recursive: true });
  }
}
