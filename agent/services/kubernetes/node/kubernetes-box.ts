import { once } from "node:events";
import type { Socket } from "node:net";
import { connect } from "node:tls";
import type { NodeProblem, Problem } from "../../../core/status/problems.ts";
import type { Service, ServiceRoute } from "../../../core/status/service.ts";
import type { Scope } from "../../../platform/async/scope.ts";
import type { MetricsText } from "../../../platform/text/metrics-text.ts";
import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import type { BackedUpKubernetes, BackedUpVolumes } from "../../../protocol/backups/backup.ts";
import { groupOf, KubernetesAuthority } from "../../../protocol/kubernetes/authority.ts";
import type { LocalPods } from "../../failover/lease.ts";
import { PORTS } from "../box-layout.ts";
import { callHost } from "../host-client.ts";
import type { BoxState, KubernetesReport } from "../report.ts";
import { findMixedVersions } from "../versions.ts";
import { addMetrics, assessKubernetes } from "./cluster-view.ts";
import type { ImageShare } from "./image-share.ts";
import type { KubeClient } from "./kube-client.ts";
import { findListeningPorts } from "./listening-ports.ts";
import { deletePods, drain } from "./move-pods.ts";
import { findUnencrypted } from "./pod-encryption.ts";
import { findIgnoredRanges, wantedRanges } from "./ranges.ts";
import { ReconcileLoop, type ReconcileLoopOptions } from "./reconcile-loop.ts";
import { EMPTY_ROSTER } from "./roster.ts";
import { routesOf } from "./routes.ts";
import { SavedCluster } from "./saved-cluster.ts";

const CONNECT_MS = 10_000;

/**
 * The agent's half of Kubernetes, as the rest of the agent sees it: its status and metrics, logins, volumes, and draining the box.
 * `ReconcileLoop` does the work of running it.
 */
export class KubernetesBox implements Service {
  readonly routes: readonly ServiceRoute[];
  readonly saved: BackedUpKubernetes;
  readonly #options: ReconcileLoopOptions;
  /** The loop has a scope of its own, so that it can be closed when the box leaves its cluster. */
  readonly #loopScope: Scope;
  readonly #loop: ReconcileLoop;

  /** Call this after the agent has opened its listeners, because it reserves their ports. */
  static async start(options: ReconcileLoopOptions): Promise<KubernetesBox> {
    return new KubernetesBox(options, await findListeningPorts());
  }

