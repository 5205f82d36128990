import { json, nullable, object, text, uint } from "../../../platform/encoding/codec.ts";
import type { Baseline } from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";

/**
 * Keeps the replica's `Baseline` in `state.db`, so that it survives a restart and travels with a snapshot. It is saved together with the
 * number of times that the file has been opened. That reveals a downgrade to a release that does not keep a baseline.
 */

const KEY = "baseline";
const SAVED = json(
  object<Baseline & { opened: number }>({ sqlite: text, index: nullable(uint), opened: uint }),
);

/** Call this once after opening the files. */
export function openBaseline(state: DatabaseFile, app: DatabaseFile): Baseline {
  const sqlite = String(state.connection.readValue("SELECT sqlite_version()"));
  const opened = Number(state.readMeta("opened"));
  const saved = SAVED.tryDecode(Buffer.from(String(state.readMeta(KEY))));
  const isNew = state.committed.index === 0 && app.committed.index === 0;
  const isUnbroken =
    saved?.sqlite === sqlite &&
    saved.opened === opened - 1 &&
    !state.pages.wasOpenedByOthers &&
    !app.pages.wasOpenedByOthers;
  return saveBaseline(state, { sqlite, index: isNew ? 0 : isUnbroken ? saved.index : null });
}

/** No transaction may be open. If a power cut loses this write, the rows are merely compared again. */
export function saveBaseline(state: DatabaseFile, baseline: Baseline): Baseline {
  state.writeMeta(KEY, SAVED.encode({ ...baseline, opened: Number(state.readMeta("opened")) }).toString());
  return baseline;
}
