import { spawn } from "node:child_process";
import { once } from "node:events";
import { constants, readdirSync, readFileSync, readlinkSync } from "node:fs";
import { setTimeout as delay } from "node:timers/promises";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import { needPrograms } from "../../harness/programs.ts";
import { bothWays, type VirtualNetwork } from "./virtual-network.ts";

/** A member of a cluster, such as an agent or etcd, that runs on one of the network's hosts. */
interface Patient {
  readonly network: VirtualNetwork;
  readonly host: number;
  readonly pid: number;
}

/** Makes the patient ill until `signal` aborts. Resolves once it is cured. */
export type Illness = (patient: Patient, signal: AbortSignal) => Promise<void>;

const SYNC_MS = 1_200;

export const ILLNESSES = {
  "30 % loss": async ({ network, host }, signal) => {
    await network.setFaults({ lossPercent: 30, lossyHost: host });
    await aborted(signal);
    await network.setFaults({});
  },
  "a link that is off for 2 s and on for 1 s": async ({ network, host }, signal) => {
    const cuts = [...network.hosts.keys()].flatMap((other) => (other === host ? [] : bothWays(host, other)));
    while (!signal.aborted) {
      await network.setFaults({ cuts });
      await delay(2_000);
      await network.setFaults({});
      await delay(1_000);
    }
  },
  "syncs of 1.2 s": async ({ pid }, signal) => {
    needPrograms("strace");
    // Trivet's log is synced by its writes, and etcd's by fdatasync.
    const paths = listSelfSyncing(pid).flatMap((path) => ["-P", path]);
    const call = paths.length > 0 ? "pwrite64" : "fdatasync";
    const injection = ["-e", `trace=${call}`, "-e", `inject=${call}:delay_enter=${SYNC_MS}ms`, ...paths];
    const [program = "", ...args] = [...KILL_WITH_PARENT, "strace", "-f", "-p", `${pid}`, ...injection];
    const strace = spawn(program, args, { stdio: "ignore" });
    const closed = once(strace, "close");
    await Promise.race([aborted(signal), closed]);
    if (!strace.kill()) throw new Error(`strace could not slow down process ${pid}.`);
    await closed;
  },
  "a fifth of a CPU": async ({ pid }, signal) => {
    while (!signal.aborted) {
      process.kill(pid, "SIGSTOP");
      await delay(400);
      process.kill(pid, "SIGCONT");
      await delay(100);
    }
  },
} satisfies Record<string, Illness>;

async function aborted(signal: AbortSignal): Promise<void> {
  if (!signal.aborted) await once(signal, "abort");
}

/** Returns the paths of the files that a process has opened for synchronous writes. See proc(5). */
function listSelfSyncing(pid: number): readonly string[] {
  return readdirSync(`/proc/${pid}/fd`).flatMap((fd) => {
    try {
      const [, flags = ""] =
        /^flags:\s+(\d+)/m.exec(readFileSync(`/proc/${pid}/fdinfo/${fd}`, "latin1")) ?? [];
      return Number.parseInt(flags, 8) & constants.O_DSYNC ? readlinkSync(`/proc/${pid}/fd/${fd}`) : [];
    } catch {
      // The process has closed the file meanwhile.
      return [];
    }
  });
}
