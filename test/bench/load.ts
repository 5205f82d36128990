import { execFile } from "node:child_process";
import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { promisify } from "node:util";
import type { Contender, LightRequest, Member } from "./contender.ts";
import { cpuMsOf } from "./process-memory.ts";

const run = promisify(execFile);

const LIGHT_CLIENT = join(import.meta.dirname, "light-client");
const LIGHT_SOURCE = join(import.meta.dirname, "../../../test/bench/light-client.c");
const COUNT_MAX = 5_000_000;

/** Each client sends its next request when the last one is answered, until `seconds` or `count` is reached. */
export interface Load {
  readonly clients: number;
  readonly seconds: number;
  readonly count?: number;
}

export interface LoadFigures {
  readonly perSecond: number;
  readonly p50Ms: number;
  readonly p99Ms: number;
  /** For each request: used by the member that was asked, and by each of the others. */
  readonly cpuUsEach: readonly [asked: number, other: number];
  /** Given to the disk by all members, for each request. */
  readonly diskBytesEach: number;
  /** Sent between members, for each request; headers of TCP and IP not counted. Null without `ss` (iproute2). */
  readonly wireBytesEach: number | null;
}

/** By a client in C, since one in Node would take more of the machine than the servers do. Rejects with the first failure. */
export async function measureLoad(
  contender: Contender,
  asked: Member,
  [port, ...request]: LightRequest,
  { clients, seconds, count: countMax = COUNT_MAX }: Load,
): Promise<LoadFigures> {
  if (!existsSync(LIGHT_CLIENT))
    await run("cc", ["-O2", "-o", LIGHT_CLIENT, LIGHT_SOURCE]).catch((cause: unknown) => {
      throw new Error("The benchmark needs a C compiler: apt-get install gcc libc6-dev", { cause });
    });
  const wireBefore = await wireBytesOf(contender);
  const [before, askedBeforeMs] = [usageOf(contender), cpuMsOf(asked.pid)];
  const { stdout } = await run(LIGHT_CLIENT, [port, clients, seconds, countMax, ...request].map(String));
  const [{ cpuMs, diskBytes }, askedMs] = [usageOf(contender, before), cpuMsOf(asked.pid) - askedBeforeMs];
  const wireAfter = await wireBytesOf(contender);
  const { count, perSecond, p50Ms, p99Ms } = JSON.parse(stdout);
  const otherMs = (cpuMs - askedMs) / (contender.members.length - 1);
  return {
    ...{ perSecond, p50Ms, p99Ms },
    cpuUsEach: [(1_000 * askedMs) / count, (1_000 * otherMs) / count],
    diskBytesEach: diskBytes / count,
    wireBytesEach: wireBefore === null || wireAfter === null ? null : (wireAfter - wireBefore) / count,
  };
}

interface Usage {
  readonly cpuMs: number;
  readonly diskBytes: number;
}

/** Of all members together, since an earlier reading or since they began. */
export function usageOf(contender: Contender, since: Usage = { cpuMs: 0, diskBytes: 0 }): Usage {
  const cpuMs = contender.members.reduce((sum, { pid }) => sum + cpuMsOf(pid), 0);
  return { cpuMs: cpuMs - since.cpuMs, diskBytes: diskBytesOf(contender) - since.diskBytes };
}

/** Of all members since they began: given to the block layer, or waiting to be (proc(5), `write_bytes`). */
function diskBytesOf({ members }: Contender): number {
  return members.reduce((sum, { pid }) => {
    const io = readFileSync(`/proc/${pid}/io`, "utf8");
    return sum + Number(/^write_bytes: (\d+)/m.exec(io)?.[1]);
  }, 0);
}

/** What the open connections between members have carried since they were made; null if `ss` is not there. */
export async function wireBytesOf({ peerPorts }: Contender): Promise<number | null> {
  const filter = peerPorts
    .flatMap((port) => ["or", "sport", "=", `:${port}`, "or", "dport", "=", `:${port}`])
    .slice(1);
  const sockets = await run("ss", ["-tinHO", ...filter]).catch((error: NodeJS.ErrnoException) => {
    if (error.code === "ENOENT") return null;
    throw error;
  });
  if (sockets === null) return null;
  // Both ends of a connection are here, and each counts what it has sent.
  return [...sockets.stdout.matchAll(/bytes_sent:(\d+)/g)].reduce((sum, [, bytes]) => sum + Number(bytes), 0);
}
