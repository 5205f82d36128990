import { readFile, realpath } from "node:fs/promises";
import { get } from "node:http";
import type { Bus } from "../../../core/bus/bus.ts";
import type { Problem } from "../../../core/status/problems.ts";
import { responseTo } from "../../../platform/async/http-response.ts";
import { unlessMissing } from "../../../platform/files/directory.ts";
import { findMount } from "../../../platform/files/system-files.ts";
import type { Sample } from "../../../platform/text/metrics-text.ts";
import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import { KubernetesAuthority } from "../../../protocol/kubernetes/authority.ts";
import { CONTROLLERS, KUBELET_DIRECTORY, PORTS, PROGRAMS, type ProgramName } from "../box-layout.ts";
import type { BoxSpec } from "../box-spec.ts";
import { STATE_DIRECTORY } from "../installation.ts";
import { type BoxState, unhealthy } from "../report.ts";
import { ADDON_LABEL, LocalAddons } from "./addons.ts";
import { CrashLoops } from "./crash-loops.ts";
import { KubeClient, KubeMirror } from "./kube-client.ts";
import {
  activePodsSelector,
  claimsOf,
  hasTaint,
  isExclusive,
  isMovable,
  isTaintedOut,
  type Pod,
  setTaints,
  type TaintedNode,
  UNENCRYPTED,
} from "./move-pods.ts";
import type { LoopContext } from "./reconciler.ts";
import { BOX_LABEL, LocalPath } from "./volumes/local-path.ts";

/** The part of a `BoxSpec` that identifies the box and its cluster. Changing any of these fields restarts the box's programs. */
export type Installation = Pick<
  BoxSpec,
  "name" | "address" | "subnet" | "clusterId" | "ranges" | "secret" | "certificates" | "secretKeys"
>;

interface LocalNodeOptions extends LoopContext {
  readonly installation: Installation;
  readonly bus: Pick<Bus, "request">;
}

export interface Node extends TaintedNode {
  readonly status: TaintedNode["status"] & {
    readonly nodeInfo?: { readonly kubeletVersion: string };
    readonly addresses?: readonly { readonly address: string }[];
    readonly conditions?: readonly {
      readonly type: string;
      readonly status: string;
      readonly message: string;
    }[];
  };
}

const WORKERS = ["kube-apiserver", "kubelet", "kube-proxy", "coredns"] as const;
const CHECK_MS = 15_000;
/** The interval between checks while a program is not ready. */
const RECHECK_MS = 500;
/** A small board may need this long to start all programs. */
const START_MS = 90_000;
/** If a kubelet that was ready stays unready for this long, its pods are moved. */
const HUNG_MS = 30_000;
/** The kubelet and containerd write to these directories. */
const DIRECTORIES = [STATE_DIRECTORY, KUBELET_DIRECTORY];
/**
 * How long the agent waits for a starting kubelet to create its own Node. A Node that the agent creates has no capacity at first, which
 * would make the kubelet reject its pods.
 */
const REGISTER_MS = 20_000;
/** Kubernetes requires a label's key and value to end with a letter or digit. Trivet's labels already meet its other label rules. */
const LABEL_END = /[A-Za-z0-9]$/;
const PRESSURES = ["MemoryPressure", "DiskPressure", "PIDPressure"];

/** The fields that the agent keeps for each pod on this box. */
interface LocalPod {
  readonly uid: string;
  readonly isExclusive: boolean;
  readonly isMovable: boolean;
  readonly claims: readonly string[];
  /** The names of its containers' images, by tag and by digest. */
  readonly images: readonly string[];
  /** The images of its containers, if the pod has not started yet. */
  readonly awaited: readonly string[];
  /** The add-on that the pod belongs to, if the pod is ready. */
  readonly addon: string | undefined;
  /** How often each container has been restarted. */
  readonly restarts: readonly Sample[];
}

