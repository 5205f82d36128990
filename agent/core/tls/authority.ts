import {
  createECDH,
  createPrivateKey,
  createPublicKey,
  type KeyObject,
  type X509Certificate,
} from "node:crypto";
import { mapHashToField } from "@noble/curves/abstract/modular.js";
import { derive, nodeIdOfKey, publicKeyOf } from "../../platform/crypto/identity-key.ts";
import {
  type CertificateContent,
  type CertificateName,
  keyIdOf,
  signCertificate,
  toPem,
  type Validity,
} from "./sign-certificate.ts";

/** The order of the P-256 group (SP 800-186, 3.2.1.3). */
const ORDER = 0xffffffff00000000ffffffffffffffffbce6faada7179e84f3b9cac2fc632551n;
const SCALAR_BYTES = 32;
/** A private key's seed is 128 bits longer than the key, so that reducing it modulo `ORDER` adds negligible bias (FIPS 186-5, A.2.1). */
const SEED_BYTES = 48;
/** A validity period that also works on boards without a clock. The end date means "no expiry" (RFC 5280 4.1.2.5). */
export const ALWAYS = { fromMs: 0, untilMs: Date.UTC(9999, 11, 31, 23, 59, 59) };

/** Client certificates have a separate CA, so that a program that trusts the nodes, such as a site broker, does not also trust clients. */
type Purpose = "authority" | "client authority";

/**
 * The cluster's certificate authority. Its key is derived from the cluster key, so every node can sign its own certificate and
 * verify the others. There is no CA service to run and no CA key to lose. A new cluster key yields a new CA.
 *
 * Anyone with the cluster key can sign a certificate for any name. Such a certificate cannot fool an agent, because a node id is
 * derived from the node's own key and `authenticate` checks this. Other programs rely on the name alone, so they must trust every holder of
 * the cluster key.
 */
export class Authority {
  /** The CA certificate as PEM, for programs that should trust the nodes. Its dates and key are deterministic, but its signature is not. */
  readonly certificate: string;
  readonly #name: CertificateName;
  readonly #privateKey: KeyObject;
  readonly #publicKey: KeyObject;

  constructor(clusterKey: Uint8Array, cluster: string, purpose: Purpose = "authority") {
    this.#privateKey = derivePrivateKey(clusterKey, [purpose, cluster]);
    this.#publicKey = createPublicKey(this.#privateKey);
    const keyId = keyIdOf(this.#publicKey).toString("hex", 0, 4);
    this.#name = { organization: cluster, commonName: `Trivet ${purpose} ${keyId}` };
    this.certificate = this.#sign(this.#name.commonName, {
      publicKey: this.#publicKey,
      use: "authority",
      ...ALWAYS,
    });
  }

  /** Issues a PEM certificate for the node with this private key. */
  issue(privateKey: KeyObject, valid: Validity): string {
    const name = nodeIdOfKey(publicKeyOf(privateKey));
    return this.#sign(name, { publicKey: createPublicKey(privateKey), use: "node", ...valid });
  }

  /** Issues a PEM server certificate for `names`, which must hold at least one host name or IP address. */
  issueFor(publicKey: KeyObject, names: readonly string[], valid: Validity): string {
    return this.#sign(names[0] ?? "", { publicKey, names, use: "node", ...valid });
  }

  /** Issues a PEM certificate for a client of the etcd API. */
  issueToClient(publicKey: KeyObject, name: string, valid: Validity): string {
    return this.#sign(name, { publicKey, use: "client", ...valid });
  }

  hasSigned(certificate: X509Certificate): boolean {
    return certificate.verify(this.#publicKey);
  }

  /**
   * Returns the id of the node that a certificate belongs to, or null if this CA did not sign it or its name does not match its key.
   *
   * Validity dates are ignored, because a board with a missing or stopped clock must still be able to connect. Access is revoked by
   * rotating the cluster key instead. The dates exist only for other programs.
   */
  authenticate(certificate: X509Certificate): string | null {
    const { publicKey } = certificate;
    // Node ids are defined only for Ed25519 keys. The bytes of another key type could be mistaken for a node's key.
    if (!this.hasSigned(certificate) || publicKey.asymmetricKeyType !== "ed25519") return null;
    const nodeId = nodeIdOfKey(publicKeyOf(publicKey));
    return certificate.subject.split("\n").includes(`CN=${nodeId}`) ? nodeId : null;
  }

  #sign(commonName: string, content: Omit<CertificateContent, "subject">): string {
    const subject = { ...this.#name, commonName };
    const signer = { name: this.#name, privateKey: this.#privateKey, publicKey: this.#publicKey };
    return toPem(signCertificate({ ...content, subject }, signer));
  }
}

/** Returns the node id in another cluster's certificate, or null. The id is unverified, so use it only in messages. */
export function claimedNodeId({ issuer = "", subject = "" }: X509Certificate): string | null {
  // The defaults are needed: despite its types, Node reports an empty name as undefined.
  if (!issuer.includes("CN=Trivet authority")) return null;
  return /^CN=([0-9a-f]{32})$/m.exec(subject)?.[1] ?? null;
}

/** Derives a P-256 key deterministically from a secret and a purpose. */
export function derivePrivateKey(secret: Uint8Array, purpose: readonly string[]): KeyObject {
  const seed = derive(secret, [], purpose, SEED_BYTES);
  const d = Buffer.from(mapHashToField(seed, ORDER));
  const curve = createECDH("prime256v1");
  curve.setPrivateKey(d);
  const point = curve.getPublicKey();
  const x = point.subarray(1, 1 + SCALAR_BYTES);
  const y = point.subarray(1 + SCALAR_BYTES);
  const text = (part: Buffer): string => part.toString("base64url");
  return createPrivateKey({
    format: "jwk",
    key: { kty: "EC", crv: "P-256", d: text(d), x: text(x), y: text(y) },
  });
}
