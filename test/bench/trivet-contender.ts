import { mkdtemp, symlink } from "node:fs/promises";
import { Agent, request } from "node:http";
import { join } from "node:path";
import type { AgentStatus } from "../../agent/core/status/agent-status.ts";
import { PUT_REQUEST } from "../../agent/core/store/data/kv-messages.ts";
import type { AgentProcess } from "../harness/agent-process.ts";
import { BUNDLE } from "../harness/bundle.ts";
import { freePorts } from "../harness/free-ports.ts";
import { newKeyFile } from "../harness/key-cluster.ts";
import { TestCluster } from "../harness/test-cluster.ts";
import {
  type Contender,
  etcdRequestOf,
  type LightRequest,
  type Member,
  type Operation,
  VALUE_BYTES,
} from "./contender.ts";
import { GrpcClient } from "./grpc-client.ts";

const VALUE = "x".repeat(VALUE_BYTES);
const INSERT = ["INSERT INTO row (content) VALUES (?)", VALUE];
export const CREATE_TABLE = "CREATE TABLE row (id INTEGER PRIMARY KEY, content TEXT)";
export const WRITE = JSON.stringify([INSERT]);
const READ = JSON.stringify([["SELECT content FROM row WHERE id = ?", 1]]);

/** Three agents with the etcd API and, like every real cluster, a cluster key. */
export class TrivetContender implements Contender {
  readonly name: string;
  readonly members: readonly TrivetMember[];
  readonly peerPorts: readonly number[];
  readonly #cluster: TestCluster;
  readonly #connections: Agent;

  /**
   * `beside` is the `trivet.mjs` of another build, to run instead of this one, and `node` is the Node for it. See `DqliteContender` for `disks`.
   * `argsOf` returns more arguments for the `nth` agent.
   */
  static async start(
    beside?: string,
    node?: string,
    disks: readonly string[] = [],
    argsOf: (nth: number) => readonly string[] = () => [],
  ): Promise<TrivetContender> {
    const ports = await freePorts(3);
    let key = "";
    const cluster = await TestCluster.start(
      3,
      (_, nth) => ["--key", key, "--etcd", `127.0.0.1:${ports[nth]}`, ...argsOf(nth)],
      {
        bundle: beside ?? BUNDLE,
        node,
        prepare: async (directory) => {
          key = await newKeyFile(directory);
          for (const [nth, disk] of disks.entries())
            await symlink(await mkdtemp(join(disk, "agent-")), join(directory, `n${nth + 1}`));
        },
      },
    );
    const [first] = cluster.agents;
    await first?.execute([CREATE_TABLE]);
    const statuses = await Promise.all(cluster.agents.map((agent) => agent.status()));
    const contender = new TrivetContender(beside === undefined ? "Trivet" : "beside", cluster, statuses);
    const leader = await contender.untilLed();
    await leader.write();
    const put = PUT_REQUEST.encode({ key: Buffer.from("row/0"), value: Buffer.from(VALUE) });
    await new GrpcClient(leader.etcdUrl).call("/etcdserverpb.KV/Put", put);
    return contender;
  }

  private constructor(name: string, cluster: TestCluster, statuses: readonly AgentStatus[]) {
    this.name = name;
    this.peerPorts = statuses.map(({ node }) => Number(new URL(node.broker ?? "").port));
    const connections = new Agent({ keepAlive: true, maxSockets: 256 });
    this.#cluster = cluster;
    this.#connections = connections;
    this.members = cluster.agents.map(
      (agent, nth) => new TrivetMember(agent, statuses[nth]?.node.etcd ?? "", connections),
    );
  }

  async untilLed(): Promise<TrivetMember> {
    const leader = await this.#cluster.untilLed();
    const member = this.members.find(({ agent }) => agent === leader);
    if (member === undefined) throw new Error(`${leader.name} is not a member of this cluster`);
    return member;
  }

  async end(): Promise<void> {
    this.#connections.destroy();
    await this.#cluster.end();
  }
}

export class TrivetMember implements Member {
  readonly agent: AgentProcess;
  readonly etcdUrl: string;
  readonly #connections: Agent;

  constructor(agent: AgentProcess, etcdUrl: string, connections: Agent) {
    this.agent = agent;
    this.etcdUrl = etcdUrl;
    this.#connections = connections;
  }

  get pid(): number {
    return this.agent.pid;
  }

  write(): Promise<void> {
    return this.#post("/db/execute", WRITE);
  }

  /** `read here` reads from this member's own replica. */
  requestOf(operation: Operation | "read here"): LightRequest {
    const http = [new URL(this.agent.url).port, "http"] as const;
    switch (operation) {
      case "write":
        return [...http, "POST", "/db/execute", WRITE];
      case "read":
        return [...http, "POST", "/db/query?level=linearizable", READ];
      case "read here":
        return [...http, "POST", "/db/query?level=none", READ];
      case "put an object":
        return [...http, "PUT", "/objects/row/bench/#", VALUE];
      default:
        return etcdRequestOf(this.etcdUrl, operation);
    }
  }

  /** Inserts this many rows in one request and one transaction. */
  writeMany(rows: number): Promise<void> {
    const statements = Array.from({ length: rows }, () => INSERT);
    return this.#post("/db/execute?transaction&timeout=60s", JSON.stringify(statements));
  }

  kill(): Promise<void> {
    return this.agent.kill();
  }

  async stop(): Promise<void> {
    await this.agent.stop();
  }

  start(): void {
    this.agent.start();
  }

  #post(path: string, body: string): Promise<void> {
    return new Promise((resolve, reject) => {
      const options = { method: "POST", agent: this.#connections };
      const sent = request(`${this.agent.url}${path}`, options, (response) => {
        const chunks: Buffer[] = [];
        response.on("data", (chunk: Buffer) => chunks.push(chunk));
        response.on("error", reject);
        response.on("end", () => {
          const text = Buffer.concat(chunks).toString();
          if (response.statusCode === 200 && !text.includes('"error"')) resolve();
          else reject(new Error(`${response.statusCode}: ${text}`));
        });
      });
      sent.on("error", reject);
      sent.end(body);
    });
  }
}
