import { COMMAND } from "../../../agent/core/store/command.ts";
import { type CommandResult, isBatchOf, type StoreEntry } from "../../../agent/core/store/data/types.ts";
import { isTrivetError } from "../../../agent/platform/trivet-error.ts";
import { runQuery } from "../../harness/store/query.ts";
import { applyAll, batchOf, ENDLESS, type StoreNode } from "../../harness/store/store-node.ts";

/** What happens to a node between entries; the outcome must not depend on it. */
export type Incident = "nothing" | "reopen" | "checkpoint" | "kill" | "dryRun";
export const INCIDENTS = [
  "nothing",
  "reopen",
  "checkpoint",
  "kill",
  "dryRun",
] as const satisfies readonly Incident[];

/** Applies `entries` in batches of the given lengths, each followed by `onBatch` and its incident, and then the rest. */
export async function applyInBatches(
  node: StoreNode,
  entries: readonly StoreEntry[],
  batches: readonly (readonly [length: number, incident: Incident])[],
  onBatch: () => void = () => undefined,
): Promise<CommandResult[]> {
  const results: CommandResult[] = [];
  for (const [length, incident] of batches) {
    results.push(...(await applyAll(node.store, entries.slice(results.length, results.length + length))));
    onBatch();
    if (incident === "reopen") await node.reopen();
    if (incident === "checkpoint") await node.store.checkpoint();
    if (incident === "kill") await killWorker(node);
    if (incident === "dryRun") await dryRun(node, entries.slice(results.length, results.length + 3));
  }
  results.push(...(await applyAll(node.store, entries.slice(results.length))));
  onBatch();
  return results;
}

/** Dry runs of the next commands: in order, and in reverse. */
async function dryRun(node: StoreNode, next: readonly StoreEntry[]): Promise<void> {
  const commands = next.flatMap(({ command }) => (command === null ? [] : COMMAND.decode(command)));
  const writes = commands.filter((command) => isBatchOf("sql", command)).flatMap((batch) => batch.writes);
  for (let rest = [...writes, ...writes.toReversed()]; rest.length > 0;) {
    const { passed, error } = await node.dryRunBatch(batchOf(node.store.applied.index + 1, rest));
    if (error !== null) throw error;
    rest = rest.slice(passed);
  }
}

/** A query that hits its deadline kills the worker, along with everything that SQLite has not committed. */
export async function killWorker(node: StoreNode): Promise<void> {
  try {
    await runQuery(node.store, [ENDLESS], { timeoutMs: 1 });
  } catch (error) {
    if (!isTrivetError(error, "query-timeout")) throw error;
  }
}
