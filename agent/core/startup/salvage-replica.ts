import { constants, copyFile, mkdir, readdir, rm } from "node:fs/promises";
import { join } from "node:path";
import type { Context } from "../../platform/async/context.ts";
import { unlessMissing } from "../../platform/files/directory.ts";
import { NodeDirectory } from "../../platform/files/node-directory.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { DurableLog } from "../log/durable-log.ts";
import type { LogContent } from "../log/log-types.ts";
import { DATABASE_DATA } from "../membership/data/quarantine.ts";
import type { Store } from "../store/store.ts";
import { openSqliteStore } from "../store/worker/sqlite-store.ts";

interface SalvageOptions extends Pick<Context, "clock" | "logger"> {
  /** A data directory, or a slot of its quarantine. It is only read. */
  readonly from: string;
  /** The SQLite file to write. The directory `<to>-replica` holds a copy of the replica meanwhile. */
  readonly to: string;
  /** The space that must remain free beside `to`. */
  readonly leaveBytes: number;
}

/**
 * Writes the user's tables as a replica would have them at the end of its log. Its `app.db` alone lacks the last writes, and those are the
 * ones that the site is likely to miss. Uncommitted entries are applied too, because the replica may not have learned of their commit.
 *
 * Rejects with `not-found` or `unusable-replica`, and like `DurableLog.read`, `openSqliteStore` and `Store.backUp`.
 */
export async function salvageReplica(options: SalvageOptions): Promise<void> {
  const { from, to, leaveBytes, logger } = options;
  const segments = (await unlessMissing(readdir(join(from, "raft")))) ?? [];
  if (segments.length === 0)
    throw new TrivetError("not-found", `${from} is not a data directory of Trivet: it has no log in raft/.`);
  const directory = `${to}-replica`;
  await mkdir(join(directory, "raft"), { recursive: true, mode: 0o700 });
  try {
    for (const name of [...DATABASE_DATA, ...segments.map((segment) => join("raft", segment))])
      await unlessMissing(copyFile(join(from, name), join(directory, name), constants.COPYFILE_FICLONE));
    const raft = await NodeDirectory.open(join(directory, "raft"));
    const { content } = await DurableLog.read({ directory: raft, logger });
    const store = await openSqliteStore({ ...options, directory }).catch(async (error: unknown) => {
      // A log that still has its first entry needs no databases.
      if (!isTrivetError(error, "store-damaged") || content.base.index > 0) throw error;
      for (const name of DATABASE_DATA) await rm(join(directory, name), { force: true });
      return openSqliteStore({ ...options, directory });
    });
    try {
      await replay(content, store);
      await store.backUp(to, { format: "database", only: "sql", leaveBytes });
    } finally {
      await store.close();
    }
  } finally {
    await rm(directory, { recursive: true, force: true });
  }
}

async function replay({ base, entries }: LogContent, store: Store): Promise<void> {
  const { index, term } = store.applied;
  if (index < base.index)
    throw new TrivetError(
      "unusable-replica",
      `The databases end at entry ${index}, but the log only begins after entry ${base.index}.`,
    );
  // The databases may be ahead of the log, after a snapshot or a loss of the log's end. They are then the newer of the two.
  const applied = index === base.index ? base : entries[index - base.index - 1];
  if (applied?.term !== term) return;
  for (const entry of entries.slice(index - base.index)) {
    const command = entry.kind === "command" ? entry.command : null;
    await store.apply([{ index: entry.index, term: entry.term, command }]);
  }
}
