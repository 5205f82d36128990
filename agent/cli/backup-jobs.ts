import { splitLines } from "../platform/async/split-lines.ts";
import { parseJsonObject } from "../platform/encoding/codec.ts";
import { alignedRight, drawTable } from "../platform/text/text-table.ts";
import { isTrivetError, TrivetError } from "../platform/trivet-error.ts";
import { type Backup, formatBackupTime, NO_REPOSITORY } from "../protocol/backups/backup.ts";
import { errorFromResponse, firstApi, readResponse, sendRequest } from "./api-client.ts";
import type { ApiAddress } from "./api-flags.ts";
import { printNote } from "./command.ts";
import { formatMib, showWhile } from "./transfer.ts";

/** The agent sends a line every two seconds, but a tunnel may stall for a while. */
const SILENCE_MS = 90_000;
/** Without a terminal there is no status line, so a step that lasts for this many lines is printed. */
const LONG_STEP_LINES = 15;
const LINE_BYTES_MAX = 16 * 1024 * 1024;

/**
 * Has the site do something with its repository, shows the steps, and resolves with the result. Rejects with the site's error, or with
 * `outcome-unknown` if the connection ends first.
 */
export function runBackupJob<Result>(
  apis: readonly ApiAddress[],
  method: "GET" | "POST",
  path: string,
  query: Readonly<Record<string, string>> = {},
): Promise<Result> {
  const target = `${path}?${new URLSearchParams({ ...query, follow: "" })}`;
  let step = "starting";
  let repeats = 0;
  const follow = async (api: ApiAddress): Promise<Result> => {
    const silence = new AbortController();
    using timer = setTimeout(() => silence.abort(), SILENCE_MS);
    try {
      const request = { method, path: target, headers: {}, body: "", signal: silence.signal };
      const incoming = await sendRequest(api, { ...request, responseBytesMax: Infinity });
      if (incoming.statusCode !== 200) {
        const error = errorFromResponse(await readResponse(api, incoming));
        // An agent has these routes only once its site has a repository.
        throw incoming.statusCode === 404 ? new TrivetError("backup-failed", NO_REPOSITORY) : error;
      }
      for await (const text of splitLines(incoming, LINE_BYTES_MAX)) {
        timer.refresh();
        const line = parseJsonObject(text);
        if (line?.["result"]) return line["result"] as Result;
        if (typeof line?.["step"] !== "string") throw errorFromResponse({ api: api.url, text });
        repeats = step === line["step"] ? repeats + 1 : 0;
        step = line["step"];
        if (repeats === LONG_STEP_LINES && !process.stderr.isTTY) printNote(`Still at work: ${step}`);
      }
    } catch (error) {
      if (isTrivetError(error)) throw error;
    }
    throw new TrivetError(
      "outcome-unknown",
      `The connection to ${api.url} has ended (${step}). The box goes on if it can. You can safely run the command again.`,
    );
  };
  return showWhile(() => step, firstApi(apis, follow));
}

/** Resolves with the site's backups, last arrival first. */
export async function fetchBackups(apis: readonly ApiAddress[]): Promise<readonly Backup[]> {
  return (await runBackupJob<{ backups: readonly Backup[] }>(apis, "GET", "/backups")).backups;
}

/** Takes the backups last arrival first, and returns a table that ends with the last. */
export function formatBackups(backups: readonly Backup[]): readonly string[] {
  if (backups.length === 0) return ["There are no backups yet."];
  const rows = backups
    .toReversed()
    .map(({ arrivedMs, cluster, parts, isSuspect }) => [
      formatBackupTime(arrivedMs),
      cluster.slice(0, 8),
      formatMib(parts.reduce((sum, { bytes }) => sum + bytes, 0)),
      parts.map(({ name, claim }) => claim ?? name).join(", ") + (isSuspect ? " (suspect)" : ""),
    ]);
  const note = "A suspect backup arrived after a box was stolen, so the thief may have made it.";
  return [
    ...drawTable(["TIME", "CLUSTER", alignedRight("SIZE"), "CONTENTS"], rows),
    ...(backups.some(({ isSuspect }) => isSuspect) ? [note] : []),
  ];
}
