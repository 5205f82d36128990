import { readFile } from "node:fs/promises";
import type { Readable } from "node:stream";
import { splitLines } from "../../platform/async/split-lines.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { type LoggedLine, levelOfPriority } from "../../platform/logger.ts";
import { ProgramError, runProgram } from "../../platform/process/run-program.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { tooSlow } from "./grep.ts";
import { type FoundLines, type LogLine, type LogQuery, LogSearch } from "./log-search.ts";

const BATCH_LINES = 2_000;
const ENTRY_BYTES_MAX = 1024 * 1024;

/**
 * Searches this agent's log. `recent` holds the lines since its start, or is null if they go to the journal. That also has the earlier runs,
 * and what systemd says about their ends. Rejects with `command-failed`, and as `grep` does.
 */
export async function searchAgentLog(
  recent: readonly LoggedLine[] | null,
  query: LogQuery,
  signal: AbortSignal,
): Promise<FoundLines> {
  const search = new LogSearch(query);
  if (recent === null) await searchJournal(search, query, signal);
  else
    await search.add(
      recent.map(({ atMs, level, text }) => ({ atMs, source: level, text })),
      signal,
    );
  return search.result;
}

async function searchJournal(search: LogSearch, { afterMs, untilMs }: LogQuery, signal: AbortSignal) {
  const unit = (await readFile("/proc/self/cgroup", "utf8")).match(/[^/\n]+\.service\b/g)?.at(-1);
  const range = [`--since=@${Math.floor(afterMs / 1_000)}`, `--until=@${Math.ceil((untilMs + 1) / 1_000)}`];
  const format = ["--reverse", "--all", "--output=json", "--output-fields=MESSAGE,PRIORITY"];
  const args = [`--unit=${unit ?? "trivet"}`, ...range, ...format];
  const enough = new AbortController();
  const consume = async (output: Readable): Promise<void> => {
    let batch: LogLine[] = [];
    for await (const entry of splitLines(output, ENTRY_BYTES_MAX)) {
      if (batch.unshift(parseEntry(entry)) < BATCH_LINES) continue;
      await search.add(batch, signal);
      if (batch.every(({ atMs }) => atMs <= search.floorMs)) return enough.abort();
      batch = [];
    }
    await search.add(batch, signal);
  };
  try {
    const stop = AbortSignal.any([signal, enough.signal]);
    await runProgram("journalctl", args, { timeoutMs: null, signal: stop, consume });
  } catch (error) {
    if (enough.signal.aborted) return;
    if (signal.aborted) throw tooSlow();
    if (!(error instanceof ProgramError)) throw error;
    throw new TrivetError("command-failed", `Cannot read the journal: ${error.message}`);
  }
}

/** See https://systemd.io/JOURNAL_EXPORT_FORMATS/. A message that is not printable comes as a list of bytes. */
function parseEntry(json: string): LogLine {
  const { __REALTIME_TIMESTAMP: micros, PRIORITY: priority, MESSAGE: message } = parseJsonObject(json) ?? {};
  return {
    atMs: Math.floor(Number(micros) / 1_000),
    source: levelOfPriority(Number(priority)),
    text: Array.isArray(message) ? Buffer.from(message).toString() : String(message),
  };
}
