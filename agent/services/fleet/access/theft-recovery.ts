import { readFile } from "node:fs/promises";
import type { Bus } from "../../../core/bus/bus.ts";
import type { ClusterNodes } from "../../../core/membership/controller/cluster-nodes.ts";
import type { Membership } from "../../../core/membership/lifecycle/membership.ts";
import type { AccessTokens } from "../../../core/security/access-tokens.ts";
import { retireAppTokens } from "../../../core/security/stolen-tokens.ts";
import type { Context } from "../../../platform/async/context.ts";
import { isSignedBy, publicKeyOf, signAs } from "../../../platform/crypto/identity-key.ts";
import { isTrivetError, messageOf } from "../../../platform/trivet-error.ts";
import { type Enrolment, parseEnrolment } from "../../../protocol/documents/enrolment.ts";
import {
  findThefts,
  isStaying,
  openRekeyCommand,
  type Theft,
} from "../../../protocol/documents/rekey-command.ts";
import { shortId } from "../../../protocol/reports/report-format.ts";

const SHARE_CREDENTIALS = "fleet/lend";
const PROVE = "fleet/prove";
const RETRY_MS = 2_000;
const IDLE_MS = 10_000;
const TIMEOUT_MS = 5_000;

export interface TheftRecoveryOptions extends Pick<Context, "scope" | "logger"> {
  readonly nodeId: string;
  readonly bus: Pick<Bus, "peers" | "request" | "handle">;
  readonly membership: Pick<Membership, "status" | "remove" | "keys">;
  readonly clusterNodes: Pick<ClusterNodes, "list">;
  readonly access: Pick<AccessTokens, "list" | "revoke" | "amend">;
  /** The path of a file from `trivet site create`, or null. It enrols a new site, or replaces the credentials if it has a rekey command. */
  readonly siteFile: string | null;
}

interface RecoveringSite {
  /** Returns the credentials in the cluster's store, or null while they are not loaded. */
  stored(): Enrolment | null;
  /** Replaces the stored credentials with this site file. */
  join(text: string): Promise<unknown>;
}

/**
 * Carries out the `RekeyCommand` in this box's site file. After a theft, it removes all nodes but those that stay, revokes the newer tokens, and
 * rotates the cluster key. A thief may join again meanwhile, so it repeats that until it finds nothing to do. Only then does it store the
 * new credentials, which every node replicates. Each step may be repeated after a restart.
 *
 * A site that has lost its quorum to the theft can do none of that, and the broker no longer lets it in. So this box shares the new
 * credentials with those that stay. They keep them in memory, and connect with them. The operator can then run `trivet recover`.
 */
export class TheftRecovery {
  readonly #options: TheftRecoveryOptions;
  readonly #site: RecoveringSite;
  #provisional: Enrolment | null = null;
  /** The credentials that this box will store once it has locked out a thief. */
  #next: Enrolment | null = null;
  #hasRotated = false;
  #fault = "";

