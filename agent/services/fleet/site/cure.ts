import { readFile } from "node:fs/promises";
import type { Bus } from "../../../core/bus/bus.ts";
import type { ClusterNodes } from "../../../core/membership/controller/cluster-nodes.ts";
import type { Membership } from "../../../core/membership/lifecycle/membership.ts";
import type { Context } from "../../../platform/async/context.ts";
import { isTrivetError, messageOf } from "../../../platform/trivet-error.ts";
import { findStolenBoxes, openOrder } from "../order.ts";
import { type Enrolment, parseEnrolment } from "./enrolment.ts";

const LEND = "fleet/lend";
const [RETRY_MS, IDLE_MS, TIMEOUT_MS] = [2_000, 10_000, 5_000];

export interface CureOptions extends Pick<Context, "scope" | "logger"> {
  readonly nodeId: string;
  readonly bus: Pick<Bus, "peers" | "request" | "handle">;
  readonly membership: Pick<Membership, "status" | "remove" | "keys">;
  readonly clusterNodes: Pick<ClusterNodes, "list">;
  /** The path of a file from `trivet site create`, or null. It enrols a new site, or replaces the credentials if it has an order. */
  readonly siteFile: string | null;
}

interface CuredSite {
  /** Returns the credentials in the cluster's store, or null while they are not loaded. */
  stored(): Enrolment | null;
  /** Replaces the stored credentials with this site file. */
  join(text: string): Promise<unknown>;
}

/**
 * Carries out the `Order` in this box's site file. It removes the stolen boxes and rotates the cluster key, and only then stores the new
 * credentials, so that a stolen box cannot replicate them. Each step may be repeated after a restart.
 *
 * A site that has lost its quorum to the theft can do none of that, and the broker no longer lets it in. So this box lends the new
 * credentials to the others. They keep them in memory, and connect with them. The operator can then run `trivet recover`.
 */
export class Cure {
  readonly #options: CureOptions;
  readonly #site: CuredSite;
  #lent: Enrolment | null = null;
  #hasRotated = false;
  #fault = "";

  constructor(options: CureOptions, site: CuredSite) {
    const { scope, bus, siteFile } = options;
    this.#options = options;
    this.#site = site;
    scope.defer(
      bus.handle(LEND, (_from, body) => {
        const [stored, next] = [site.stored(), parseEnrolment(Buffer.from(body).toString())];
        if (stored !== null && findStolenBoxes(stored, next) !== null && next.order !== this.#lent?.order)
          this.#lent = next;
        return new Uint8Array();
      }),
    );
    if (siteFile !== null) scope.spawn(this.#start(siteFile));
  }

  /** The credentials to connect with in place of the stored ones, or null. */
  get lent(): Enrolment | null {
    return this.#lent;
  }

  /** Call this when the stored credentials have changed. */
  forgetLent(): void {
    this.#lent = null;
  }

  async #start(path: string): Promise<void> {
    // `FleetSite` reports a site file that it needs and cannot read.
    const text = await readFile(path, "utf8").catch(() => null);
    const { scope, logger } = this.#options;
    try {
      if (text === null || parseEnrolment(text).order === undefined) return;
    } catch (reason) {
      return logger.log("warn", "The site file is damaged. If it had an order, prepare the card again.", {
        path,
        reason,
      });
    }
    const onFailed = (reason: unknown): number => {
      const isNew = this.#fault !== messageOf(reason) && !isTrivetError(reason, "busy");
      if (isNew) logger.log("warn", "Cannot carry out the order in the site file yet.", { reason });
      this.#fault = messageOf(reason);
      return RETRY_MS;
    };
    scope.every(IDLE_MS, () => this.#step(text).catch(onFailed), RETRY_MS);
  }

  /** Resolves with the delay until the next step. */
  async #step(text: string): Promise<number> {
    const { membership, logger } = this.#options;
    const [stored, next] = [this.#site.stored(), parseEnrolment(text)];
    if (stored?.identity.equals(next.identity)) return IDLE_MS;
    if (membership.status().raft.leader === null) return this.#lend(text, next).then(() => RETRY_MS);
    if (stored === null) return RETRY_MS;
    const stolen = findStolenBoxes(stored, next);
    if (stolen === null) return IDLE_MS;
    if (stolen.length > 0) {
      // A rotation would lock this box out, too, until the cluster has recorded it.
      if (!membership.keys.isRecorded) return RETRY_MS;
      if (!this.#hasRotated) await this.#lockOut(stolen);
      this.#hasRotated = true;
      // This rejects with `busy` until the rotation has finished.
      await membership.keys.current();
    }
    await this.#site.join(text);
    logger.log("audit", "Audit: site credentials replaced.", { who: "order" });
    return IDLE_MS;
  }

  /** Removes the boxes with these names, and starts a rotation of the cluster key. A reachable box stays, since a spare may reuse a name. */
  async #lockOut(names: readonly string[]): Promise<void> {
    const { nodeId: ownId, bus, membership, clusterNodes, logger } = this.#options;
    const stolen = (await clusterNodes.list()).filter(
      ({ nodeId, name }) => names.includes(name) && nodeId !== ownId && bus.peers().get(nodeId)?.up !== true,
    );
    for (const name of names.filter((name) => !stolen.some((node) => node.name === name)))
      logger.log("audit", "Audit: no missing box has the name in the order.", { who: "order", name });
    for (const { nodeId, name } of stolen) {
      await membership.remove(nodeId, { isStolen: true });
      logger.log("audit", "Audit: stolen box removed.", { who: "order", name });
    }
    if (stolen.length === 0) await membership.keys.rotate();
  }

  async #lend(text: string, { order = "", grantKey }: Enrolment): Promise<void> {
    const { bus } = this.#options;
    const stolen = grantKey ? (openOrder(order, grantKey).replaced.at(-1)?.stolen ?? []) : [];
    const others = [...bus.peers().values()].filter(
      ({ up, presence }) => up && presence?.extra?.["fleet"] && !stolen.includes(presence.name),
    );
    await Promise.all(
      others.map(({ nodeId }) => bus.request(nodeId, LEND, Buffer.from(text), { timeoutMs: TIMEOUT_MS })),
    );
  }
}
