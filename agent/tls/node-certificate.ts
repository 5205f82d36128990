import type { KeyObject, X509Certificate } from "node:crypto";
import type { SecureContextOptions } from "node:tls";
import type { Scope, Timeout } from "../platform/async/scope.ts";
import { invariant } from "../platform/invariant.ts";
import { Authority } from "./authority.ts";

/** The clocks of those who look at the dates may be behind by so much. */
const BACKDATED_MS = 24 * 3_600_000;
/** The wall clock may jump, as it does when a board without a battery learns the time, so the expiry is checked this often. */
const CHECK_MS = 60_000;

/** The cluster keys that are good now, and the number of the one in use: see `KeyRing` of the bus. */
interface AuthorityRing {
  readonly keys: readonly { readonly number: number; readonly secret: Uint8Array }[];
  readonly inUse: number;
}

export interface NodeCertificateOptions {
  /** Of the node's identity. */
  readonly privateKey: KeyObject;
  readonly cluster: string;
  /** The key in use signs, all are trusted: while one is replaced, nodes have the old one and the new one. */
  readonly ring: AuthorityRing;
  readonly lifeMs: number;
  readonly scope: Scope;
}

/**
 * The certificate of this node, which it signs itself: renewed after two thirds of its life, and when the wall clock says that it was made
 * in the future. It is kept in memory only.
 */
export class NodeCertificate {
  readonly #options: NodeCertificateOptions;
  readonly #nextCheck: Timeout;
  readonly #listeners = new Set<() => void>();
  #authorities: readonly { readonly number: number; readonly authority: Authority }[] = [];
  #clientAuthorities: readonly Authority[] = [];
  /** Number of the key that signs. */
  #inUse = 0;
  #credentials: SecureContextOptions = {};
  #issuedMs = 0;

  constructor(options: NodeCertificateOptions) {
    this.#options = options;
    this.#nextCheck = options.scope.timeout();
    this.useRing(options.ring);
  }

  /** The present certificate with its key, and the authorities of the cluster. */
  get credentials(): SecureContextOptions {
    return this.#credentials;
  }

  /** They sign the certificates of the etcd API's clients. A renewal follows each change of them. */
  get clientAuthorities(): readonly Authority[] {
    return this.#clientAuthorities;
  }

  /** Calls `listener` after each renewal. Returns what ends that. */
  onRenewed(listener: () => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /**
   * The node that this is the certificate of; null if it is not of this cluster. If a newer key has signed it than this node's, the others
   * have made the step that this one was about to make, and may not trust the older key any more: it makes that step, too.
   */
  nodeOf(certificate: X509Certificate): string | null {
    for (const { number, authority } of this.#authorities) {
      const nodeId = authority.nodeOf(certificate);
      if (nodeId === null) continue;
      if (number > this.#inUse) {
        this.#inUse = number;
        this.#renew();
      }
      return nodeId;
    }
    return null;
  }

  /** In the place of the one before. What is connected stays so. */
  useRing({ keys, inUse }: AuthorityRing): void {
    const { cluster } = this.#options;
    this.#authorities = keys.map(({ number, secret }) => ({
      number,
      authority: new Authority(secret, cluster),
    }));
    this.#clientAuthorities = keys.map(({ secret }) => new Authority(secret, cluster, "client authority"));
    this.#inUse = inUse;
    this.#renew();
  }

  /** See `Authority.issueFor`. It is valid as long as this one. */
  certify(publicKey: KeyObject, names: readonly string[]): string {
    return this.#signer.issueFor(publicKey, names, this.#valid);
  }

  get #signer(): Authority {
    const signer = this.#authorities.find(({ number }) => number === this.#inUse)?.authority;
    invariant(signer !== undefined, "there is no cluster key to sign a certificate with");
    return signer;
  }

  get #valid(): { readonly fromMs: number; readonly untilMs: number } {
    return { fromMs: this.#issuedMs - BACKDATED_MS, untilMs: this.#issuedMs + this.#options.lifeMs };
  }

  #renew(): void {
    const { privateKey, scope } = this.#options;
    this.#issuedMs = scope.clock.wallMs();
    this.#credentials = {
      key: privateKey.export({ type: "pkcs8", format: "pem" }),
      cert: this.#signer.issue(privateKey, this.#valid),
      ca: this.#authorities.map(({ authority }) => authority.certificate),
    };
    for (const listener of this.#listeners) listener();
    this.#renewIfDue();
  }

  #renewIfDue(): void {
    const { lifeMs, scope } = this.#options;
    const ageMs = scope.clock.wallMs() - this.#issuedMs;
    const leftMs = (2 / 3) * lifeMs - ageMs;
    if (ageMs < 0 || leftMs <= 0) this.#renew();
    else this.#nextCheck.set(Math.min(leftMs, CHECK_MS), () => this.#renewIfDue());
  }
}
