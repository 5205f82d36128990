import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { KILL_WITH_PARENT } from "../harness/agent-place.ts";
import { freePorts } from "../harness/free-ports.ts";
import { until } from "../harness/until.ts";
import {
  type Contender,
  etcdRequestOf,
  type LightRequest,
  type Member,
  type Operation,
  VALUE_BYTES,
} from "./contender.ts";
import { GrpcClient } from "./grpc-client.ts";

const SIZE = 3;
const DEADLINE_MS = 30_000;
const VALUE = Buffer.alloc(VALUE_BYTES, "x");

/** The protobuf tags of `key` and `value` in etcd's PutRequest. */
const KEY_TAG = 0x0a;
const VALUE_TAG = 0x12;

interface MemberStatus {
  readonly header: { readonly member_id: string };
  /** The ID of this member's leader. "0" or missing if it has none. */
  readonly leader?: string;
}

/** Returns the arguments for a member with default settings. `initial` lists all members as `NAME=PEER-URL`, with commas between. */
export function etcdArguments(
  name: string,
  directory: string,
  { client, peer, initial }: Readonly<Record<"client" | "peer" | "initial", string>>,
): readonly string[] {
  return [
    "--name",
    name,
    "--data-dir",
    join(directory, name),
    "--listen-client-urls",
    client,
    "--advertise-client-urls",
    client,
    "--listen-peer-urls",
    peer,
    "--initial-advertise-peer-urls",
    peer,
    "--initial-cluster",
    initial,
    "--logger",
    "zap",
    "--log-level",
    "error",
  ];
}

/** Three etcd members with default settings. */
export class EtcdContender implements Contender {
  readonly name = "etcd";
  readonly members: readonly EtcdMember[];
  readonly peerPorts: readonly number[];
  readonly #directory: string;

  static async start(): Promise<EtcdContender> {
    const directory = await mkdtemp(join(tmpdir(), "trivet-etcd-"));
    const ports = await freePorts(2 * SIZE);
    const urls = ports.map((port) => `http://127.0.0.1:${port}`);
    const peers = urls.slice(SIZE);
    const initial = peers.map((url, nth) => `e${nth + 1}=${url}`).join(",");
    const members = peers.map((peer, nth) => {
      const client = urls[nth] ?? "";
      return new EtcdMember(client, etcdArguments(`e${nth + 1}`, directory, { client, peer, initial }));
    });
    const contender = new EtcdContender(directory, members, ports.slice(SIZE));
    try {
      for (const member of members) member.start();
      const leader = await contender.untilLed();
      await leader.write();
      return contender;
    } catch (error) {
      await contender.end();
      throw error;
    }
  }

  private constructor(directory: string, members: readonly EtcdMember[], peerPorts: readonly number[]) {
    this.peerPorts = peerPorts;
    this.#directory = directory;
    this.members = members;
  }

  untilLed(): Promise<EtcdMember> {
    return until("a leader that all members of etcd follow", DEADLINE_MS, async () => {
      const running = this.members.filter((member) => member.isRunning);
      const statuses = await Promise.all(running.map((member) => member.status().catch(() => null)));
      const leaders = new Set(statuses.map((status) => status?.leader ?? "0"));
      const [leader = "0"] = leaders;
      if (leaders.size !== 1 || leader === "0") return null;
      return running[statuses.findIndex((status) => status?.header.member_id === leader)] ?? null;
    });
  }

  async end(): Promise<void> {
    await Promise.all(this.members.filter(({ isRunning }) => isRunning).map((member) => member.kill()));
    await rm(this.#directory, { recursive: true, force: true });
  }
}

class EtcdMember implements Member {
  readonly etcdUrl: string;
  readonly #args: readonly string[];
  readonly #client: GrpcClient;
  #child: ChildProcess | null = null;
  #written = 0;

  constructor(url: string, args: readonly string[]) {
    this.etcdUrl = url;
    this.#args = args;
    this.#client = new GrpcClient(url);
  }

  get isRunning(): boolean {
    return this.#child !== null && this.#child.exitCode === null && this.#child.signalCode === null;
  }

  get pid(): number {
    const pid = this.#child?.pid;
    if (pid === undefined) throw new Error("etcd is not running");
    return pid;
  }

  async write(): Promise<void> {
    // The first key is the one that is read.
    const key = Buffer.from(`row/${this.#written++}`);
    await this.#client.call(
      "/etcdserverpb.KV/Put",
      Buffer.concat([field(KEY_TAG, key), field(VALUE_TAG, VALUE)]),
    );
  }

  requestOf(operation: Operation): LightRequest {
    return etcdRequestOf(this.etcdUrl, operation);
  }

  kill(): Promise<void> {
    return this.#end("SIGKILL");
  }

  stop(): Promise<void> {
    return this.#end("SIGTERM");
  }

  start(): void {
    const [program = "", ...args] = [...KILL_WITH_PARENT, "etcd", ...this.#args];
    this.#child = spawn(program, args, { stdio: "ignore" });
  }

  /** Uses the JSON gateway. Rejects if the member does not respond. */
  async status(): Promise<MemberStatus> {
    const response = await fetch(`${this.etcdUrl}/v3/maintenance/status`, {
      method: "POST",
      body: "{}",
      signal: AbortSignal.timeout(DEADLINE_MS),
    });
    return (await response.json()) as MemberStatus;
  }

  async #end(signal: NodeJS.Signals): Promise<void> {
    const child = this.#child;
    if (child === null || !this.isRunning) return;
    child.kill(signal);
    await once(child, "close", { signal: AbortSignal.timeout(DEADLINE_MS) });
  }
}

/** Encodes a protobuf bytes field: its tag, its length as a varint, and its content. */
function field(tag: number, content: Buffer): Buffer {
  const length: number[] = [];
  let rest = content.length;
  for (; rest > 0x7f; rest >>>= 7) length.push((rest & 0x7f) | 0x80);
  return Buffer.concat([Buffer.from([tag, ...length, rest]), content]);
}
