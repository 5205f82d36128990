import { truncateSync } from "node:fs";
import { join } from "node:path";
import { t } from "tap";
import { readTextFile } from "../../../agent/cli/read-text-file.ts";

const TEXT = "fleet: shop\n";

t.test("a byte order mark is not part of the text", async (t) => {
  const long = "Grüner Tee\n".repeat(20_000);
  t.equal(readTextFile(join(t.testdir({ a: `\uFEFF${long}` }), "a")), long);
});

t.test("the refusal of a file in UTF-16 names UTF-16", async (t) => {
  const files = {
    marked: Buffer.from(`\uFEFF${TEXT}`, "utf16le"),
    bigEndian: Buffer.from(`\uFEFF${TEXT}`, "utf16le").swap16(),
    unmarked: Buffer.from(TEXT, "utf16le"),
  };
  const directory = t.testdir(files);
  for (const name of Object.keys(files))
    t.throws(() => readTextFile(join(directory, name)), /UTF-16.*save it as UTF-8/, name);
});

t.test("the refusal of a huge file names the limit", async (t) => {
  const path = join(t.testdir({ huge: TEXT }), "huge");
  truncateSync(path, 160 * 2 ** 20);
  t.throws(() => readTextFile(path), /huge: the file exceeds the limit of 16 MiB/);
});
