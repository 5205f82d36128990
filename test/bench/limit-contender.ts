import { type ChildProcess, execFileSync, spawn } from "node:child_process";
import { mkdtemp, rm } from "node:fs/promises";
import { connect } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { KILL_WITH_PARENT } from "../harness/agent-place.ts";
import { freePorts } from "../harness/free-ports.ts";
import { until } from "../harness/until.ts";
import type { LightRequest, LoadTarget } from "./contender.ts";
import { CREATE_TABLE, WRITE } from "./trivet-contender.ts";

/**
 * The least that Node needs for a replicated write: `program` is a minimal replicated SQLite with a fixed leader, and no checks or bounds.
 * Like Trivet, it uses TLS between its three processes, a thread for SQLite, and the thread pool for its log.
 */
export async function startLimit(program: string): Promise<LoadTarget & { end(): Promise<void> }> {
  const directory = await mkdtemp(join(tmpdir(), "trivet-limit-"));
  const pems = ["-keyout", join(directory, "key.pem"), "-out", join(directory, "cert.pem")];
  execFileSync("openssl", ["req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=limit", ...pems], {
    stdio: "ignore",
  });
  const env = { ...process.env, LINK: "tls", STORE: "thread", DISK: "pool", PEMS: directory };
  const children: ChildProcess[] = [];
  const start = async (role: string, ports: readonly number[]): Promise<number> => {
    const [first = "", ...args] = [
      ...KILL_WITH_PARENT,
      process.execPath,
      program,
      role,
      join(directory, `n${children.length}`),
    ];
    const child = spawn(first, [...args, ...ports.map(String)], { env, stdio: "inherit" });
    children.push(child);
    await until(`the limit's ${role}`, 30_000, () => accepts(ports[0] ?? 0));
    return child.pid ?? 0;
  };
  const [http = 0, grpc = 0, ...peerPorts] = await freePorts(4);
  const followers = await Promise.all(peerPorts.map((port) => start("follower", [port])));
  const pid = await start("leader", [http, grpc, ...peerPorts]);
  await fetch(`http://127.0.0.1:${http}/db/execute`, {
    method: "POST",
    body: JSON.stringify([[CREATE_TABLE]]),
  });
  const requestOf = (): LightRequest => [String(http), "http", "POST", "/db/execute", WRITE];
  const leader = { pid, requestOf };
  return {
    members: [leader, ...followers.map((pid) => ({ pid, requestOf }))],
    peerPorts,
    untilLed: async () => leader,
    async end() {
      for (const child of children) child.kill("SIGKILL");
      await rm(directory, { recursive: true, force: true, maxRetries: 3 });
    },
  };
}

function accepts(port: number): Promise<true | null> {
  return new Promise((resolve) => {
    const socket = connect(port, "127.0.0.1", () => resolve(true)).end();
    socket.on("error", () => resolve(null));
  });
}
