import { type ObjectsService, retryConflict } from "../../../core/datastore/objects-service.ts";
import { createProblem, type Problem } from "../../../core/status/problems.ts";
import { CLOSED_PORT, knock } from "../../../platform/async/knock.ts";
import { bridgeAddressOf, WIREGUARD_PORT } from "../box-layout.ts";
import type { BoxPlace, BoxSpec, Peer } from "../box-spec.ts";
import { type BoxState, unhealthy } from "../report.ts";
import type { BoxStates } from "./cluster-view.ts";
import type { KubeClient } from "./kube-client.ts";
import { hasTaint, OUT, setTaints, type TaintedNode, UNENCRYPTED } from "./move-pods.ts";
import { policy } from "./reconcile-cluster.ts";
import type { LoopContext } from "./reconciler.ts";
import { changeRoster, type Roster } from "./roster.ts";

/**
 * Decides which pod traffic goes through WireGuard. A site may begin with boxes that cannot encrypt, and must not lose a packet to that:
 *
 * 1. Each box that can opens its tunnels, and tests them. It still accepts plain text.
 * 2. Once a tunnel has passed its test, the box sends through it. So a firewall that blocks WireGuard stops no pod.
 * 3. Once every box sends through all its tunnels, the roster says for good that encryption is required. A new site's first box gets
 *    here at once, so a new site never sends plain text.
 * 4. From then on, the other boxes keep pods off a box that cannot encrypt.
 */

interface PodEncryptionOptions extends LoopContext {
  readonly nodeId: string;
  readonly objects: ObjectsService;
  readonly failover: { readonly holder: string | null };
  readonly isUpdating: () => boolean | null;
}

interface Site {
  readonly roster: Roster;
  readonly states: BoxStates;
}

interface Tunnel {
  /** True if the other box says that it can encrypt, so that the tunnel should work. */
  readonly isExpected: boolean;
  /** Null while the tunnel works. */
  failingSinceMs: number | null;
}

/** How often a tunnel that works is tested. */
const TEST_MS = 15_000;
const RETEST_MS = 500;
/** This allows for three tests. */
const ABSENT_MS = 10_000;
/** WireGuard itself begins a new handshake after 15 s without a reply. */
const STALLED_MS = 25_000;
/** By this time, a tunnel that was reset for being stalled has had two more handshakes. */
const REPORT_MS = STALLED_MS + 15_000;
const TAINT_MS = 5_000;

/**
 * A box with the taint `OUT` is not ready, so it does not get the site address, from where it could reach no pod. An older agent knows
 * nothing of `UNENCRYPTED`, and would remove `OUT`. This policy stops it, and its status then shows the message.
 */
const KEEP_OUT = policy(
  "trivet-unencrypted-nodes",
  { apiGroups: [""], operations: ["UPDATE"], resources: ["nodes"] },
  {
    variables: [{ name: "taints", expression: "object.spec.?taints.orValue([]).map(t, t.key)" }],
    validations: [
      {
        expression: `!('${UNENCRYPTED.key}' in variables.taints) || '${OUT.key}' in variables.taints`,
        message: "This box cannot encrypt pod traffic, so it runs no pods. Upgrade it.",
      },
    ],
  },
);

export class PodEncryption {
  readonly #options: PodEncryptionOptions;
  /** The spec that the root program has applied last. */
  #applied: BoxSpec | null = null;
  #whyNoWireGuard: string | null = null;
  /** By the name of the other box. Pods outlive their agent, so a box that is down has a tunnel too. */
  #tunnels = new Map<string, Tunnel>();
  #isInUse = false;
  #isSteady = true;

  constructor(options: PodEncryptionOptions) {
    this.#options = options;
  }

