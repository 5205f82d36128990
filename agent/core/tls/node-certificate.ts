import type { KeyObject, X509Certificate } from "node:crypto";
import type { ServerOpts } from "node:net";
import { createServer, type SecureContextOptions, type Server, type TLSSocket } from "node:tls";
import type { Scope, Timeout } from "../../platform/async/scope.ts";
import { invariant } from "../../platform/invariant.ts";
import type { Logger } from "../../platform/logger.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import { Authority, derivePrivateKey } from "./authority.ts";
import { deriveRsaKey } from "./derive-rsa-key.ts";
import type { Validity } from "./sign-certificate.ts";

/** Certificates are backdated by this much, in case a verifier's clock is behind. */
const BACKDATED_MS = 24 * 3_600_000;
/** The expiry is checked this often, because the wall clock may jump, for example when a board without a battery learns the time. */
const CHECK_MS = 60_000;

/** The valid cluster keys and the number of the active key. See `KeyRing` in the bus. */
interface AuthorityRing {
  readonly keys: readonly { readonly number: number; readonly secret: Uint8Array }[];
  readonly inUse: number;
}

/** One cluster key, and what is derived from it. */
interface KeyAuthority {
  readonly number: number;
  readonly secret: Uint8Array;
  readonly authority: Authority;
  /** Set on first use, because the RSA key is slow to derive. */
  deviceKeys?: Promise<readonly KeyObject[]>;
}

export interface NodeCertificateOptions {
  /** The node's identity key. */
  readonly privateKey: KeyObject;
  readonly cluster: string;
  /** The cluster keys. Only the active one signs, but all are trusted, because nodes use both the old and the new key during a rotation. */
  readonly ring: AuthorityRing;
  readonly lifeMs: number;
  readonly scope: Scope;
}

/**
 * This node's certificate, which the node issues itself and keeps only in memory. It is renewed after two thirds of its lifetime,
 * or when the wall clock jumps back to before it was issued.
 */
export class NodeCertificate {
  readonly #options: NodeCertificateOptions;
  readonly #nextCheck: Timeout;
  readonly #listeners = new Set<() => void>();
  #authorities: readonly KeyAuthority[] = [];
  #clientAuthorities: readonly Authority[] = [];
  /** The number of the key that signs. */
  #inUse = 0;
  #credentials: SecureContextOptions = {};
  #issuedMs = 0;

  constructor(options: NodeCertificateOptions) {
    this.#options = options;
    this.#nextCheck = options.scope.timeout();
    this.useRing(options.ring);
  }

  /** The current certificate, its key, and the cluster's CA certificates. */
  get credentials(): SecureContextOptions {
    return this.#credentials;
  }

  /** The CAs for clients of the etcd API. Every change to them also renews the node's certificate, so `onRenewed` reports it. */
  get clientAuthorities(): readonly Authority[] {
    return this.#clientAuthorities;
  }

