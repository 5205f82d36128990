import { open, readdir, stat } from "node:fs/promises";
import { join } from "node:path";
import { unlessMissing } from "../../platform/files/directory.ts";
import { type FoundLines, type LogLine, type LogQuery, LogSearch } from "../../services/logs/log-search.ts";

/**
 * The logs that outlive their pods: `NAMESPACE/CONTAINER_POD_ID.log`. Each file is a hard link to one that containerd writes, so it costs no
 * write, and stays when the kubelet deletes the pod's directory. `addons/log-keeper.ts` makes and prunes the links.
 *
 * A line is `TIME STREAM TAG TEXT`, as CRI defines it. The keeper adds files of events, in which the line's source replaces the stream.
 */
export const KEPT_LOGS = "/var/log/trivet-pods";
/** A burst of output can make a file of any size before the kubelet looks. Only this much of its end is kept. */
export const KEPT_FILE_BYTES_MAX = 16 * 1024 * 1024;
/** The unit of `stat`. */
const BLOCK_BYTES = 512;

const LINE = /^\0*(\d\S+) (\S+) [FP] (.*)$/s;
/** Each chunk is larger than the last: a follower needs only the first, and a long search starts a program for each. */
const CHUNK_BYTES = { first: 64 * 1024, max: 2 * 1024 * 1024 };
/** This is below the timeout of the box that has asked. */
const SEARCH_MS = 25_000;
/** A file's time is coarser than that of its lines. */
const SLACK_MS = 2_000;

export interface KeptFile {
  readonly path: string;
  readonly container: string;
  readonly pod: string;
  readonly size: number;
  /** The room that it takes, which is less than `size` if its start has been dropped. */
  readonly bytes: number;
  readonly modifiedMs: number;
  /** True while the kubelet has the file too. */
  readonly isLive: boolean;
}

export async function listNamespaces(directory: string): Promise<readonly string[]> {
  const entries = (await unlessMissing(readdir(directory, { withFileTypes: true }))) ?? [];
  return entries.flatMap((entry) => (entry.isDirectory() ? entry.name : []));
}

/** Lists one namespace's files, oldest first. Resolves with null if it has no directory. */
export async function listKeptFiles(directory: string): Promise<readonly KeptFile[] | null> {
  const names = await unlessMissing(readdir(directory));
  const files: KeptFile[] = [];
  for (const name of names ?? []) {
    const path = join(directory, name);
    const [container = "", pod = ""] = name.split("_");
    const found = await unlessMissing(stat(path));
    if (found?.isFile())
      files.push({
        path,
        container,
        pod,
        size: found.size,
        bytes: Math.min(found.size, BLOCK_BYTES * found.blocks),
        modifiedMs: found.mtimeMs,
        isLive: found.nlink > 1,
      });
  }
  return names && files.sort((one, other) => one.modifiedMs - other.modifiedMs);
}

/**
 * Searches one namespace's files from their ends, so the time grows with the lines that are asked for. Resolves with null if it has no
 * directory. Rejects as `grep` does.
 */
export async function searchKeptLogs(directory: string, query: LogQuery): Promise<FoundLines | null> {
  const search = new LogSearch(query);
  const signal = AbortSignal.timeout(SEARCH_MS);
  const files = await listKeptFiles(directory);
  for (const file of files?.toReversed() ?? []) {
    if (file.modifiedMs + SLACK_MS <= search.floorMs) break;
    for await (const texts of readBackwards(file.path)) {
      const lines = texts.flatMap((text) => parseLine(text, file) ?? []);
      await search.add(lines, signal);
      // One old line is no reason to stop, because events are out of order, and a clock may have been set back.
      if (lines.length > 0 && lines.every(({ atMs }) => atMs <= search.floorMs)) break;
    }
  }
  return files && search.result;
}

/** Returns null for a line that a power cut has torn. */
function parseLine(line: string, { pod, container }: KeptFile): LogLine | null {
  const [, time = "", stream = "", text = ""] = LINE.exec(line) ?? [];
  const atMs = Date.parse(time);
  const source = stream === "stdout" || stream === "stderr" ? `${pod}/${container}` : stream;
  return Number.isNaN(atMs) ? null : { atMs, source, text: text.trimEnd() };
}

/** Yields the complete lines of a file in batches, the last batch first. containerd splits lines that are much shorter than a chunk. */
async function* readBackwards(path: string): AsyncGenerator<readonly string[]> {
  await using file = await unlessMissing(open(path));
  if (file === null) return;
  const { size, blocks } = await file.stat();
  // The start of a very large file has been given back to the file system.
  const floor = Math.max(0, size - Math.max(BLOCK_BYTES * blocks, KEPT_FILE_BYTES_MAX));
  for (let end = size, bytes = CHUNK_BYTES.first; end > floor; bytes = Math.min(2 * bytes, CHUNK_BYTES.max)) {
    const start = Math.max(0, end - bytes);
    const buffer = Buffer.allocUnsafe(bytes);
    const chunk = buffer.subarray(0, (await file.read(buffer, 0, end - start, start)).bytesRead);
    // The start of the chunk belongs to a line that the next one has in full.
    const skipped = start === 0 ? 0 : chunk.subarray(0, -1).indexOf("\n") + 1;
    yield chunk.subarray(skipped).toString().split("\n").slice(0, -1);
    end = start + skipped;
  }
}
