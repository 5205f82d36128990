import type { AccessTokens } from "../../../core/security/access-tokens.ts";
import { deleteExpiredAppTokens } from "../../../core/security/stolen-tokens.ts";
import type { Context } from "../../../platform/async/context.ts";
import type { Task } from "../../../platform/async/scope.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import type { Enrolment } from "../../../protocol/documents/enrolment.ts";
import { openRevocations, peopleAt } from "../../../protocol/tunnel/grant.ts";
import { IDLE_MS } from "../link/site-link.ts";
import type { Revocations } from "./revocations.ts";
import type { TheftRecoveryOptions } from "./theft-recovery.ts";

export interface RevokedAccessOptions
  extends Pick<Context, "scope" | "logger">,
    Pick<TheftRecoveryOptions, "membership"> {
  readonly access: Pick<AccessTokens, "list" | "revoke" | "amend" | "expired" | "revokeGrants">;
  /** Called when the revoked people may have changed. */
  readonly onRevoked?: () => void;
}

interface RevokingSite {
  readonly revocations: Revocations;
  readonly enrolment: () => Enrolment | null;
  readonly isLeader: () => boolean;
}

/** Takes head office's lists of revoked grants, and ends the access that their holders have to this site. */
export class RevokedAccess {
  readonly #options: RevokedAccessOptions;
  readonly #site: RevokingSite;
  readonly #deletingTokens: Task;

  constructor(options: RevokedAccessOptions, site: RevokingSite) {
    this.#options = options;
    this.#site = site;
    this.#deletingTokens = options.scope.every(IDLE_MS, () => this.#deleteTokens());
  }

  /** Takes a list of revoked grants from the broker, which is untrusted. */
  onList(list: Buffer): void {
    const { fleet, site = "", operators = [] } = this.#site.enrolment() ?? {};
    try {
      const { content, keyId } = openRevocations(list, operators);
      if (content.fleet === fleet)
        this.#site.revocations.add(keyId, { ...content, people: peopleAt(site, content) });
    } catch (reason) {
      // A list that is signed with a new fleet key arrives again when the site has learned of that key, because it then reconnects.
      this.#options.logger.log("debug", "Ignored a list of revoked grants.", { reason });
    }
  }

  /** Ends the tokens and kubeconfigs of revoked people. That needs no quorum, and the tokens' records are deleted later. */
  end(): void {
    this.#options.onRevoked?.();
    this.#options.access.revokeGrants(this.#site.revocations.all);
    this.#deletingTokens.wake();
  }

  async #deleteTokens(): Promise<void> {
    const { access, membership, logger } = this.#options;
    const revoked = this.#site.revocations.all;
    try {
      await deleteExpiredAppTokens(access);
      if (!this.#site.isLeader() || revoked.size === 0) return;
      const { tokens: joinTokens } = membership.keys;
      const all = [
        ...(await access.list()).map(({ name, maker }) => ({ name, maker, store: access })),
        ...(await joinTokens.list()).map(({ id, maker }) => ({ name: id, maker, store: joinTokens })),
      ];
      for (const { name, maker, store } of all.filter(({ maker }) => revoked.has(maker?.grant ?? ""))) {
        await store.revoke(name);
        logger.log("audit", "Audit: token revoked.", { who: "revocation", name, maker: maker?.who });
      }
    } catch (reason) {
      logger.log(isTrivetError(reason) ? "debug" : "error", "Cannot delete revoked tokens yet.", { reason });
    }
  }
}
