import { existsSync } from "node:fs";
import { mkdir } from "node:fs/promises";
import { basename, dirname, join, relative, resolve } from "node:path";
import { Scope } from "../../platform/async/scope.ts";
import { systemClock } from "../../platform/clock.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { alignedRight, drawTable, LiveScreen, type TextColumn } from "../../platform/text/text-table.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { ADMIN_KUBECONFIG } from "../../privileged/kubernetes-host/host.ts";
import { DEFAULT_API } from "../api-flags.ts";
import { type Command, printLines, type TopLevel, UsageError } from "../command.ts";
import { newClusterKey } from "../commands/key.ts";
import { type BoxNetwork, inBox, setUpBoxNetwork } from "./dev-kubernetes.ts";
import { DevNode, type DevNodeView } from "./dev-node.ts";
import { type DevNodePlan, describeCount, loadDevPlan } from "./dev-plan.ts";

const NODES_DEFAULT = 3;
const NODES_MAX = 9;
const DATA_DEFAULT = ".trivet/dev";
/** How long an agent may take to stop before it is killed. This exceeds the agent's own limit for a graceful stop. */
const STOP_DEADLINE_MS = 8_000;
const EVENTS_SHOWN = 6;

export const devCommand: TopLevel<Command> = {
  name: "dev",
  flags: [
    { name: "nodes", placeholder: "N", doc: `number of nodes, 1 to ${NODES_MAX} (default ${NODES_DEFAULT})` },
    {
      name: "site",
      placeholder: "FILE",
      doc: "run as a fleet site, using a site file from `trivet site create`; each site has its own data directory",
    },
    {
      name: "kubernetes",
      doc: "run each node as a simulated box with Kubernetes (needs root on Linux)",
    },
    {
      name: "publish",
      doc: "with --kubernetes, only in a container: serve Kubernetes and the nodes' APIs on all addresses; the APIs ask for no token",
    },
    {
      name: "http-origin",
      placeholder: "URL",
      isList: true,
      doc: "origin of a web page that may use the API from a browser; repeatable",
    },
    { name: "data", placeholder: "DIR", doc: `directory for data and logs (default ${DATA_DEFAULT})` },
  ],
  examples: {
    "trivet dev": "starts three nodes; Ctrl-C stops them, and the data is kept for the next run",
    "trivet dev --nodes 5 --data /tmp/five": "starts five nodes, with their data in /tmp/five",
    "trivet dev --kubernetes": "starts three Kubernetes nodes; press a node's number to simulate a power cut",
  },
  async run(args) {
    const count = parseNodeCount(args.text("nodes"));
    const site = args.text("site");
    if (site !== undefined && !existsSync(site)) throw new UsageError(`--site: file not found: ${site}`);
    const siteId = site === undefined ? null : basename(site, ".site");
    const hasKubernetes = args.has("kubernetes");
    const isPublished = args.has("publish");
    if (isPublished && !hasKubernetes) throw new UsageError("--publish needs --kubernetes");
    const place = join(DATA_DEFAULT, "..", siteId ?? (hasKubernetes ? "kubernetes" : "dev"));
    const directory = resolve(args.text("data") ?? place);
    const plan = await loadDevPlan(directory, count, siteId);
    const isLive = process.stdout.isTTY === true;
    const api = `http://127.0.0.1:${plan.nodes[0]?.http}`;
    const about = `${describeCount(count)}, data and logs in ${relative(process.cwd(), directory) || directory}`;
    const etcdctl = `etcdctl --endpoints=127.0.0.1:${plan.nodes[0]?.etcd} get / --prefix --keys-only`;
    const kubectl = `KUBECONFIG=${join(directory, "node-1", ADMIN_KUBECONFIG)} ${startedAs()} kubectl get nodes`;
    const publish = hasKubernetes
      ? []
      : [`mosquitto_pub -p ${plan.nodes[0]?.devices} -q 1 -t fridge/1/celsius -m 4`];
    const hint = [
      `try: ${startedAs()} sql --api ${api} "SELECT sqlite_version()"`,
      hasKubernetes ? `and in half a minute: ${kubectl}` : `or with etcdctl: ${etcdctl}`,
      ...publish.map((line) => `or with MQTT: ${line}`),
    ].join("\n");
    const flag = api === DEFAULT_API ? "" : ` --api ${api}`;
    const intro = [
      `Dashboard  ${api}`,
      `Try it     ${startedAs()} sql${flag} "SELECT sqlite_version()"`,
      hasKubernetes ? `Kubernetes ${kubectl}` : `etcd       ${etcdctl}`,
      ...publish.map((line) => `MQTT       ${line}`),
      `Cluster    ${about}`,
    ];
    const failures: unknown[] = [];
    const scope = new Scope(systemClock, (error) => failures.push(error));
    try {
      const network = hasKubernetes ? await setUpBoxNetwork(scope, plan.nodes, isPublished) : null;
      const notices = [...(network ? [`Site       ${network.siteAddress}`] : []), ...plan.notices];
      const view = isLive ? liveView([...intro, ...notices, ""]) : lineView([about, ...notices], hint);
      const flags = [
        ...(site === undefined ? [] : ["--site-file", resolve(site)]),
        ...args.list("http-origin").map((origin) => `--http-origin=${origin}`),
      ];
      await superviseNodes(scope, { plans: plan.nodes, directory, flags, network }, view);
    } finally {
      await scope.close();
    }
    if (failures.length > 0) throw failures[0];
  },
};

