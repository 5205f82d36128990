import type { Test } from "tap";
import { ALL_KEYS } from "../../../agent/core/store/data/kv.ts";
import { MESSAGE_BODY } from "../../../agent/core/store/data/stream.ts";
import type { StoreEntry, StreamRequest } from "../../../agent/core/store/data/types.ts";
import { DEADLINE_MS } from "../until.ts";
import { batchOf, commandEntry, StoreNode } from "./store-node.ts";

export interface Message {
  readonly id: number;
  readonly atMs: number;
  readonly topic: string;
  readonly payload: string;
  readonly isFirst?: boolean | undefined;
}

export function streamEntry(request: StreamRequest): (index: number) => StoreEntry {
  return (index) => commandEntry(index, batchOf(index, [{ kind: "stream", request }]));
}

/** Creates a store that has run `schema`, and captures `tables`. */
export async function capturing(
  t: Test,
  schema: readonly string[],
  ...tables: readonly string[]
): Promise<StoreNode> {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  const results = [...(await node.execute(schema))];
  for (const table of tables)
    results.push(...(await node.applyNext(streamEntry({ kind: "capture", table, isOn: true }))));
  const failure = results.find(({ kind }) => kind === "error");
  if (failure) throw new Error(JSON.stringify(failure));
  return node;
}

/** Takes the steps of a table's scan until it has ended. Resolves with their number. */
export async function scan(node: Pick<StoreNode, "applyNext">, table: string): Promise<number> {
  for (let steps = 1; ; steps++) {
    const [result] = await node.applyNext(streamEntry({ kind: "scan", table }));
    if (result?.kind !== "rows" || result.values[0]?.[0] === null) return steps;
  }
}

/** Returns the stored messages after the id `after`. */
export async function messagesOf(
  { store }: { readonly store: Pick<StoreNode["store"], "readState"> },
  after = 0,
): Promise<readonly Message[]> {
  const limits = { limit: Number.POSITIVE_INFINITY, bytesMax: Number.POSITIVE_INFINITY };
  const request = { kind: "history", space: "stream", range: ALL_KEYS, revision: after + 1, limits } as const;
  const { changes } = await store.readState(request, { timeoutMs: DEADLINE_MS });
  return changes.map(({ revision: id, key, event }) => {
    const { payload, details: _, ...body } = MESSAGE_BODY.decode(event);
    return { id, ...body, topic: Buffer.from(key).toString(), payload: Buffer.from(payload).toString() };
  });
}