  /** Calls `listener` after each renewal. Returns a function that unsubscribes. */
  onRenewed(listener: () => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /**
   * Returns the id of the node that a certificate belongs to, or null if it is not from this cluster. If the certificate comes from a newer
   * cluster key, this node switches to that key too, because the other nodes may already have stopped trusting the older key.
   */
  authenticate(certificate: X509Certificate): string | null {
    for (const { number, authority } of this.#authorities) {
      const nodeId = authority.authenticate(certificate);
      if (nodeId === null) continue;
      if (number > this.#inUse) {
        this.#inUse = number;
        this.#renew();
      }
      return nodeId;
    }
    return null;
  }

  /** Replaces the key ring and renews the certificate. Existing connections stay open. */
  useRing({ keys, inUse }: AuthorityRing): void {
    const { cluster } = this.#options;
    this.#authorities = keys.map(({ number, secret }) => ({
      number,
      secret,
      authority: new Authority(secret, cluster),
    }));
    this.#clientAuthorities = keys.map(({ secret }) => new Authority(secret, cluster, "client authority"));
    this.#inUse = inUse;
    this.#renew();
  }

  /** Issues a server certificate with the same validity as the node's. See `Authority.issueFor`. */
  certify(publicKey: KeyObject, names: readonly string[]): string {
    return this.#signer.authority.issueFor(publicKey, names, this.#valid);
  }

  /**
   * Resolves with the private keys of the devices' listener: one for ECDSA and one for RSA. They are derived from the active cluster key, so
   * that a device can pin them. All boxes have the same ones, even without a quorum, and a stolen box does not have the next ones.
   */
  deviceKeys(): Promise<readonly KeyObject[]> {
    const signer = this.#signer;
    const { cluster } = this.#options;
    signer.deviceKeys ??= Promise.all([
      derivePrivateKey(signer.secret, ["devices ecdsa", cluster]),
      deriveRsaKey(signer.secret, ["devices rsa", cluster]),
    ]);
    return signer.deviceKeys;
  }

  get #signer(): KeyAuthority {
    const signer = this.#authorities.find(({ number }) => number === this.#inUse);
    invariant(signer !== undefined, "there is no cluster key to sign a certificate with");
    return signer;
  }

  get #valid(): Validity {
    return { fromMs: this.#issuedMs - BACKDATED_MS, untilMs: this.#issuedMs + this.#options.lifeMs };
  }

  #renew(): void {
    const { privateKey, scope } = this.#options;
    this.#issuedMs = scope.clock.wallMs();
    this.#credentials = {
      key: privateKey.export({ type: "pkcs8", format: "pem" }),
      cert: this.#signer.authority.issue(privateKey, this.#valid),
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

/**
 * Both ends are agents, so the TLS options can be strict. ChaCha20 comes first because many small ARM boxes have no AES instructions. The
 * curves are restricted because an attacker could otherwise pick one that costs the server four times as much CPU time.
 */
const PROTOCOL: SecureContextOptions = {
  minVersion: "TLSv1.3",
  ecdhCurve: "X25519:prime256v1",
  ciphers: "TLS_CHACHA20_POLY1305_SHA256:TLS_AES_128_GCM_SHA256",
  honorCipherOrder: true,
};

/** A verified certificate of a node in this cluster. */
export interface MemberCertificate {
  readonly nodeId: string;
  readonly certificate: X509Certificate;
}

/**
 * Creates a TLS server that authenticates the cluster's nodes by certificate. `accept` receives each connection with the verified
 * certificate, or with null if the client has none from this cluster. After a renewal, new connections get the new certificate.
 */
export function createMemberServer(
  certificate: NodeCertificate,
  options: ServerOpts & { readonly handshakeTimeout: number; readonly logger: Logger },
  accept: (socket: TLSSocket, peer: MemberCertificate | null) => void,
): Server {
  const { logger, ...sockets } = options;
  const server = createServer({
    ...sockets,
    ...PROTOCOL,
    ...certificate.credentials,
    requestCert: true,
    // OpenSSL's date check would fail on a board without a clock. Instead, `authenticate` verifies the certificate and ignores dates.
    rejectUnauthorized: false,
  });
  server.on("secureConnection", (socket) => {
    const peer = socket.getPeerX509Certificate();
    const nodeId = peer === undefined ? null : certificate.authenticate(peer);
    accept(socket, peer === undefined || nodeId === null ? null : { nodeId, certificate: peer });
  });
  // Destroy the socket, because Node does not close a connection whose handshake has timed out.
  server.on("tlsClientError", (error, socket) => {
    socket.destroy();
    logger.log("debug", "TLS handshake with an MQTT client failed.", {
      reason: messageOf(error),
    });
  });
  const stop = certificate.onRenewed(() =>
    server.setSecureContext({ ...PROTOCOL, ...certificate.credentials }),
  );
  server.on("close", stop);
  return server;
}
