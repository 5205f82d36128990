import { writeFile } from "node:fs/promises";
import { basename, join } from "node:path";
import { t } from "tap";
import { LINEAGE_KEY, unpackedPath } from "../../../agent/core/store/data/saved-objects.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import type { Backup } from "../../../agent/protocol/backups/backup.ts";
import { findTokenSource } from "../../../agent/services/backup/site/token-source.ts";

const directory = t.testdir();

/** An id's letters are the backup's lineage, its own cluster first. `?` marks a suspect one, `!` a damaged one, and `-` one from an earlier release. */
async function sourceFor(chosen: string, ...lastFirst: readonly string[]): Promise<string | null> {
  const parts = [{ name: "database", bytes: 1, claim: null }];
  const describe = (id: string): Backup => ({
    id,
    repository: "",
    arrivedMs: 0,
    takenMs: 0,
    isSuspect: id.includes("?"),
    cluster: id.charAt(0),
    parts,
  });
  const path = await findTokenSource(describe(chosen), lastFirst.map(describe), async ({ id }) => {
    if (id.includes("!")) throw new TrivetError("backup-failed", "It is damaged.");
    if (id.includes("-")) return null;
    const body = Buffer.from(JSON.stringify(id.match(/[a-z]/g))).toString("base64");
    await writeFile(
      unpackedPath(join(directory, id)),
      `${JSON.stringify({ is: "token", key: LINEAGE_KEY, body })}\n`,
    );
    return join(directory, id);
  });
  return path && basename(path);
}

t.test("findTokenSource() takes the last word of the lineage", async (t) => {
  t.equal(await sourceFor("a1", "b1", "a2", "a1"), "a2", "not of the rebuilt site that is still empty");
  t.equal(await sourceFor("a1", "c1", "ba2", "b1", "a2", "a1"), "ba2");
  t.equal(await sourceFor("a1", "a2-", "a1"), null, "which may say nothing about tokens");
  t.equal(await sourceFor("a1", "ba2!", "a1"), null, "or be unreadable");
});

t.test("findTokenSource() takes none from a suspect backup, or from before one", async (t) => {
  t.equal(await sourceFor("a2?", "a3", "a2?", "a1"), null);
  t.equal(await sourceFor("a1", "b1", "a2?", "a1"), null);
  t.equal(await sourceFor("a1", "b1", "a3", "a2?", "a1"), "a3", "the site has survived the theft");
});