/** The state of Kubernetes on this box, as reported by its programs. An instance lasts until the programs are restarted. */
export class LocalNode {
  readonly installation: Installation;
  readonly client: KubeClient;
  readonly storage: LocalPath;
  readonly addons: LocalAddons;
  readonly #options: LocalNodeOptions;
  readonly #health: ProgramHealth;
  readonly #crashLoops: CrashLoops;
  readonly #nodes: KubeMirror<Node, Node>;
  readonly #pods: KubeMirror<Pod, LocalPod>;
  #lastReadyMs: number;
  /** The time since which the kubelet has been running without a Node. */
  #missingMs = 0;
  /** The time at which the kubelet counts as hung, unless it becomes ready first. */
  #dueMs: number;
  #isDiskReadOnly = false;
  #hasServed = false;
  #refusedLabels: readonly string[] = [];

  constructor(options: LocalNodeOptions) {
    this.#options = options;
    this.installation = options.installation;
    const { name, secret, certificates } = this.installation;
    const agent = new KubernetesAuthority(secret).issue({ user: "trivet-agent", group: "system:masters" });
    this.client = new KubeClient(certificates.root, agent);
    const parts = { ...options, client: this.client };
    this.storage = new LocalPath({ ...parts, name });
    this.addons = new LocalAddons(parts);
    this.#crashLoops = new CrashLoops(options);
    this.#health = new ProgramHealth(this.client, this.#crashLoops);
    this.#nodes = new KubeMirror({
      ...parts,
      path: "/api/v1/nodes",
      fieldSelector: `metadata.name=${name}`,
      read: (node: Node) => node,
    });
    this.#pods = new KubeMirror({
      ...parts,
      path: "/api/v1/pods",
      fieldSelector: activePodsSelector(name),
      read: toLocalPod,
    });
    this.#lastReadyMs = options.clock.nowMs();
    this.#dueMs = this.#lastReadyMs + START_MS;
  }

  get isServing(): boolean {
    return this.#health.isRunning("kube-apiserver");
  }

  /** True from the first time that the API server was ready. */
  get hasServed(): boolean {
    this.#hasServed ||= this.isServing;
    return this.#hasServed;
  }

  /** False while a program is failing its health check. The caller should then poll more often, since no event signals a recovery. */
  get isSteady(): boolean {
    return this.#health.isSteady && this.addons.isSteady;
  }

  /** The pods that have not ended, or null until they are known. */
  get pods(): readonly LocalPod[] | null {
    return this.#pods.isKnown ? this.#pods.all : null;
  }

  /** The UIDs of the pods that are not exclusive, or null until that is known. */
  get spared(): readonly string[] | null {
    if (!this.#pods.isKnown || !this.storage.isKnown) return null;
    const mayMove = (claim: string) => this.storage.mayMove(claim);
    return this.#pods.all.flatMap(({ uid, isExclusive, claims }) =>
      isExclusive || claims.some(mayMove) ? [] : uid,
    );
  }

  /**
   * The reason why this box's pods should move to other boxes, or null. A hung kubelet is reported only while the box has movable pods.
   * Once those have moved, the box can return to service and try its kubelet again.
   */
  get condition(): string | null {
    if (this.#isDiskReadOnly) return "the disk is not writable";
    const isHung = this.#options.clock.nowMs() > this.#dueMs && this.#pods.all.some((pod) => pod.isMovable);
    return isHung ? "the kubelet is not working" : null;
  }

  /** Waits until the API server's cache is current, because a new kubelet reads its pods from it even if stale (kubernetes#59848). */
  async catchUp(): Promise<void> {
    if (!this.hasServed) throw new TrivetError("kubernetes-api", "The API server is not ready yet.");
    const path = `/api/v1/pods?fieldSelector=spec.nodeName%3D${this.installation.name}`;
    const { resourceVersion } = JSON.parse(await this.client.request("GET", path)).metadata;
    const fresh = `${path}&resourceVersion=${resourceVersion}&resourceVersionMatch=NotOlderThan`;
    await this.client.request("GET", fresh);
  }

  stateWith(
    hasControllers: boolean,
    sendsMetrics: boolean,
  ): Omit<BoxState, "roomBytes" | "setAside" | "wireGuard"> {
    const isNodeReady = this.#unreadyReason === null;
    const running = PROGRAMS.filter((name) => {
      if (this.#crashLoops.has(name)) return false;
      if (name === "addons") return this.addons.isRunning;
      if (name === "vmagent") return sendsMetrics;
      if (name === "containerd") return isNodeReady && this.#health.isRunning("kubelet");
      return expectedPrograms(hasControllers).includes(name) && this.#health.isRunning(name);
    });
    const isReady =
      isNodeReady && !this.#nodes.all.some(isTaintedOut) && WORKERS.every((name) => running.includes(name));
    const inPods = this.#pods.all.flatMap(({ addon }) => addon ?? []);
    const addons = [
      ...this.addons.working,
      ...inPods.filter((name) => name !== "ingress" || this.addons.hasIngressAddress),
    ];
    const version = this.#nodes.all[0]?.status.nodeInfo?.kubeletVersion ?? "";
    return {
      version,
      running,
      addons,
      hasControllers,
      isReady,
      pods: this.#pods.all.length,
      problems: this.#problems(),
    };
  }

  /**
   * Checks the programs and the disk, and reconciles this box's volumes and taints. `lease` is the state of the box's failover lease. If it
   * is `lapsed`, the kubelet is not expected to run. If it is `withheld`, this box has marked itself as out of service.
   */
  reconcile(hasControllers: boolean, lease: "held" | "lapsed" | "withheld", canEncrypt: boolean): void {
    const { reconciler, clock } = this.#options;
    const names = expectedPrograms(hasControllers);
    const check = (): Promise<void> => this.#health.check(names, clock.nowMs());
    reconciler.ensure(
      "check the Kubernetes components",
      names,
      check,
      this.#health.isSteady ? CHECK_MS : RECHECK_MS,
    );
    this.#crashLoops.reconcile(!this.isSteady || this.#unreadyReason !== null);
    reconciler.ensure("check the disk", null, () => this.#checkDisk(), CHECK_MS);
    reconciler.ensure("read the Secrets", null, () => this.#checkSecrets(), CHECK_MS);
    const isWell = this.#unreadyReason === null && this.#health.isRunning("kubelet");
    if (this.#unreadyReason === null) this.#lastReadyMs = clock.nowMs();
    if (lease === "lapsed" || !this.isServing) this.#dueMs = clock.nowMs() + START_MS;
    else if (isWell) this.#dueMs = clock.nowMs() + HUNG_MS;
    const [node] = this.#nodes.all;
    const mayRunPods = isWell && lease === "held" && node && (canEncrypt || !hasTaint(node, UNENCRYPTED));
    if (mayRunPods && isTaintedOut(node))
      reconciler.ensure("remove the Kubernetes node's taints", node.metadata.resourceVersion, () =>
        setTaints(this.client, node, []),
      );
    if (this.isServing) this.storage.reconcile();
  }

  /**
   * Applies the box's labels and cordon to the Node. Recreates a deleted Node, because the kubelet does not. Once `isCordoned` is false,
   * server-side apply removes the agent's cordon but leaves an operator's cordon in place.
   */
  reconcileNode(boxLabels: Readonly<Record<string, string>>, isCordoned: boolean): void {
    const { reconciler, nodeId, clock } = this.#options;
    const { name } = this.installation;
    const all = Object.entries(boxLabels);
    const valid = all.filter((label) => label.every((word) => LABEL_END.test(word)));
    this.#refusedLabels = all.filter((label) => !valid.includes(label)).map((label) => label.join("="));
    const labels = { ...Object.fromEntries(valid), "kubernetes.io/hostname": name, [BOX_LABEL]: nodeId };
    const node = { metadata: { name, labels }, ...(isCordoned && { spec: { unschedulable: true } }) };
    const uid = this.#nodes.all[0]?.metadata.uid;
    if (uid !== undefined || !this.#health.isRunning("kubelet")) this.#missingMs = clock.nowMs();
    if (this.isServing && (uid !== undefined || clock.nowMs() >= this.#missingMs + REGISTER_MS))
      reconciler.ensure("label the Kubernetes node", [node, uid], () =>
        this.client.apply({ apiVersion: "v1", kind: "Node", ...node }),
      );
  }

  /** Rejects if a Secret cannot be decrypted. The selector makes the API server read all Secrets and return none. */
  async #checkSecrets(): Promise<void> {
    const reason = await this.client
      .list("/api/v1/secrets?limit=500&fieldSelector=type%3Dnone")
      .then(() => "", messageOf);
    if (!/no matching (?:key|prefix)/.test(reason)) return;
    const message =
      "their key is missing. Run `trivet key import --recovery FILE` with the backup's recovery key, or with kubernetes-secret-keys from an old data directory. If both are lost, see docs/security.md.";
    throw new TrivetError("kubernetes-api", message);
  }

  async #checkDisk(): Promise<void> {
    const mounts = await readFile("/proc/self/mountinfo", "utf8");
    const paths = await Promise.all(DIRECTORIES.map((path) => unlessMissing(realpath(path))));
    this.#isDiskReadOnly = paths.some((path) => path !== null && findMount(path, mounts)?.isFsReadOnly);
  }

  /** Why the Node is not ready; null if it is. */
  get #unreadyReason(): string | null {
    const { addresses = [], conditions = [] } = this.#nodes.all[0]?.status ?? {};
    const ready = conditions.find(({ type }) => type === "Ready");
    if (ready === undefined || !addresses.some(({ address }) => address === this.installation.address))
      return "the kubelet has not reported yet";
    return ready.status === "True" ? null : ready.message;
  }

  /** Lists only root causes. A failed API server hides all other problems, and a failed program hides an unready Node. */
  #problems(): readonly Problem[] {
    const beforeMs = this.#options.clock.nowMs() - START_MS;
    const programs = this.#health.problems(beforeMs);
    if (!this.isServing) return programs.slice(0, 1);
    const unready = programs.length === 0 && this.#lastReadyMs <= beforeMs ? this.#unreadyReason : null;
    const pressures = (this.#nodes.all[0]?.status.conditions ?? []).filter(
      ({ type, status }) => PRESSURES.includes(type) && status === "True",
    );
    return [
      ...(this.#isDiskReadOnly
        ? [unhealthy("The disk has become read-only.", "Check or replace it, then reboot.")]
        : []),
      ...programs,
      ...(unready === null
        ? []
        : [
            unhealthy(
              `The Kubernetes node is not ready (${unready}).`,
              "See: journalctl -u trivet-kube@kubelet",
            ),
          ]),
      ...pressures.map(({ type }) =>
        unhealthy(`The kubelet is evicting pods (${type}).`, "Free up resources on this box."),
      ),
      ...this.#refusedLabels.map((label) =>
        unhealthy(
          `Cannot set the Kubernetes label ${label}: the key and value must end in a letter or digit. Change the label.`,
        ),
      ),
      ...this.storage.problems,
      ...this.addons.problems.map((text) => unhealthy(text)),
    ];
  }
}

function toLocalPod(pod: Pod): LocalPod {
  const { containerStatuses = [] } = pod.status;
  const images = containerStatuses.flatMap(({ image, imageID }) => (imageID ? [image, imageID] : []));
  const isReady = pod.status.conditions?.some(({ type, status }) => type === "Ready" && status === "True");
  const addon =
    isReady && pod.metadata.namespace === "kube-system" ? pod.metadata.labels?.[ADDON_LABEL] : undefined;
  const { initContainers = [], containers } = pod.spec;
  const awaited =
    pod.status.phase === "Pending" ? [...initContainers, ...containers].map(({ image }) => image) : [];
  return {
    uid: pod.metadata.uid,
    isExclusive: isExclusive(pod),
    isMovable: isMovable(pod),
    claims: claimsOf(pod),
    images,
    awaited,
    addon,
    restarts: containerStatuses.map(({ name: container, restartCount = 0 }) => [
      { namespace: pod.metadata.namespace ?? "", pod: pod.metadata.name, container },
      restartCount,
    ]),
  };
}

function expectedPrograms(hasControllers: boolean): readonly CheckedProgram[] {
  return hasControllers ? [...WORKERS, ...CONTROLLERS] : WORKERS;
}

/** containerd needs no check of its own, because the Node is ready only while containerd works. `LocalAddons` and `MetricsExport` check the rest. */
type CheckedProgram = Exclude<ProgramName, "containerd" | "addons" | "vmagent">;

const CHECKS: Readonly<Record<CheckedProgram, { port: number; path: string; isTls: boolean }>> = {
  "kube-apiserver": { port: PORTS.api, path: "/readyz", isTls: true },
  kubelet: { port: PORTS.kubeletHealth, path: "/healthz", isTls: false },
  "kube-proxy": { port: PORTS.proxyHealth, path: "/livez", isTls: false },
  coredns: { port: PORTS.dnsHealth, path: "/ready", isTls: false },
  "kube-controller-manager": { port: PORTS.controllerManager, path: "/healthz", isTls: true },
  "kube-scheduler": { port: PORTS.scheduler, path: "/healthz", isTls: true },
};
const CHECK_TIMEOUT_MS = 5_000;
/** A running program counts as down only after this many consecutive failed checks, because a datastore election can fail one check. */
const FAILURES_MAX = 3;

interface Down {
  readonly sinceMs: number;
  readonly reason: string;
  readonly failuresLeft: number;
}

class ProgramHealth {
  readonly #client: KubeClient;
  readonly #crashLoops: CrashLoops;
  /** The result of each program's last check, which is null if it passed. */
  #results = new Map<ProgramName, Down | null>();

  constructor(client: KubeClient, crashLoops: CrashLoops) {
    this.#client = client;
    this.#crashLoops = crashLoops;
  }

  /** True if all programs have passed their last check. */
  get isSteady(): boolean {
    return this.#results.values().every((down) => down === null);
  }

  isRunning(name: CheckedProgram): boolean {
    if (this.#crashLoops.has(name)) return false;
    const down = this.#results.get(name);
    return down === null || (down !== undefined && down.failuresLeft > 0);
  }

  /** Returns one problem for each program that keeps restarting, or has been down since `beforeMs` or earlier. */
  problems(beforeMs: number): readonly Problem[] {
    return PROGRAMS.flatMap((name) => {
      const error = this.#crashLoops.errorOf(name);
      const down = this.#results.get(name);
      const remedy = `See: journalctl -u trivet-kube@${name}`;
      if (error !== null && (down || this.#crashLoops.has(name)))
        return [unhealthy(`${name} keeps restarting. Its last error: ${error}`, remedy)];
      return down && down.sinceMs <= beforeMs
        ? [unhealthy(`${name} is not ready (${down.reason}).`, remedy)]
        : [];
    });
  }

  /** Checks these programs, and forgets all others. */
  async check(names: readonly CheckedProgram[], nowMs: number): Promise<void> {
    const results = names.map(async (name) => {
      const before = this.#results.get(name);
      const failuresLeft = (before === null ? FAILURES_MAX : (before?.failuresLeft ?? 0)) - 1;
      const down = await this.#probe(name).then(
        () => null,
        (error: unknown) => ({ sinceMs: before?.sinceMs ?? nowMs, reason: messageOf(error), failuresLeft }),
      );
      return [name, down] as const;
    });
    this.#results = new Map(await Promise.all(results));
  }

  async #probe(name: CheckedProgram): Promise<void> {
    const { port, path, isTls } = CHECKS[name];
    if (isTls) {
      (await this.#client.open({ port, path }, undefined, CHECK_TIMEOUT_MS)).resume();
      return;
    }
    const sent = get({
      host: "127.0.0.1",
      port,
      path,
      agent: false,
      signal: AbortSignal.timeout(CHECK_TIMEOUT_MS),
    });
    const response = await responseTo(sent, 0);
    response.destroy();
    if (response.statusCode !== 200) throw new Error(`GET ${path} failed: status ${response.statusCode}`);
  }
}