type ShowNodes = (nodes: readonly DevNode[]) => void;

interface DevCluster {
  readonly plans: readonly DevNodePlan[];
  readonly directory: string;
  /** Extra flags for every agent. */
  readonly flags: readonly string[];
  /** The network of the simulated boxes, or null if the cluster runs without Kubernetes. */
  readonly network: BoxNetwork | null;
}

/** Starts the nodes, which run until `scope` closes. Resolves when the user asks to quit, and rejects if a node cannot start. */
async function superviseNodes(scope: Scope, cluster: DevCluster, show: ShowNodes): Promise<void> {
  const { plans, directory, flags, network } = cluster;
  const nodes: DevNode[] = [];
  scope.defer(() => Promise.all(nodes.map((node) => node.stop(STOP_DEADLINE_MS))));
  const { promise: ended, resolve: end } = Promise.withResolvers<DevNode | null>();
  for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"] as const) process.on(signal, () => end(null));
  readKeys(scope, (key) => {
    if (key === CTRL_C || key === "q") end(null);
    else if (/^[1-9]$/.test(key)) nodes[Number(key) - 1]?.killOrStart();
  });

  const onChange = (): void => {
    show(nodes);
    const failed = nodes.find(({ view }) => view.state === "failed");
    if (failed) end(failed);
  };
  const keyFile = join(directory, "trivet-key");
  // Write atomically, because a partial key would prevent the next start.
  if (!existsSync(keyFile)) await replaceFileAt(keyFile, `${newClusterKey()}\n`, 0o600);
  for (const plan of plans) {
    await mkdir(join(directory, plan.name), { recursive: true });
    const placed = network ? inBox(network, plan, plans, directory) : onLoopback(plan, plans, directory);
    const command = [
      ...placed.prefix,
      process.execPath,
      ...process.execArgv,
      process.argv[1] ?? "",
      "agent",
      "--name",
      plan.name,
      "--cluster",
      "dev",
      "--key",
      keyFile,
      "--bootstrap-expect",
      `${plans.length}`,
      // Discovery is off because dev clusters in other directories have the same cluster name.
      "--discovery",
      "off",
      "--app-dir",
      join(directory, plan.name, "apps"),
      "--http-admin",
      "on",
      ...placed.flags,
      ...flags,
    ];
    const api = `http://127.0.0.1:${plan.http}`;
    nodes.push(new DevNode({ ...placed, scope, name: plan.name, api, command, directory, onChange }));
  }
  for (const node of nodes) node.start();

  const failed = await ended;
  if (failed)
    throw new TrivetError("command-failed", `${failed.view.name} cannot start: ${failed.view.reason}`);
}

function onLoopback(plan: DevNodePlan, plans: readonly DevNodePlan[], directory: string) {
  const others = plans.filter((other) => other !== plan);
  const flags = [
    "--data",
    join(directory, plan.name),
    "--http",
    `127.0.0.1:${plan.http}`,
    "--mqtt",
    `127.0.0.1:${plan.mqtt}`,
    "--etcd",
    `127.0.0.1:${plan.etcd}`,
    "--device-mqtt",
    `127.0.0.1:${plan.devices}`,
    ...others.flatMap(({ mqtt }) => ["--peer", `mqtts://127.0.0.1:${mqtt}`]),
  ];
  return { prefix: [], flags };
}

const CTRL_C = "\u0003";

function readKeys(scope: Scope, onKey: (key: string) => void): void {
  const { stdin, stdout } = process;
  if (!("setRawMode" in stdin) || !stdin.isTTY || !stdout.isTTY) return;
  stdin.setRawMode(true).on("data", (keys: Buffer) => {
    for (const key of keys.toString()) onKey(key);
  });
  scope.defer(() => stdin.setRawMode(false).pause());
}

function liveView(intro: readonly string[]): ShowNodes {
  const screen = new LiveScreen();
  const events = new DevEvents();
  return (nodes) => {
    const views = nodes.map(({ view }) => view);
    const hasLostLeader = events.update(views, performance.now(), new Date().toTimeString().slice(0, 8));
    if (hasLostLeader) for (const node of nodes) node.watch();
    const keys = `Press 1 to ${nodes.length} to kill or restart a node, Ctrl-C to quit.`;
    screen.show([...intro, ...drawCluster(views), "", ...events.lines(EVENTS_SHOWN), "", keys]);
  };
}

