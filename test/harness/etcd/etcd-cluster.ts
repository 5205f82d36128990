import { execFile } from "node:child_process";
import { promisify } from "node:util";
import type { Test } from "tap";
import type { AgentProcess } from "../agent-process.ts";
import { freePorts } from "../free-ports.ts";
import { parameter } from "../parameter.ts";
import { TestCluster } from "../test-cluster.ts";
import { DEADLINE_MS, until } from "../until.ts";
import { EtcdClient } from "./etcd-client.ts";

export interface EtcdCluster {
  readonly cluster: TestCluster;
  readonly agents: readonly [AgentProcess, AgentProcess, AgentProcess];
  readonly portOf: (agent: AgentProcess) => number;
  /** A new connection without TLS, which ends with the test `t`. */
  readonly connect: (t: Test, agent: AgentProcess) => EtcdClient;
}

/** Three agents that serve the etcd API until the test ends. */
export async function startEtcdCluster(
  t: Test,
  argsOf: (name: string) => readonly string[] = () => [],
  host = "127.0.0.1",
): Promise<EtcdCluster> {
  const ports = await freePorts(3);
  const portOf = ({ name }: { readonly name: string }): number => ports[Number(name.slice(1)) - 1] ?? 0;
  const cluster = await TestCluster.start(3, (name) => [
    "--etcd",
    `${host}:${portOf({ name })}`,
    ...argsOf(name),
  ]);
  t.teardown(() => cluster.end());
  const connect = (t: Test, agent: AgentProcess): EtcdClient => {
    const client = new EtcdClient(`http://127.0.0.1:${portOf(agent)}`);
    t.teardown(() => client.close());
    return client;
  };
  return { cluster, agents: cluster.agents as EtcdCluster["agents"], portOf, connect };
}

/** Runs etcdctl and resolves with its output. */
export async function runEtcdctl(args: readonly string[], { input = "", cwd = "." } = {}): Promise<string> {
  const timeouts = [`--dial-timeout=${DEADLINE_MS}ms`, `--command-timeout=${DEADLINE_MS}ms`];
  const running = promisify(execFile)("etcdctl", [...timeouts, ...args], { cwd, timeout: DEADLINE_MS });
  if (input !== "") running.child.stdin?.end(input);
  return (await running).stdout.trim();
}

/** Long enough that a busy machine alone causes no election. The long test run uses the default. */
const ELECTION_MS = parameter("ELECTION_MS", 4_000);
export const LONG_ELECTION_TIMEOUT = (): readonly string[] => ["--election-timeout-ms", String(ELECTION_MS)];

/** Runs `work`, and checks that heartbeats continued meanwhile: the term is unchanged, and the leader's main thread kept responding. */
export async function keepsItsLeader(
  t: Test,
  cluster: TestCluster,
  work: () => Promise<unknown>,
): Promise<void> {
  const leader = await cluster.untilLed();
  const { term } = (await leader.status()).raft;
  let isDone = false;
  let longestMs = 0;
  const asking = until("the work is done", Infinity, async () => {
    const startMs = performance.now();
    await leader.status();
    longestMs = Math.max(longestMs, performance.now() - startMs);
    return isDone || null;
  });
  await Promise.all([
    asking,
    work().finally(() => {
      isDone = true;
    }),
  ]);
  t.comment(`the leader's slowest answer took ${longestMs.toFixed(0)} ms`);
  for (const agent of cluster.agents) t.equal((await agent.status()).raft.term, term, "no election");
}