  get state(): BoxState["wireGuard"] {
    if (this.#applied === null) return null;
    if (this.#whyNoWireGuard !== null) return "missing";
    return this.#isInUse ? "in use" : "ready";
  }

  /** False while a tunnel is expected to come up. The caller should then poll more often. */
  get isSteady(): boolean {
    return this.#isSteady;
  }

  /** Until encryption is required, a broken tunnel harms no pod, and only `findUnencrypted` reports it. */
  get problems(): readonly Problem[] {
    if (!this.#applied?.isEncryptionRequired || this.#applied.others.length === 0) return [];
    if (this.#whyNoWireGuard !== null)
      return [unhealthy(`This box cannot encrypt: ${this.#whyNoWireGuard}.`)];
    return this.#applied.others
      .filter(({ name }) => this.#isStalled(name, REPORT_MS))
      .map(({ name }) =>
        unhealthy(
          `Pods on this box cannot reach pods on ${name}. Allow UDP port ${WIREGUARD_PORT} between the boxes.`,
        ),
      );
  }

  noteApplied(spec: BoxSpec, whyNoWireGuard: string | null): void {
    if (whyNoWireGuard !== null && whyNoWireGuard !== this.#whyNoWireGuard)
      this.#options.logger.log("warn", "This box cannot encrypt pod traffic.", { reason: whyNoWireGuard });
    this.#applied = spec;
    this.#whyNoWireGuard = whyNoWireGuard;
  }

  toPeer(box: BoxPlace, site: Site): Peer {
    const state = stateOf(box, site);
    // Pods still use the API server of a box that cannot encrypt, so the way to that box's own address must not be a tunnel.
    const isEncrypted = site.roster.isEncryptionRequired
      ? state?.wireGuard !== "missing"
      : this.#tunnels.get(box.name)?.failingSinceMs === null;
    return {
      ...box,
      isEncrypted,
      isStalled: this.#isStalled(box.name, STALLED_MS),
      isAbsent: state === undefined && this.#hasFailedFor(box.name, ABSENT_MS),
      hasSiteAddress: site.roster.boxes[this.#options.failover.holder ?? ""]?.name === box.name,
    };
  }

  /** `client` is null while this box's API server is not ready. */
  reconcile(site: Site, client: KubeClient | null): void {
    const spec = this.#whyNoWireGuard === null ? this.#applied : null;
    this.#testTunnels(spec, site);
    if (spec === null) return;
    const boxCount = Object.keys(site.roster.boxes).length;
    const isAllEncrypted = spec.others.filter(({ isEncrypted }) => isEncrypted).length === boxCount - 1;
    // An update that is still being verified may be rolled back, and this box would then be left without pods.
    this.#isInUse = isAllEncrypted && this.#options.isUpdating() === false;
    if (!site.roster.isEncryptionRequired) this.#requireIfAllEncrypt(site);
    else if (client !== null) this.#keepPodsOffOthers(site, client);
  }

  #testTunnels(spec: BoxSpec | null, site: Site): void {
    const { reconciler, clock } = this.#options;
    const before = this.#tunnels;
    this.#tunnels = new Map();
    this.#isSteady = true;
    if (spec === null) return;
    for (const box of spec.others.filter((each) => stateOf(each, site)?.wireGuard !== "missing")) {
      const { name, subnet } = box;
      const isExpected = canEncrypt(stateOf(box, site));
      const known = before.get(name);
      // A box that has just come or gone gets its full time.
      const failingSinceMs = known?.failingSinceMs === null ? null : clock.nowMs();
      const tunnel = known?.isExpected === isExpected ? known : { isExpected, failingSinceMs };
      this.#tunnels.set(name, tunnel);
      const target = {
        localAddress: bridgeAddressOf(spec.ranges, spec.subnet),
        host: bridgeAddressOf(spec.ranges, subnet),
        port: CLOSED_PORT,
      };
      const test = async (): Promise<void> => {
        const isWorking = (await knock(target)) !== "unreachable";
        tunnel.failingSinceMs = isWorking ? null : (tunnel.failingSinceMs ?? clock.nowMs());
      };
      const isInDoubt =
        tunnel.failingSinceMs !== null && !this.#hasFailedFor(name, isExpected ? REPORT_MS : ABSENT_MS);
      if (isInDoubt) this.#isSteady = false;
      reconciler.ensure(`test the tunnel to ${name}`, target, test, isInDoubt ? RETEST_MS : TEST_MS);
    }
  }

  #isStalled(name: string, ms: number): boolean {
    return this.#tunnels.get(name)?.isExpected === true && this.#hasFailedFor(name, ms);
  }

  #hasFailedFor(name: string, ms: number): boolean {
    const nowMs = this.#options.clock.nowMs();
    return nowMs - (this.#tunnels.get(name)?.failingSinceMs ?? nowMs) >= ms;
  }

  #requireIfAllEncrypt({ roster, states }: Site): void {
    const { reconciler, objects, nodeId: self } = this.#options;
    const isInUse = (nodeId: string): boolean =>
      nodeId === self ? this.#isInUse : states.get(nodeId)?.wireGuard === "in use";
    const isAll = ({ boxes }: Roster): boolean => Object.keys(boxes).every(isInUse);
    if (isAll(roster))
      reconciler.ensure("require the encryption of pod traffic", roster, () =>
        changeRoster(objects, (newest) =>
          isAll(newest) ? { ...newest, isEncryptionRequired: true } : newest,
        ),
      );
  }

  /** Every box does this, because the one that runs the controllers may be too old. A box removes the taints itself once it can encrypt. */
  #keepPodsOffOthers(site: Site, client: KubeClient): void {
    for (const name of namesOf(site, (state) => state?.wireGuard === "missing")) {
      const taint = async (): Promise<void> => {
        const node = await client.get<TaintedNode>(`/api/v1/nodes/${name}`);
        if (node === null || (hasTaint(node, UNENCRYPTED) && hasTaint(node, OUT))) return;
        for (const manifest of KEEP_OUT) await client.apply(manifest);
        await setTaints(client, node, [OUT, UNENCRYPTED]);
      };
      this.#options.reconciler.ensure(`keep pods off ${name}`, null, () => retryConflict(taint), TAINT_MS);
    }
  }
}

export function canEncrypt(state: BoxState | undefined): boolean {
  return state?.wireGuard === "ready" || state?.wireGuard === "in use";
}

/** Returns the problems of the boxes that keep the site from encrypting, or that run no pods because they cannot. */
export function findUnencrypted(roster: Roster, states: BoxStates): readonly Problem[] {
  const site = { roster, states };
  if (Object.keys(roster.boxes).length < 2) return [];
  if (roster.isEncryptionRequired)
    return namesOf(site, (state) => state?.wireGuard === "missing").map((name) =>
      createProblem("a-box-cannot-encrypt", name, `${name} cannot encrypt pod traffic, so it runs no pods.`),
    );
  const unable = namesOf(site, (state) => !canEncrypt(state));
  const waiting = unable.length > 0 ? unable : namesOf(site, (state) => state?.wireGuard !== "in use");
  if (waiting.length === 0) return [];
  const text = `Pod traffic between the boxes is not encrypted until WireGuard works on ${waiting.join(", ")}.`;
  return [createProblem("pod-traffic-is-not-encrypted", "kubernetes", text)];
}

/** A box that is unreachable has no state. */
function namesOf({ roster, states }: Site, isWanted: (state: BoxState | undefined) => boolean): string[] {
  return Object.entries(roster.boxes)
    .flatMap(([nodeId, { name }]) => (isWanted(states.get(nodeId)) ? name : []))
    .sort();
}

function stateOf({ name }: BoxPlace, { roster, states }: Site): BoxState | undefined {
  const [nodeId = ""] = Object.entries(roster.boxes).find(([, box]) => box.name === name) ?? [];
  return states.get(nodeId);
}
