import { readFile, writeFile } from "node:fs/promises";

/** Flips a bit in `row`, which must occur exactly once in the database at `path`. SQLite cannot detect this damage. */
export async function flipInRow(path: string, row: string): Promise<void> {
  const bytes = await readFile(path);
  const at = bytes.indexOf(row);
  if (at < 0) throw new Error(`${row.slice(0, 20)} is not in ${path}`);
  const middle = at + Math.floor(row.length / 2);
  bytes.writeUInt8(bytes.readUInt8(middle) ^ 0x01, middle);
  await writeFile(path, bytes);
}
