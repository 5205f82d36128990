import t from "tap";
import { SegmentPool } from "../../../agent/core/log/segment-pool.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";
import { RecordingLogger, SMALL_SEGMENT_BYTES } from "./log-fixture.ts";

function emptyPool(directory: MemoryDirectory, logger = new RecordingLogger()): SegmentPool {
  return new SegmentPool({
    directory,
    logger,
    segmentBytes: SMALL_SEGMENT_BYTES,
    prepared: [],
    nextNumber: 1,
  });
}

t.test("concurrent take() and reclaim() do not give two files the same number", async (t) => {
  const directory = new MemoryDirectory();
  const pool = emptyPool(directory);
  const first = await pool.take(0);
  // Syncing the name of the reclaimed segment takes longer than creating a new file.
  directory.onCall = ({ operation }) =>
    operation === "sync-directory" ? new Promise((resolve) => setImmediate(resolve, undefined)) : undefined;
  const taken = pool.take(0);
  pool.reclaim([first]);
  const second = await taken;
  await second.file.write(0, Buffer.from("a batch"));
  const third = await pool.take(0);
  t.same([first.number, second.number, third.number], [1, 2, 3]);
  t.equal(String(await second.file.read(0, 7)), "a batch");
  t.same(await directory.list(), ["0000000002.log", "0000000003.log"]);
});

t.test("reclaim() proceeds after a take() that ran out of space", async (t) => {
  const directory = new MemoryDirectory();
  const pool = emptyPool(directory);
  const first = await pool.take(0);
  directory.onCall = ({ operation }) => (operation === "write" ? "ENOSPC" : undefined);
  const taken = pool.take(0);
  pool.reclaim([first]);
  await t.rejects(taken, { code: "log-full" });
  await pool.settle();
  t.equal((await pool.take(0)).number, 2, "the reclaimed segment is reused");
});

t.test("prepare() logs a failure once, and logs the recovery", async (t) => {
  const directory = new MemoryDirectory();
  const logger = new RecordingLogger();
  const pool = emptyPool(directory, logger);
  const prepareOften = async (operation: string, code: "ENOSPC" | "EACCES"): Promise<void> => {
    directory.onCall = (call) => (call.operation === operation ? code : undefined);
    for (let nth = 0; nth < 3; nth++) {
      pool.prepare();
      await pool.settle();
    }
  };
  const logged = (): readonly string[] =>
    logger.lines.splice(0).map(({ level, message }) => `${level} ${message.replace(/\..*/, "")}`);

  // This is how a disk without free inodes behaves.
  await prepareOften("open", "ENOSPC");
  t.same(logged(), ["warn Raft log: failed to preallocate a segment"], "there was no file to remove");
  await prepareOften("write", "ENOSPC");
  t.same(logged(), []);
  await prepareOften("open", "EACCES");
  t.same(logged(), ["warn Raft log: failed to preallocate a segment"], "a different error is logged again");
  directory.onCall = ({ operation }) =>
    operation === "write" ? "ENOSPC" : operation === "remove" ? "EACCES" : undefined;
  pool.prepare();
  await pool.settle();
  t.same(logged(), [
    "warn Raft log: failed to remove an unfinished segment",
    "warn Raft log: failed to preallocate a segment",
  ]);
  directory.onCall = undefined;
  pool.prepare();
  await pool.settle();
  t.same(logged(), ["info The Raft log can preallocate a segment again"]);
});
