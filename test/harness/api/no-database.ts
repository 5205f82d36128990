import type { RouteContext } from "../../../agent/core/api/routes/route-context.ts";

function none(): never {
  throw new Error("this test has no backups and no stream");
}

/** A stub for tests that use neither backups nor the stream. */
export const noDatabase: Pick<RouteContext, "database" | "scratch" | "stream"> = {
  stream: {
    state: none,
    write: none,
    read: none,
    step: none,
    progress: none,
    agenda: none,
    reader: none,
    retained: none,
    own: none,
  },
  database: {
    backUp: none,
    openSnapshot: none,
    vacuum: none,
    load: none,
    restoreObjects: none,
    replaced: { keep: none, find: none, open: none, release: none },
  },
  scratch: { nextPath: none, take: none, write: none, read: none, remove: none },
};
