import { hash } from "node:crypto";
import { mkdir, mkdtempDisposable } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Readable } from "node:stream";
import { t } from "tap";
import { INCOMING, StoredRepository } from "../../../agent/server/backup-store/stored-repository.ts";

const QUOTA_BYTES = 1_000_000;
const PATH = { site: "0421", repository: "abcd", type: null, name: null, untilMs: Infinity };

t.test("removing a file gives back all of the quota that it took", async (t) => {
  await using root = await mkdtempDisposable(join(tmpdir(), "trivet-repository-"));
  await mkdir(join(root.path, INCOMING));
  const repository = new StoredRepository(root.path, PATH);
  const quotaLeft = async () => (await repository.room(QUOTA_BYTES)).quota;
  // A small file, such as the lock of every backup, takes more quota than its size.
  for (const [type, bytes] of [
    ["data", 200_000],
    ["locks", 150],
  ] as const) {
    const body = Buffer.alloc(bytes);
    const file = { type, name: hash("sha256", body) };
    // With a quota, the upload would be refused on a machine whose disk is nearly full. It is counted either way.
    await repository.add(file, { body: Readable.from([body]), bytes, quotaBytes: null });
    t.ok((await quotaLeft()) <= QUOTA_BYTES - bytes, `${type}: the file counts`);
    await repository.remove(file);
    t.equal(await quotaLeft(), QUOTA_BYTES, `${type}: it no longer counts`);
    await repository.remove(file);
    t.equal(await quotaLeft(), QUOTA_BYTES, `${type}: a repeated removal gives back nothing`);
  }
});
