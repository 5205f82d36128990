import { existsSync } from "node:fs";
import { join } from "node:path";
import { UsageError } from "../../cli/command.ts";
import { AGAIN, retry } from "../../platform/async/retry.ts";
import { systemClock as clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { carryOver, isUnused } from "../database/carry-over.ts";
import { reportLeftBehind } from "../database/left-behind.ts";
import { OfficeStore } from "../database/office-store.ts";
import { DEFAULT_FILE, openSqliteFile } from "../database/sqlite-file.ts";

const RETRY_MS = 2_000;

/**
 * Gives an unused PostgreSQL database the data of the SQLite file in `directory`, if there is one. It waits while the database is down,
 * because a single batch would make it a used one. For a used one, it reports what that lacks.
 * Rejects like `OfficeStore.transaction` and `openSqliteFile`.
 */
export async function maybeMoveFile(
  postgres: OfficeStore,
  fleet: string,
  directory: string,
  logger: Logger,
): Promise<void> {
  const path = join(directory, DEFAULT_FILE);
  if (!existsSync(path)) return;
  const whenUp = <T>(act: () => Promise<T>): Promise<T> =>
    retry({ clock }, RETRY_MS, () =>
      act().catch((reason: unknown): typeof AGAIN => {
        if (!isTrivetError(reason, "database-unavailable")) throw reason;
        logger.log("warn", "Waiting for the database.", { reason });
        return AGAIN;
      }),
    );
  const isEmpty = await whenUp(() => postgres.transaction(isUnused));
  const file = await openSqliteFile(path).catch((error: unknown) => {
    // Another collector is keeping the file up to date, so this is no move.
    if (!isEmpty && error instanceof UsageError) return null;
    throw error;
  });
  if (file === null) return;
  const sqlite = new OfficeStore(file, fleet, clock);
  if (isEmpty) logger.log("info", "Copying the SQLite file to PostgreSQL.", { file: path });
  if (isEmpty && (await whenUp(() => carryOver(sqlite, postgres)))) {
    logger.log("info", "Moved the data to PostgreSQL. You can delete the old file.", {
      file: await file.retire(),
    });
    return;
  }
  const rows = await whenUp(() => reportLeftBehind(sqlite, postgres));
  await file.close();
  if (rows > 0)
    logger.log("warn", "PostgreSQL already has data, so it lacks purged or gone rows of this SQLite file.", {
      file: path,
      rows,
    });
}
