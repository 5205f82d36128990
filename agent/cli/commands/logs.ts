import * as v from "valibot";
import { parseDuration } from "../../core/config/duration.ts";
import { integer, object, parse } from "../../core/config/schema.ts";
import { Semaphore } from "../../platform/async/semaphore.ts";
import { splitLines } from "../../platform/async/split-lines.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { mergeLines, TAIL_DEFAULT, TAIL_MAX } from "../../services/logs/log-search.ts";
import { HEARTBEAT_MS, type LogBatch, SEARCH_MS } from "../../services/logs/site-logs.ts";
import { errorFromResponse, firstApi, getApi, readResponse, sendRequest } from "../api-client.ts";
import { API_FLAG, type ApiAddress, ONE_API_FLAG, resolveApis } from "../api-flags.ts";
import {
  type Command,
  EXIT_CODE,
  type FlagSpec,
  type ParsedArguments,
  printLines,
  printNote,
  type RemoteSite,
  type TopLevel,
  UsageError,
} from "../command.ts";

const SITES_AT_ONCE = 16;
const SITE_LINES_MIN = 20;
/** Each followed site takes a tunnel for as long as the command runs. */
const FOLLOWED_SITES_MAX = 100;
const NOTES_MAX = 1_000;
const BATCH_BYTES_MAX = 16 * 1024 * 1024;

const FLAGS: readonly FlagSpec[] = [
  {
    name: "since",
    placeholder: "TIME",
    doc: "start this long ago, such as 12h, or at a time, such as 2027-01-04T03:00Z",
  },
  { name: "until", placeholder: "TIME", doc: "likewise, stop there" },
  {
    name: "grep",
    placeholder: "PATTERN",
    doc: "print only the lines that match a regular expression. Case matters only if it has a capital letter",
  },
  {
    name: "tail",
    placeholder: "LINES",
    doc: `print only the last lines of each site (default: an equal share of ${TAIL_DEFAULT}, but at least ${SITE_LINES_MIN})`,
  },
  { name: "follow", doc: "keep printing new lines, until Ctrl-C" },
  { name: "json", doc: "print each line as JSON" },
];

export const logsCommand: TopLevel<Command> = {
  name: "logs",
  flags: [...FLAGS, ONE_API_FLAG],
  examples: {
    "trivet logs --since 12h --grep leader": "also searches the agent's earlier runs, if systemd runs it",
    "trivet logs --site 0421 --node till-2": "prints the log of a box at a remote site",
  },
  run: (args) => printLogs(args, [null]),
  runAtAll: printLogs,
};

export const appLogsCommand: Command = {
  name: "logs",
  summary: "print or search the logs of an app's pods, also of those that have ended",
  operands: "APP",
  flags: [...FLAGS, API_FLAG],
  examples: {
    "trivet app logs till --site 0421 --since 12h": "merges the lines of all pods and boxes by time",
    "trivet app logs till --site region=west --grep 'timeout|refused'": "searches at many sites at once",
  },
  run: (args) => printLogs(args, [null]),
  runAtAll: printLogs,
};

/** A site may send anything. */
const BATCH = object({
  lines: v.pipe(
    v.array(object({ atMs: integer(0, 8e15), box: v.string(), source: v.string(), text: v.string() })),
    v.maxLength(TAIL_MAX),
  ),
  isCut: v.boolean(),
  missing: v.pipe(v.array(object({ box: v.string(), reason: v.string() })), v.maxLength(1_000)),
  neighbours: v.exactOptional(v.pipe(v.array(v.string()), v.maxLength(1_000))),
});

type Line = LogBatch["lines"][number] & { readonly site?: string };

