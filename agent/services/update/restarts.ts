import type { Bus } from "../../core/bus/bus.ts";
import type { LiveSettings } from "../../core/startup/live-settings.ts";
import type { AgentStatus } from "../../core/status/agent-status.ts";
import type { Services } from "../../core/status/service.ts";
import type { Context } from "../../platform/async/context.ts";
import { fieldsOf } from "../../platform/encoding/codec.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { findAddressOwner } from "../failover/address-probe.ts";
import type { FailoverStatus } from "../failover/failure-detector.ts";
import type { FleetStatus } from "../fleet/fleet-service.ts";
import type { KubernetesReport } from "../kubernetes/report.ts";
import type { InstallRequest } from "./transaction.ts";
import type { InstallerTransaction, UpdateInstaller } from "./update-locker.ts";

export interface RestartsOptions extends Context {
  readonly nodeId: string;
  readonly live: LiveSettings;
  readonly status: () => AgentStatus;
  readonly services: Pick<Services, "status" | "presence">;
  readonly bus: Pick<Bus, "peers">;
  /** Stops the agent cleanly. The service manager starts it again. */
  readonly restart: (why: string) => void;
}

const SAMPLE_MS = 2_000;
/** All parts must work without interruption for `STEADY_MS`, and must start to do so within `DEADLINE_MS`. */
const STEADY_MS = 20_000;
const DEADLINE_MS = 300_000;

/**
 * Gives the agent the fleet's settings that need a restart. To `UpdateLocker`, this is one more installer. Its installation restarts
 * the agent with the new settings, and its transaction is their trial (see `LiveSettings`), which `verifyTrial` decides.
 */
export class Restarts implements UpdateInstaller {
  readonly #options: RestartsOptions;

  constructor(options: RestartsOptions) {
    this.#options = options;
  }

  async transaction(): Promise<InstallerTransaction | null> {
    const { trial, isOnTrial } = this.#options.live;
    if (trial === null) return null;
    const reason = trial.outcome?.failure ?? null;
    return {
      id: trial.id,
      manifest: { name: "a setting" },
      installed: {},
      // After a failure, the box keeps the lock until it runs with the previous settings again.
      step: trial.outcome === null || isOnTrial ? "verify" : "end",
      failure: reason === null ? null : { result: "rolled back", step: "verify", reason },
    };
  }

  /** Rejects with `refused` if another machine has the new site address. */
  async install(_path: string, { id, sha256 }: Pick<InstallRequest, "id" | "sha256">): Promise<void> {
    const { live, restart } = this.#options;
    const address = live.pending?.settings.siteAddress?.address;
    if (address !== undefined) await this.#assertFree(address);
    // The documents may have changed since this box took the lock.
    if (live.pending?.sha256 !== sha256)
      throw new TrivetError("failed", "the fleet's settings have changed again");
    await live.beginTrial({
      id,
      remote: live.pending.remote,
      excused: [...findFaults(this.#options).keys()],
    });
    restart("the fleet's settings need a restart");
  }

  /** A trial cannot find this fault. The site would work with the address of its DNS server, say, until its uplink has to reconnect. */
  async #assertFree(address: string): Promise<void> {
    const { live, bus, clock, scope } = this.#options;
    const isOwn =
      live.settings.siteAddress?.address === address ||
      [...bus.peers().values()].some(
        ({ presence }) => fieldsOf(presence?.extra?.["failover"])["address"] === address,
      );
    const owner = isOwn ? null : await findAddressOwner(address, clock, scope.signal);
    if (owner !== null)
      throw new TrivetError("refused", `another machine (${owner}) has the address ${address}`);
  }
}

/** Ends the trial: the settings pass if everything that worked before works again. It needs no store, which the box may be unable to reach. */
export function verifyTrial(options: RestartsOptions): void {
  const { live, restart, clock, logger } = options;
  const scope = options.scope.child();
  const endMs = clock.nowMs() + DEADLINE_MS;
  let steadySinceMs = clock.nowMs();
  scope.every(SAMPLE_MS, async () => {
    const [, failure = null] =
      [...findFaults(options)].find(([part]) => !live.trial?.excused.includes(part)) ?? [];
    if (failure !== null) steadySinceMs = clock.nowMs();
    if (clock.nowMs() < (failure === null ? steadySinceMs + STEADY_MS : endMs)) return;
    try {
      await live.endTrial(failure);
    } catch (reason) {
      return logger.log("debug", "Cannot record the trial of the fleet's settings yet.", { reason });
    }
    if (failure !== null) restart("the fleet's settings must be reverted");
    void scope.close();
  });
}

/** Returns what is wrong with each part that does not work on this box, or that the box does not have. */
function findFaults(options: RestartsOptions): ReadonlyMap<string, string> {
  const { nodeId, live, status, services } = options;
  const { fleet, kubernetes }: { fleet?: FleetStatus | null; kubernetes?: KubernetesReport | null } =
    services.status();
  const { failover }: { failover?: FailoverStatus } = services.presence();
  const address = live.settings.siteAddress?.address;
  const faults = new Map<string, string>();
  if (status().raft.leader === null) faults.set("cluster", "the box has no access to the cluster");
  if (!fleet?.isLinked) faults.set("uplink", "the site's uplink is down");
  if (!kubernetes?.boxes.some((box) => box.nodeId === nodeId && box.isReady))
    faults.set("kubernetes", "the Kubernetes node is not ready");
  // The part is named after the address, so that a fault of the previous address does not excuse the new one.
  if (address !== undefined && (!failover?.address || failover.addressState === "failed"))
    faults.set(address, failover?.problems.at(-1)?.text ?? `the box cannot hold the site address ${address}`);
  return faults;
}
