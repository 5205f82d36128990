import { createPublicKey, generateKeyPairSync, type KeyObject } from "node:crypto";
import { ALWAYS, derivePrivateKey } from "../../core/tls/authority.ts";
import {
  type CertificateName,
  type CertificatePair,
  keyIdOf,
  signCertificate,
  toPem,
} from "../../core/tls/sign-certificate.ts";
import { derive } from "../../platform/crypto/identity-key.ts";

/**
 * Kubernetes' certificate authority and its key for service accounts. Both are derived from the cluster key, like Trivet's own authority.
 * So every box has them, nothing secret is stored, and a rotation replaces them together with the cluster key.
 *
 * A box's certificates never expire. They are reissued at each boot, by a box that holds the authority's key anyway. An expiry date would
 * therefore protect nothing, but it would stop a site whose clock is wrong.
 */
export class KubernetesAuthority {
  /** Identifies the authority. It is not secret. */
  readonly id: string;
  readonly #signer: { name: CertificateName; privateKey: KeyObject; publicKey: KeyObject };

  /** `secret` comes from `deriveSecret`. Kubernetes' front proxy gets a separate CA, because that CA's clients may impersonate any user. */
  constructor(secret: string, purpose: "authority" | "front proxy authority" = "authority") {
    const privateKey = deriveKey(secret, purpose);
    const publicKey = createPublicKey(privateKey);
    this.id = keyIdOf(publicKey).toString("hex", 0, 8);
    const name = { organization: "trivet", commonName: `Kubernetes ${purpose} ${this.id}` };
    this.#signer = { name, privateKey, publicKey };
  }

  /** The private key in PEM. */
  get privateKey(): string {
    return privateKeyPem(this.#signer.privateKey);
  }

  /** Issues a CA certificate for `authority`, in PEM. If `authority` is `this`, the result is the self-signed root certificate. */
  certify(authority: KubernetesAuthority): string {
    const { name: subject, publicKey } = authority.#signer;
    return toPem(signCertificate({ subject, publicKey, use: "chain", ...ALWAYS }, this.#signer));
  }

  /** Generates a key and issues its certificate. */
  issue({ user, group = "trivet", names, untilMs = ALWAYS.untilMs }: Subject): CertificatePair {
    const { privateKey, publicKey } = generateKeyPairSync("ec", { namedCurve: "prime256v1" });
    const subject = { organization: group, commonName: user };
    const use = names === undefined ? ({ use: "client" } as const) : ({ use: "node", names } as const);
    const certificate = signCertificate({ subject, publicKey, ...use, fromMs: 0, untilMs }, this.#signer);
    return { cert: toPem(certificate), key: privateKeyPem(privateKey) };
  }
}

/** The subject of a certificate, in Kubernetes' terms. */
export interface Subject {
  readonly user: string;
  readonly group?: string | readonly string[];
  /** A server's host names and IP addresses. Omit them for a client certificate. */
  readonly names?: readonly string[];
  /** The expiry as wall clock time. If omitted, the certificate never expires. */
  readonly untilMs?: number;
}

/** Maps each role of `trivet kubeconfig` to its cluster-wide ClusterRole. `edit` gets write access separately, only in `default`. */
export const CLUSTER_ROLES = { view: "view", edit: "view", admin: "cluster-admin" } as const;

export function groupOf(role: string): string {
  return `trivet:${role}`;
}

/** Derives the hex secret from which all Kubernetes keys are derived. It reveals nothing about `key`. */
export function deriveSecret(key: Uint8Array): string {
  return derive(key, [], ["kubernetes"], 32).toString("hex");
}

/** Returns an id for a key that encrypts Secrets. The id does not reveal the key, and is stored in the prefix of each encrypted Secret. */
export function secretKeyId(key: string): string {
  return derive(Buffer.from(key, "hex"), [], ["secret key id"], 4).toString("hex");
}

/** Returns the login with which the agent and vmagent reach each other's ports on loopback. */
export function deriveMetricsLogin(secret: string): Record<"username" | "password", string> {
  return {
    username: "trivet",
    password: derive(Buffer.from(secret, "hex"), [], ["metrics"], 16).toString("hex"),
  };
}

/** Returns the key that signs service account tokens, in PEM. */
export function deriveServiceAccountKey(secret: string): string {
  return privateKeyPem(deriveKey(secret, "service accounts"));
}

/** A kubeconfig with a context for each of `servers` (URLs by name). The first one is current. */
export function buildKubeconfig(
  servers: ReadonlyMap<string, string>,
  root: string,
  user: CertificatePair,
): object {
  const data = (pem: string): string => Buffer.from(pem).toString("base64");
  const names = [...servers.keys()];
  return {
    apiVersion: "v1",
    kind: "Config",
    "current-context": names[0],
    contexts: names.map((name) => ({ name, context: { cluster: name, user: "trivet" } })),
    clusters: [...servers].map(([name, server]) => ({
      name,
      cluster: { server, "certificate-authority-data": data(root) },
    })),
    users: [
      {
        name: "trivet",
        user: { "client-certificate-data": data(user.cert), "client-key-data": data(user.key) },
      },
    ],
  };
}

function deriveKey(secret: string, purpose: string): KeyObject {
  return derivePrivateKey(Buffer.from(secret, "hex"), [purpose]);
}

/** Encodes the key as SEC1, because Kubernetes cannot extract the public key from an EC key in PKCS #8. */
function privateKeyPem(key: KeyObject): string {
  return key.export({ type: "sec1", format: "pem" }).toString();
}
