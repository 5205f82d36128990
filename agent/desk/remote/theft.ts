import { type FlagSpec, type ParsedArguments, UsageError } from "../../cli/command.ts";
import { parseDuration, UNIT_MS } from "../../core/config/duration.ts";
import { matchNodes } from "../../core/membership/find-node.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import type { Theft } from "../../protocol/documents/order.ts";
import { BOXES_MAX, shortId } from "../../protocol/reports/report-format.ts";
import { HISTORY_DAYS } from "../../server/database/history.ts";
import type { Roster } from "../../server/database/reports/roster.ts";
import { COLLECTOR_FLAGS, callCollector } from "../collector/call-collector.ts";

/** Stands for a stolen card that has never run in the site, such as a spare. */
const CARD = "card";
const TIME = /^\d{4}-\d\d-\d\d(?:T\d\d:\d\d(?::\d\d(?:\.\d+)?)?(?:Z|[+-]\d\d:\d\d))?$/;

export const THEFT_FLAGS: readonly FlagSpec[] = [
  {
    name: "stolen",
    placeholder: "BOXES",
    isList: true,
    doc: `the stolen boxes (comma-separated), or ${CARD} for a spare card; the site keeps only its other boxes from before --since`,
  },
  {
    name: "since",
    placeholder: "TIME",
    doc: "with --stolen: a time before the theft, such as 2027-01-04T18:00Z, or 36h for that long ago",
  },
  {
    name: "keep",
    placeholder: "IDS",
    isList: true,
    doc: "with --stolen, if no collector has a report from before the theft: the full ids of the nodes that stay",
  },
  ...COLLECTOR_FLAGS,
];

/** Works out from the flags what the site was before the theft. `staying` describes the boxes that stay, for a person. */
export async function readTheft(
  args: ParsedArguments,
  site: string,
): Promise<{ readonly theft: Theft; readonly staying: readonly string[] }> {
  const sinceMs = parseSince(args.text("since"), Date.now());
  const wordsOf = (flag: string) => args.list(flag).flatMap((words) => words.split(","));
  if (args.has("keep")) {
    const ids = wordsOf("keep");
    if (!ids.every((id) => /^[0-9a-f]{32}$/.test(id)))
      throw new UsageError(
        "--keep needs full node ids of 32 digits, as trivet node list --json shows them on a box",
      );
    const kept = ids.map((nodeId) => ({ nodeId, name: nodeId }));
    const both = wordsOf("stolen").find((word) => matchNodes(word, kept).length > 0);
    if (both !== undefined) throw new UsageError(`${both} is stolen, so it cannot be in --keep`);
    return { theft: { sinceMs, staying: ids, tokenRevision: null }, staying: ids.map(shortId) };
  }
  const { boxes, tokenRevision } = await fetchRoster(args, site, sinceMs);
  if (boxes.length >= BOXES_MAX)
    throw new UsageError(
      `A report lists only ${BOXES_MAX} boxes, and site ${site} may have more. Name those that stay with --keep`,
    );
  const nodes = boxes.map(({ id, name }) => ({ nodeId: id, name }));
  const describe = ({ nodeId, name }: (typeof nodes)[number]): string => `${name} (${shortId(nodeId)})`;
  const stolen = wordsOf("stolen").flatMap((word) => {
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

function parseSince(text: string | undefined, nowMs: number): number {
  const forms = "such as 2027-01-04T18:00Z, 2027-01-04T19:00+01:00, or 36h for that long ago";
  if (text === undefined)
    throw new UsageError(`--stolen needs --since with a time before the theft, ${forms}`);
  const agoMs = /[a-z]$/.test(text) ? parseDuration(text, "s") : undefined;
  const sinceMs = TIME.test(text) ? Date.parse(text) : Math.floor(nowMs - (agoMs ?? Number.NaN));
  if (!(sinceMs <= nowMs))
    throw new UsageError(
      `--since: found ${JSON.stringify(text)}, but it must be a time in the past, ${forms}`,
    );
  if (sinceMs < nowMs - HISTORY_DAYS * UNIT_MS.d)
    throw new UsageError(
      `--since: head office can go back only ${HISTORY_DAYS} days, so pass at most ${HISTORY_DAYS - 1}d`,
    );
  return sinceMs;
}

async function fetchRoster(args: ParsedArguments, site: string, ms: number): Promise<Roster> {
  const fail = (reason: string): never => {
    const advice = `Nothing was changed. To lock the thief out of the broker now, run trivet site rekey ${site}, and repeat this command later. Or name the nodes that stay with --keep.`;
    throw new TrivetError("command-failed", `${reason}\n${advice}`);
  };
  const text = await callCollector(
    args,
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