/** A site of null is the one that `args` names. Resolves with the exit code 1 if a site has not answered, and 3 if only a box has not. */
async function printLogs(args: ParsedArguments, sites: readonly (RemoteSite | null)[]): Promise<number> {
  const query = toQuery(args);
  const isFollowing = args.has("follow");
  if (isFollowing && sites.length > FOLLOWED_SITES_MAX)
    throw new UsageError(`--follow works with at most ${FOLLOWED_SITES_MAX} sites`);
  // Each site has a share of its own, so that a noisy or lying one cannot push out the others' lines.
  const tail = Number(query.get("tail") ?? Math.max(SITE_LINES_MIN, Math.ceil(TAIL_DEFAULT / sites.length)));
  query.set("tail", `${tail}`);
  const results: (readonly Line[])[] = [];
  const notes = new Set<string>();
  let exitCode: number = EXIT_CODE.done;
  const note = (site: RemoteSite | null, text: string): void => {
    const line = `trivet: ${site ? `${site.name}: ` : ""}${text}`;
    if (isFollowing && !notes.has(line)) printNote([line]);
    // A site may send new notes for as long as it is followed.
    if (isFollowing && notes.size >= NOTES_MAX) notes.clear();
    notes.add(line);
  };
  const read = async (site: RemoteSite | null): Promise<void> => {
    const apis = resolveApis(site ? { ...args, site } : args);
    for await (const batch of (isFollowing ? follow : search)(apis, `/logs?${query}`)) {
      const { lines, isCut, missing, neighbours } = batch;
      if (neighbours)
        note(site, `This includes the lines of ${neighbours.join(", ")}, in the same namespace.`);
      for (const { box, reason } of missing) note(site, `The lines of ${box} are missing: ${reason}`);
      if (missing.length > 0) exitCode ||= EXIT_CODE.degraded;
      const found = mergeLines([{ lines, isCut }], isFollowing ? TAIL_MAX : tail);
      const [first] = found.lines;
      if (found.isCut && first && !args.has("tail")) {
        const time = new Date(first.atMs).toISOString();
        note(site, `Lines before ${time} were left out. To see them, use --grep, or --until with that time.`);
      }
      const named = site ? found.lines.map((line) => ({ site: site.name, ...line })) : found.lines;
      if (isFollowing) print(args, named);
      else results.push(named);
    }
  };
  if (isFollowing) process.once("SIGINT", () => process.exit(exitCode));
  const turns = new Semaphore(isFollowing ? sites.length : SITES_AT_ONCE);
  await Promise.all(
    sites.map((site) =>
      turns.run(() =>
        read(site)
          .catch((error: unknown) => {
            if (site === null) throw error;
            note(site, messageOf(error));
            exitCode = EXIT_CODE.failed;
          })
          .finally(() => site?.agent.destroy()),
      ),
    ),
  );
  if (isFollowing) return exitCode;
  print(
    args,
    results.flat().sort((one, other) => one.atMs - other.atMs),
  );
  // The notes come last, where they do not scroll away.
  printNote([...notes].sort());
  return exitCode;
}

function print(args: ParsedArguments, lines: readonly Line[]): void {
  const format = ({ atMs, site, box, source, text }: Line): string => {
    const words = args.operand ? [box, source] : [source.padEnd(5)];
    return [new Date(atMs).toISOString(), site ?? [], words, text.replaceAll("\t", "  ")].flat().join(" ");
  };
  printLines(lines.map((line) => (args.has("json") ? JSON.stringify(line) : format(line))));
}

/** Throws a `UsageError` if a flag is invalid, so that no site is asked in vain. */
function toQuery(args: ParsedArguments): URLSearchParams {
  const query = new URLSearchParams(args.operand ? { app: args.operand } : {});
  for (const name of ["since", "until"]) {
    const text = args.text(name);
    if (text === undefined) continue;
    // A duration goes to the site as it is, because the site's clock may be wrong. A time without a zone is in this machine's.
    const time = /^\d{4}-/.test(text) ? new Date(text).toJSON() : parseDuration(text) !== undefined && text;
    if (!time)
      throw new UsageError(
        `--${name}: found ${JSON.stringify(text)}, but it must be a duration such as 12h, or a time such as 2027-01-04T03:00Z`,
      );
    query.set(name, time);
  }
  const grep = args.text("grep");
  const tail = args.text("tail");
  if (grep !== undefined) query.set("grep", grep);
  if (tail !== undefined) {
    if (!/^[1-9]\d*$/.test(tail) || Number(tail) > TAIL_MAX)
      throw new UsageError(`--tail must be a number from 1 to ${TAIL_MAX}`);
    query.set("tail", tail);
  }
  if (args.has("follow") && args.has("until")) throw new UsageError("Pass either --follow or --until");
  if (args.has("follow")) query.set("follow", "");
  return query;
}

async function* search(apis: readonly ApiAddress[], path: string): AsyncGenerator<LogBatch> {
  yield parseBatch(await getApi(apis, path, 2 * SEARCH_MS));
}

/** Rejects when the connection ends or falls silent. */
async function* follow(apis: readonly ApiAddress[], path: string): AsyncGenerator<LogBatch> {
  const silence = new AbortController();
  using timer = setTimeout(() => silence.abort(), 2 * (HEARTBEAT_MS + SEARCH_MS));
  const request = { method: "GET", path, headers: {}, body: "", signal: silence.signal };
  try {
    const [api, input] = await firstApi(apis, async (api) => {
      const incoming = await sendRequest(api, { ...request, responseBytesMax: Infinity });
      if (incoming.statusCode !== 200) throw errorFromResponse(await readResponse(api, incoming));
      return [api.url, incoming] as const;
    });
    for await (const text of splitLines(input, BATCH_BYTES_MAX)) {
      timer.refresh();
      yield parseBatch({ api, text });
    }
  } catch (error) {
    if (isTrivetError(error)) throw error;
  }
  throw new TrivetError("unreachable", "The connection has ended. Run the command again, with --since.");
}

function parseBatch(response: { readonly api: string; readonly text: string }): LogBatch {
  return parse(BATCH, parseJsonObject(response.text), () => errorFromResponse(response));
}
