import { existsSync } from "node:fs";
import { join } from "node:path";
import { AGAIN, retry } from "../../platform/async/retry.ts";
import { systemClock as clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { carryOver, isUnused } from "../database/carry-over.ts";
import { OfficeStore } from "../database/office-store.ts";
import { DEFAULT_FILE, openSqliteFile } from "../database/sqlite-file.ts";

const RETRY_MS = 2_000;

/**
 * Gives an unused PostgreSQL database the data of the SQLite file in `directory`, if there is one. It waits while the database is down,
 * because a single batch would make it a used one. Rejects like `OfficeStore.transaction` and `openSqliteFile`.
 */
export async function maybeMoveFile(
  postgres: OfficeStore,
  fleet: string,
  directory: string,
  logger: Logger,
): Promise<void> {
  const path = join(directory, DEFAULT_FILE);
  if (!existsSync(path)) return;
  const whenUp = (act: () => Promise<boolean>): Promise<boolean> =>
    retry({ clock }, RETRY_MS, () =>
      act().catch((reason: unknown): typeof AGAIN => {
        if (!isTrivetError(reason, "database-unavailable")) throw reason;
        logger.log("warn", "Waiting for the database.", { reason });
        return AGAIN;
      }),
    );
  if (await whenUp(() => postgres.transaction(isUnused))) {
    const file = await openSqliteFile(path);
    logger.log("info", "Copying the SQLite file to PostgreSQL.", { file: path });
    if (await whenUp(() => carryOver(new OfficeStore(file, fleet, clock), postgres))) {
      logger.log("info", "Moved the data to PostgreSQL. You can delete the old file.", {
        file: await file.retire(),
      });
      return;
    }
  }
  logger.log("warn", "PostgreSQL already has data, so this SQLite file was not copied to it.", {
    file: path,
  });
}