  private constructor(options: ReconcileLoopOptions, ports: readonly number[]) {
    this.#options = options;
    this.#loopScope = options.scope.child();
    const loop = new ReconcileLoop({ ...options, scope: this.#loopScope }, ports);
    this.#loop = loop;
    this.routes = routesOf(options, loop.secretKeys, loop.volumes);
    this.saved = new SavedCluster({
      objects: options.objects,
      secretKeys: loop.secretKeys,
      roster: () => loop.roster,
      client: () => loop.client,
    });
  }

  presence(): BoxState {
    return this.#loop.state;
  }

  status(): KubernetesReport {
    return this.#assess().report;
  }

  problems(): readonly Problem[] {
    const roster = this.#loop.roster ?? EMPTY_ROSTER;
    return [
      ...this.#assess().problems,
      ...findIgnoredRanges(roster, wantedRanges(this.#options.settings)),
      ...findUnencrypted(roster, this.#loop.states),
      ...findMixedVersions(Object.values(roster.boxes)),
      ...(this.#loop.local?.addons.disabled ?? []),
      // The backups in a repository hold the recovery key.
      ...(this.#options.backups() === null ? this.#loop.secretKeys.problems(roster) : []),
      ...this.#loop.volumes.problems,
      ...this.#loop.volumes.findLeftCopies(this.#options.bus.keyMismatches()),
    ];
  }

  nodeProblems(node: string): readonly NodeProblem[] {
    return this.#loop.metrics.findProblems(node);
  }

  #assess(): ReturnType<typeof assessKubernetes> {
    const { nodeId, failover } = this.#options;
    const waiting = this.#loop.local?.addons.waiting ?? [];
    const self = { nodeId, addons: this.#loop.addons, problems: this.#loop.state.problems, waiting };
    const volumes = this.#loop.local?.storage.volumes ?? [];
    return assessKubernetes(
      this.#loop.roster ?? EMPTY_ROSTER,
      this.#loop.states,
      volumes,
      self,
      failover.takeovers,
    );
  }

  /** The view of Kubernetes that the failover lease uses. Null until the programs are set up. */
  get pods(): LocalPods | null {
    const local = this.#loop.local;
    const { nodeId } = this.#options;
    const hasOtherReadyBox = [...this.#loop.states].some(([each, { isReady }]) => each !== nodeId && isReady);
    return (
      local && {
        kubelet: local.installation.address,
        condition: hasOtherReadyBox ? local.condition : null,
        spared: local.spared,
        catchUp: () => local.catchUp(),
        delete: (pods) => deletePods(local.client, pods),
      }
    );
  }

  metrics(text: MetricsText): void {
    addMetrics(text, this.#loop.state, this.status());
    // Labels: namespace, pod, container
    text.counter(
      "kube_pod_container_status_restarts_total",
      "Restarts of each container on this box. The name is that of kube-state-metrics.",
      this.#loop.local?.pods?.flatMap(({ restarts }) => restarts) ?? [],
    );
  }

  /**
   * Moves this box's pods to the other boxes, calls `leave`, and stops Kubernetes here. Rejects with `not-drained` or with the error of
   * `leave`. After a rejection, the box accepts pods again.
   */
  async leaveWith(leave: () => Promise<void>): Promise<void> {
    const { logger } = this.#options;
    const loop = this.#loop;
    try {
      loop.leave = "draining";
      if (loop.roster === null || loop.others(loop.roster).length > 0) {
        loop.volumes.requireBackups();
        await this.drain().catch(notDrained);
      }
      await loop.volumes.backUpBefore("leaving").catch(notDrained);
      loop.leave = "leaving";
      await leave();
    } finally {
      loop.leave = null;
    }
    await this.#loopScope.close();
    await callHost("stop", null).catch((reason: unknown) =>
      logger.log("error", "Cannot stop Kubernetes. Reboot this box.", { reason }),
    );
  }

  keptKeys(): Promise<readonly string[]> {
    return this.#loop.volumes.keepThroughRestore();
  }

  /** The client for this box's API server, or null while the API server is not ready. */
  get client(): KubeClient | null {
    return this.#loop.client;
  }

  /** Connects to this box's API server as `user`, with the Kubernetes role that corresponds to `role`. Rejects with `kubernetes-api`. */
  async connectAs(user: string, role: string): Promise<Socket> {
    const local = this.#loop.local;
    const unready = () =>
      new TrivetError(
        "kubernetes-api",
        `The Kubernetes API server of ${this.#options.settings.name} is not ready. Try another box with --node.`,
      );
    if (!local?.isServing) throw unready();
    const { secret, certificates } = local.installation;
    const group = groupOf(role === "admin" ? "admin" : role === "writer" ? "edit" : "view");
    const login = new KubernetesAuthority(secret).issue({ user, group });
    const socket = connect({
      host: "127.0.0.1",
      port: PORTS.api,
      ca: certificates.root,
      ...login,
    }).setNoDelay();
    await once(socket, "secureConnect", { signal: AbortSignal.timeout(CONNECT_MS) }).catch(() => {
      socket.destroy();
      throw unready();
    });
    return socket;
  }

  /** Null until Kubernetes runs on this box. */
  get volumes(): BackedUpVolumes | null {
    return this.#loop.local && this.#loop.volumes;
  }

  get images(): ImageShare {
    return this.#loop.images;
  }

  /** The client for this box's API server, while this box runs the controllers. Otherwise null. */
  get controlling(): KubeClient | null {
    return this.#loop.state.hasControllers ? this.client : null;
  }

  /** Evicts this box's pods. Call it only while the box is being cordoned (see `isCordoned`). Rejects like `drain` in `move-pods.ts`. */
  async drain(): Promise<void> {
    const local = this.#loop.local;
    if (!local?.isServing) throw new TrivetError("not-drained", "the API server is not ready");
    this.reconcileSoon();
    await drain(local.client, local.installation.name, this.#options.clock);
    if (this.#loop.leave === null) await this.#loop.volumes.backUpBefore("restarting");
  }

  /** See `ReconcileLoop.wake`. */
  reconcileSoon(): void {
    this.#loop.wake();
  }
}

function notDrained(cause: unknown): never {
  throw new TrivetError(
    "not-drained",
    `Cannot drain this box, so it stays in the cluster: ${messageOf(cause)}. To leave anyway, first set \`kubernetes: off\` and restart the agent. This kills the box's pods.`,
    { cause },
  );
}
