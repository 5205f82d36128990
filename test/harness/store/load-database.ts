import type { CommandResult } from "../../../agent/core/store/data/types.ts";
import { readChunks } from "../../../agent/core/store/worker/prepare-load.ts";
import { commandEntry, type StoreNode, sessionEntry, timeOf } from "./store-node.ts";

/** An entry with one chunk of a database, or the end of the load if `chunk` is null. */
export const loadEntry =
  (id: number, sequence: number, chunk: Uint8Array | null, adds = false) =>
  (index: number) =>
    commandEntry(index, {
      kind: "load",
      timeMs: timeOf(index),
      session: { id, sequence },
      chunk,
      ...(adds && { adds }),
    });

type Applier = Pick<StoreNode, "applyNext"> & { readonly store: Pick<StoreNode["store"], "applied"> };

/** Sends the file through the log of `node`, and resolves with the result of the last entry. */
export async function load(node: Applier, path: string, adds = false): Promise<CommandResult> {
  const id = node.store.applied.index + 1;
  await node.applyNext(sessionEntry);
  let sequence = 0;
  const send = (chunk: Uint8Array | null): Promise<CommandResult> => {
    sequence += 1;
    return node.applyNext(loadEntry(id, sequence, chunk, adds && chunk === null));
  };
  for await (const chunk of readChunks(path)) await send(chunk);
  return send(null);
}
