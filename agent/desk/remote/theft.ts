import { UsageError } from "../../cli/command.ts";
import { matchNodes } from "../../core/membership/find-node.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import type { Theft } from "../../protocol/documents/rekey-command.ts";
import { BOXES_MAX, shortId } from "../../protocol/reports/report-format.ts";
import type { Roster } from "../../server/database/reports/roster.ts";
import { type CollectorAddress, callCollector } from "../collector/call-collector.ts";

/** Stands for a stolen card that has never run in the site, such as a spare. */
export const CARD = "card";

export interface TheftRequest {
  /** The names or ids of the stolen boxes, or `CARD`. */
  readonly stolen: readonly string[];
  /** A time before the theft. */
  readonly sinceMs: number;
  /** The full ids of the nodes that stay. If there are none, the collector is asked which nodes the site had. */
  readonly keptIds: readonly string[];
  readonly collector: CollectorAddress;
}

/** Works out what the site was before the theft. `staying` describes the boxes that stay, for a person. */
export async function readTheft(
  request: TheftRequest,
  site: string,
): Promise<{ readonly theft: Theft; readonly staying: readonly string[] }> {
  const { sinceMs, keptIds: ids } = request;
  if (ids.length > 0) {
    const kept = ids.map((nodeId) => ({ nodeId, name: nodeId }));
    const both = request.stolen.find((word) => matchNodes(word, kept).length > 0);
    if (both !== undefined) throw new UsageError(`${both} is stolen, so it cannot be in --keep`);
    return { theft: { sinceMs, staying: ids, tokenRevision: null }, staying: ids.map(shortId) };
  }
  const { boxes, tokenRevision } = await fetchRoster(request.collector, site, sinceMs);
  if (boxes.length >= BOXES_MAX)
    throw new UsageError(
      `A report lists only ${BOXES_MAX} boxes, and site ${site} may have more. Name those that stay with --keep`,
    );
  const nodes = boxes.map(({ id, name }) => ({ nodeId: id, name }));
  const describe = ({ nodeId, name }: (typeof nodes)[number]): string => `${name} (${shortId(nodeId)})`;
  const stolen = request.stolen.flatMap((word) => {
    const found = matchNodes(word, nodes);
    if (found.length > 0 || word === CARD) return found;
    // After a typo, the stolen box would stay.
    throw new UsageError(
      `Before the theft, site ${site} had no box ${word}. It had ${nodes.map(describe).join(", ")}. For a card that has never run there, pass --stolen ${CARD}`,
    );
  });
  const staying = nodes.filter((node) => !stolen.includes(node));
  return {
    theft: { sinceMs, staying: staying.map(({ nodeId }) => nodeId), tokenRevision },
    staying: staying.map(describe),
  };
}

async function fetchRoster(collector: CollectorAddress, site: string, ms: number): Promise<Roster> {
  const fail = (reason: string): never => {
    const advice = `Nothing was changed. To lock the thief out of the broker now, run trivet site rekey ${site}, and repeat this command later. Or name the nodes that stay with --keep.`;
    throw new TrivetError("command-failed", `${reason}\n${advice}`);
  };
  const text = await callCollector(
    collector,
    "GET",
    `api/roster?${new URLSearchParams({ site, ms: `${ms}` })}`,
  ).catch((error: unknown) =>
    isTrivetError(error, "command-failed") ? fail(error.message) : Promise.reject(error),
  );
  return (
    JSON.parse(text) ??
    fail(`The collector has no report of site ${site} from before ${new Date(ms).toISOString()}.`)
  );
}
