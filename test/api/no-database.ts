import type { Scratch } from "../../agent/platform/files/scratch-directory.ts";
import type { DatabaseService } from "../../agent/replica/sql-service.ts";

function none(): never {
  throw new Error("this test has no backup service");
}

/** A stub for tests that neither make nor load a backup. */
export const noDatabase: { readonly database: DatabaseService; readonly scratch: Scratch } = {
  database: { backUp: none, openSnapshot: none, vacuum: none, load: none },
  scratch: { nextPath: none, take: none, write: none, read: none, remove: none },
};