/** Prints one line per change. Prints `hint` the first time that all nodes agree on a leader. */
function lineView(intro: readonly string[], hint: string): ShowNodes {
  printLines(intro);
  const shown = new Map<string, string>();
  let isHintShown = false;
  return (nodes) => {
    const views = nodes.map(({ view }) => view);
    for (const view of views) {
      const line = describeNode(view);
      if (view.state === "new" || shown.get(view.name) === line) continue;
      shown.set(view.name, line);
      printLines([line]);
    }
    if (isHintShown || !isAgreed(views)) return;
    isHintShown = true;
    process.stdout.write(`all nodes agree on a leader; ${hint}\n`);
  };
}

/** Returns the command that the user would type to run this program from the current directory. */
function startedAs(): string {
  const script = process.argv[1] ?? "";
  // Plain `trivet` works only if the program is on the user's PATH. That excludes npx, which runs the program from node_modules/.bin.
  if (basename(script) === "trivet" && basename(dirname(script)) !== ".bin") return "trivet";
  const path = relative(process.cwd(), script);
  return `node ${path.startsWith("..") ? script : path}`;
}

function parseNodeCount(text: string | undefined): number {
  if (text === undefined) return NODES_DEFAULT;
  const count = /^\d+$/.test(text) ? Number(text) : Number.NaN;
  if (count >= 1 && count <= NODES_MAX) return count;
  throw new UsageError(
    `--nodes: found ${JSON.stringify(text)}, but it must be a number from 1 to ${NODES_MAX}`,
  );
}

const COLUMNS: readonly TextColumn[] = [
  "NODE",
  "ROLE",
  alignedRight("PID"),
  alignedRight("APPLIED"),
  "API AND DASHBOARD",
];

function drawCluster(nodes: readonly DevNodeView[]): string[] {
  const unhealthy = nodes.filter(({ reason }) => reason !== "");
  return [
    ...drawTable(COLUMNS, nodes.map(drawNode)),
    ...unhealthy.map(({ name, reason }) => `${name} ${reason}`),
  ];
}

function drawNode({ name, state, status, api, pid }: DevNodeView): string[] {
  const role = status?.raft.role ?? (state === "up" ? "unreachable" : state);
  return [name, role, `${pid ?? "-"}`, `${status?.raft.appliedIndex ?? "-"}`, api];
}

/** A list of node and leadership events for the live view. */
export class DevEvents {
  readonly #events: { readonly time: string; readonly text: string }[] = [];
  readonly #down = new Set<string>();
  #leader: { readonly name: string; readonly term: number } | null = null;
  /** The leader that has died, and the time at which it died. Reset to null once a new leader is elected. */
  #lost: { readonly name: string; readonly sinceMs: number } | null = null;

  /** Returns the last `count` events, oldest first. */
  lines(count: number): readonly string[] {
    return this.#events.slice(-count).map(({ time, text }) => `${time} ${text}`);
  }

  /** Records new events. Call this whenever a node's view changes. Returns true if the leader has just died. */
  update(nodes: readonly DevNodeView[], nowMs: number, time: string): boolean {
    const record = (text: string): void => void this.#events.push({ time, text });
    const lostBefore = this.#lost;
    for (const { name, state, status } of nodes) {
      if ((state === "down" || state === "killed") && !this.#down.has(name)) {
        this.#down.add(name);
        if (this.#leader?.name === name) this.#lost = { name, sinceMs: nowMs };
        const leader = this.#lost ? null : this.#leader;
        record(`${name} died; ${leader?.name ?? "no node"} is the leader`);
      } else if (status !== undefined && this.#down.delete(name)) record(`${name} is back`);
    }
    const leading = nodes.flatMap(({ name, status }) =>
      status?.raft.role === "leader" ? [{ name, term: status.raft.term }] : [],
    );
    const [newest] = leading.sort((a, b) => b.term - a.term);
    if (newest !== undefined && newest.term > (this.#leader?.term ?? 0)) {
      // A failover takes one line, unless something else has happened since the leader died.
      if (this.#lost && this.#events.at(-1)?.text.startsWith(`${this.#lost.name} died`)) {
        this.#events.pop();
        const afterMs = Math.round(nowMs - this.#lost.sinceMs);
        record(`${this.#lost.name} died; ${newest.name} became leader after ${afterMs} ms`);
      } else record(`${newest.name} is the leader`);
      this.#leader = newest;
      this.#lost = null;
    }
    return this.#lost !== null && this.#lost !== lostBefore;
  }
}

/** Describes a node in one line for non-terminal output. The caller compares these lines to detect changes. */
function describeNode({ name, state, status, api, pid, reason }: DevNodeView): string {
  if (state === "new" || state === "stopped") return `${name} ${state}`;
  if (state === "starting") return `${name} starting, process ${pid}, API ${api}`;
  if (status === undefined) return `${name} ${state === "up" ? "is not responding" : `${state}: ${reason}`}`;
  return `${name} ${status.raft.role}, term ${status.raft.term}`;
}

function isAgreed(nodes: readonly DevNodeView[]): boolean {
  const leaders = nodes.map(({ state, status }) =>
    state === "up" ? status?.raft.leader?.nodeId : undefined,
  );
  const [leader] = leaders;
  return leader !== undefined && leaders.every((other) => other === leader);
}
