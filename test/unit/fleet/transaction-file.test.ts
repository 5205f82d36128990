import { t } from "tap";
import { readWholeFile, replaceWholeFile } from "../../../agent/platform/files/atomic-file.ts";
import { createLineLogger } from "../../../agent/platform/logger.ts";
import {
  readTransaction,
  reserveSpace,
  writeTransaction,
} from "../../../agent/privileged/installer/transaction-file.ts";
import { newTransaction } from "../../../agent/services/update/transaction.ts";
import { BY_ROOT, MANIFEST } from "../../harness/fleet/sample-release.ts";
import { interceptedDirectory } from "../../harness/intercepted-directory.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";

const TRANSACTION = newTransaction(BY_ROOT, MANIFEST, {}, "boot");

function loggerTo(lines: string[]): ReturnType<typeof createLineLogger> {
  return createLineLogger({ level: () => "info", journal: false, write: (line) => lines.push(line) });
}

t.test(
  "writeTransaction() finds space for the next step on a disk that the installation has filled",
  async (t) => {
    const directory = new MemoryDirectory();
    let isFull = false;
    const full = interceptedDirectory(directory, (operation) => {
      if (operation === "remove") isFull = false;
      if (isFull && operation === "write") throw Object.assign(new Error("no room"), { code: "ENOSPC" });
    });
    await reserveSpace(full);
    isFull = true;
    await writeTransaction(full, { ...TRANSACTION, step: "rollback" });
    t.match(await readTransaction(full, loggerTo([])), { step: "rollback" });
    isFull = true;
    await t.rejects(reserveSpace(full), { code: "no-space" });
  },
);

t.test("readTransaction() closes a record that a power cut left open", async (t) => {
  const directory = new MemoryDirectory();
  const text = JSON.stringify({ format: 1, ...TRANSACTION, step: "end" });
  await replaceWholeFile(directory, "transaction.json", Buffer.from(text));
  t.match(await readTransaction(directory, loggerTo([])), { step: "end" });
  t.strictSame(await directory.list(), ["last.json"]);
  t.match(await readTransaction(directory, loggerTo([])), { step: "end" });
});

t.test("readTransaction() quarantines a corrupt record, and logs it", async (t) => {
  for (const damaged of ["", "{}", "null", '{"format":1,"step":"dance"}']) {
    const directory = new MemoryDirectory();
    const lines: string[] = [];
    await writeTransaction(directory, { ...TRANSACTION, step: "end" });
    await replaceWholeFile(directory, "transaction.json", Buffer.from(damaged));
    t.match(
      await readTransaction(directory, loggerTo(lines)),
      { step: "end" },
      "the last one is still known",
    );
    t.match(lines, [/is corrupt. Check which version this box is running/]);
    t.equal(String(await readWholeFile(directory, "transaction.json.damaged")), damaged);
  }
});
