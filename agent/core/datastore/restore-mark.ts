import type { ObjectKey } from "../store/data/objects.ts";
import type { ObjectsService } from "./objects-service.ts";

/** A restore leaves a mark, from which the apps learn that their data may have an older schema. */

const TIMEOUT = { timeoutMs: 60_000 } as const;
const RUN_HOOKS = "run-hooks";

export interface RestoreMark {
  /** It is higher for each later restore, and 0 if there has been none. */
  readonly revision: number;
  readonly runsHooks: boolean;
}

/** `namespace` is that of the restored volumes, or null if the restore concerns every app. */
export async function markRestore(
  objects: Pick<ObjectsService, "write">,
  namespace: string | null,
  runsHooks: boolean,
): Promise<void> {
  const body = Buffer.from(runsHooks ? RUN_HOOKS : "");
  await objects.write([{ kind: "put", key: keyOf(namespace), body, revision: null }], TIMEOUT);
}

/** Resolves with the last restore that concerns the apps of a namespace. */
export async function findRestoreMark(
  objects: Pick<ObjectsService, "get">,
  namespace: string,
): Promise<RestoreMark> {
  let last = { revision: 0, runsHooks: false };
  for (const key of [keyOf(null), keyOf(namespace)]) {
    const { object } = await objects.get(key, { level: "applied", ...TIMEOUT });
    if (object !== null && object.revision > last.revision)
      last = { revision: object.revision, runsHooks: Buffer.from(object.body).toString() === RUN_HOOKS };
  }
  return last;
}

function keyOf(namespace: string | null): ObjectKey {
  return { kind: "backup", namespace: "", name: namespace === null ? "restored" : `restored.${namespace}` };
}
