import { join } from "node:path";
import type { ObjectKey } from "./objects.ts";

/**
 * No backup that is made before a restore can hold the writes that follow it. So while this object exists, each replica keeps what a load
 * replaces, exactly as it was before that log entry, and the backup is made from those files. Writes need not pause for it. The files are
 * no part of the replicated state, so a release that does not keep them applies the same log.
 */
export const REPLACED_KEY: ObjectKey = { kind: "backup", namespace: "", name: "replaced" };

/**
 * Keeps two restores from sharing one `REPLACED_KEY`. A restore renews this object during its load. Afterwards its body is `LOADED`, until the
 * replaced data has been saved.
 */
export const LOADING_KEY: ObjectKey = { kind: "backup", namespace: "", name: "loading" };
export const LOADED = "loaded";

/** The directory beside the databases. It has a subdirectory for the object's revision. */
export const REPLACED = "replaced";

/** `sql` is the former `app.db`. The other two are in the format of a backup. */
export type ReplacedPart = "sql" | "etcd" | "objects";
export type ReplacedPaths = Readonly<Partial<Record<ReplacedPart, string>>>;

export function replacedPath(directory: string, revision: number, part: ReplacedPart): string {
  return join(directory, REPLACED, `${revision}`, `${part}.db`);
}
