import { once } from "node:events";
import type { IncomingMessage } from "node:http";
import { createServer, type Server } from "node:https";
import * as v from "valibot";
import type { Context } from "../../../platform/async/context.ts";
import { readAtMost } from "../../../platform/async/read-at-most.ts";
import { pause } from "../../../platform/clock.ts";
import { KubernetesAuthority } from "../../../protocol/kubernetes/authority.ts";
import { PORTS } from "../box-layout.ts";
import type { BoxSpec, RevokedPerson } from "../box-spec.ts";
import { isStale } from "../kubeconfig-stamp.ts";

const HOST = "127.0.0.1";
const CONNECTIONS_MAX = 1_000;
/** A review repeats the request's selectors, and the API server accepts 1 MiB of those. */
const REVIEW_BYTES_MAX = 4 * 1024 * 1024;
const POLL_MS = 250;
/** The API server gives up after 10 s. */
const POLLS_MAX = 32;
const REVIEW = v.object({ spec: v.object({ user: v.string(), groups: v.array(v.string()) }) });

interface KubeconfigCheckOptions extends Pick<Context, "scope" | "logger"> {
  /** Returns null until this box knows who has been revoked. */
  readonly revokedPeople: () => readonly RevokedPerson[] | null;
}

/**
 * The authorization webhook that this box's API server asks about a kubeconfig that may have ended. It denies those that a revocation has
 * ended (see `kubeconfig-stamp.ts`), and leaves all others to RBAC. Both ends have a certificate from Kubernetes' CA, so another program on
 * the box can neither answer in the agent's place, nor ask who has been revoked.
 */
export class KubeconfigCheck {
  readonly #options: KubeconfigCheckOptions;
  readonly #server: Server;

  constructor(options: KubeconfigCheckOptions) {
    const { scope, logger } = options;
    this.#options = options;
    this.#server = createServer({ requestCert: true }, (request, response) => {
      this.#review(request).then(
        (review) => response.setHeader("content-type", "application/json").end(JSON.stringify(review)),
        (reason: unknown) => {
          logger.log("debug", "Cannot check a kubeconfig.", { reason });
          response.writeHead(400).end();
        },
      );
    });
    this.#server.maxConnections = CONNECTIONS_MAX;
    scope.defer(() => this.#server.close().closeAllConnections());
  }

  /** Starts to listen, or switches to a new CA. Rejects if the port is in use. */
  async serve({ secret, certificates }: Pick<BoxSpec, "secret" | "certificates">): Promise<void> {
    const own = new KubernetesAuthority(secret).issue({ user: "kubeconfig-check", names: [HOST] });
    this.#server.setSecureContext({ ...own, ca: certificates.root });
    if (!this.#server.listening) await once(this.#server.listen(PORTS.kubeconfigCheck, HOST), "listening");
  }

  async #review(request: IncomingMessage): Promise<object> {
    const body = await readAtMost(request, REVIEW_BYTES_MAX);
    const { user, groups } = v.parse(REVIEW, JSON.parse(String(body))).spec;
    // A request waits for an agent that is starting, as it does for the datastore.
    const { scope, revokedPeople } = this.#options;
    for (let poll = 0; poll < POLLS_MAX && revokedPeople() === null; poll++)
      await pause(scope.clock, POLL_MS, scope.signal);
    const reason = this.#findRefusal(user, groups);
    const status = reason === null ? { allowed: false } : { allowed: false, denied: true, reason };
    return { apiVersion: "authorization.k8s.io/v1", kind: "SubjectAccessReview", status };
  }

  #findRefusal(user: string, groups: readonly string[]): string | null {
    const revoked = this.#options.revokedPeople();
    if (revoked === null) return "This box does not know yet who has been revoked. Try again.";
    if (!isStale(user, groups, revoked)) return null;
    return "This kubeconfig ended when its user or an admin was revoked. Create a new one with trivet kubeconfig.";
  }
}