  constructor(options: TheftRecoveryOptions, site: RecoveringSite) {
    const { scope, bus, siteFile } = options;
    this.#options = options;
    this.#site = site;
    scope.defer(
      bus.handle(SHARE_CREDENTIALS, (_from, body) => {
        const stored = site.stored();
        const next = parseEnrolment(Buffer.from(body).toString());
        if (stored !== null && findThefts(stored, next) !== null && next.order !== this.#provisional?.order)
          this.#provisional = next;
        return new Uint8Array();
      }),
    );
    if (siteFile !== null) scope.spawn(this.#start(siteFile));
  }

  /** The credentials to connect with in place of the stored ones, or null. */
  get provisionalEnrolment(): Enrolment | null {
    return this.#provisional;
  }

  /** True from before the stolen boxes are removed until the site has its new credentials. */
  get isRunning(): boolean {
    const stored = this.#site.stored();
    const next = this.#next;
    return stored !== null && next !== null && !stored.identity.equals(next.identity);
  }

  /** Call this when the stored credentials have changed. */
  forgetProvisional(): void {
    this.#provisional = null;
  }

  async #start(path: string): Promise<void> {
    // `SiteEnrolment` reports a site file that it needs and cannot read.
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
    const proof = signAs(parseEnrolment(text).identity, PROVE, [Buffer.from(this.#options.nodeId)]);
    scope.defer(this.#options.bus.handle(PROVE, () => proof));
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
    const { membership, access, scope, logger } = this.#options;
    const stored = this.#site.stored();
    const next = parseEnrolment(text);
    if (stored?.identity.equals(next.identity)) return IDLE_MS;
    if (membership.status().raft.leader === null)
      return this.#shareCredentials(text, next).then(() => RETRY_MS);
    if (stored === null) return RETRY_MS;
    const thefts = findThefts(stored, next);
    this.#next = thefts?.length ? next : null;
    if (thefts === null) {
      const message =
        "Skipping the order in the site file, because the site has other credentials than those that it replaces.";
      if (this.#fault !== message) logger.log("warn", message);
      this.#fault = message;
      return IDLE_MS;
    }
    // A rotation would lock this box out, too, until the cluster has recorded it.
    if (thefts.length > 0 && !(membership.keys.isRecorded && (await this.#lockOut(thefts, next))))
      return RETRY_MS;
    // This comes last, because the thief could read a new token as long as the old cluster key was valid.
    if (thefts.length > 0) await retireAppTokens(access, scope.clock.wallMs());
    await this.#site.join(text);
    logger.log("audit", "Audit: site credentials replaced.", { who: "order" });
    return IDLE_MS;
  }

  /** Takes away what the thief has. Resolves with true once the cluster has a key that the thief cannot know. */
  async #lockOut(thefts: readonly Theft[], next: Enrolment): Promise<boolean> {
    const { membership, clusterNodes, logger } = this.#options;
    const holders = await membership.keys.holders();
    const nodes = await clusterNodes.list();
    const untrusted = new Set<string>();
    for (const nodeId of new Set([...(holders ?? []), ...nodes.map((node) => node.nodeId)]))
      if (!isStaying(nodeId, thefts) && !(await this.#hasRekeyCommand(nodeId, next))) untrusted.add(nodeId);
    const removed = nodes.filter(({ nodeId }) => untrusted.has(nodeId));
    if (holders === null && removed.length === 0) return false;
    // An admin's token can fetch the cluster key.
    const isKeyKnown = (await this.#revokeTokens(thefts)) || untrusted.size > 0 || !this.#hasRotated;
    for (const { nodeId, name } of removed) {
      await membership.remove(nodeId, { isStolen: true });
      logger.log("audit", "Audit: node removed.", { who: "order", id: shortId(nodeId), name });
    }
    // A removal has already asked for a rotation.
    if (isKeyKnown && removed.length === 0) await membership.keys.rotate();
    this.#hasRotated = true;
    return !isKeyKnown;
  }

  /** True if the node has a card with the new credentials. A site that has lost two boxes gets two such cards. */
  async #hasRekeyCommand(nodeId: string, { identity }: Enrolment): Promise<boolean> {
    const { bus, nodeId: ownId } = this.#options;
    if (nodeId === ownId) return true;
    if (bus.peers().get(nodeId)?.up !== true) return false;
    const proof = await bus.request(nodeId, PROVE, Buffer.of(), { timeoutMs: TIMEOUT_MS }).catch(() => null);
    return proof !== null && isSignedBy(publicKeyOf(identity), proof, PROVE, [Buffer.from(nodeId)]);
  }

  /**
   * Revokes the tokens that were made or changed since a theft, and all of admins, since the card may have one. Resolves with true if there
   * was an admin's.
   */
  async #revokeTokens(thefts: readonly Theft[]): Promise<boolean> {
    const { access, logger } = this.#options;
    const newest = Math.min(...thefts.map(({ tokenRevision }) => tokenRevision ?? Number.POSITIVE_INFINITY));
    const newer = (await access.list()).filter(({ revision, role }) => revision > newest || role === "admin");
    for (const { name } of newer) {
      await access.revoke(name);
      logger.log("audit", "Audit: token revoked.", { who: "order", name });
    }
    return newer.some(({ role }) => role === "admin");
  }

  async #shareCredentials(text: string, { order: command = "", grantKey }: Enrolment): Promise<void> {
    const { bus } = this.#options;
    // Without a quorum, this box cannot tell which rekey commands the site has carried out. The newest theft has the newest list.
    const thefts = grantKey
      ? openRekeyCommand(command, grantKey)
          .replaced.flatMap(({ theft }) => theft ?? [])
          .slice(-1)
      : [];
    const others = [...bus.peers().values()].filter(
      ({ nodeId, up, presence }) => up && presence?.extra?.["fleet"] && isStaying(nodeId, thefts),
    );
    await Promise.all(
      others.map(({ nodeId }) =>
        bus.request(nodeId, SHARE_CREDENTIALS, Buffer.from(text), { timeoutMs: TIMEOUT_MS }),
      ),
    );
  }
}
