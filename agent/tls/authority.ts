import {
  createECDH,
  createPrivateKey,
  createPublicKey,
  type KeyObject,
  type X509Certificate,
} from "node:crypto";
import { derive, nodeIdOfKey, publicKeyOf } from "../platform/identity-key.ts";
import { type CertificateName, keyIdOf, pemOf, signCertificate } from "./sign-certificate.ts";

/** Of the group of P-256 (SP 800-186, 3.2.1.3). */
const ORDER = 0xffffffff00000000ffffffffffffffffbce6faada7179e84f3b9cac2fc632551n;
const SCALAR_BYTES = 32;
/** 128 bits more than a scalar has: reduced, no key is noticeably likelier than another (FIPS 186-5, A.2.1). */
const SEED_BYTES = 48;
/** It is valid as long as the cluster key is, on boards without a clock, too; the end is the one that means none (RFC 5280 4.1.2.5). */
export const ALWAYS = { fromMs: 0, untilMs: Date.UTC(9999, 11, 31, 23, 59, 59) };

/** Clients' certificates are signed with a key of their own. So nothing that trusts the nodes, such as a site broker, lets a client in. */
type Purpose = "authority" | "client authority";

/**
 * The certificate authority of a cluster. Its key comes from the cluster key, so that every node has it, signs its own certificate, and
 * knows those of the others; there is none to ask, to keep or to lose. Another cluster key is another authority.
 *
 * So whoever has the cluster key can sign for any name. Between agents this gives him nobody's place: the id of a node comes from its
 * own key, and `nodeOf` looks at that. Other programs go by the name, and must trust all who have the cluster key.
 */
export class Authority {
  /** PEM; for programs that are to trust the nodes. Its dates and key are always the same, its signature is not. */
  readonly certificate: string;
  readonly #name: CertificateName;
  readonly #privateKey: KeyObject;
  readonly #publicKey: KeyObject;

  constructor(clusterKey: Uint8Array, cluster: string, purpose: Purpose = "authority") {
    this.#privateKey = derivePrivateKey(clusterKey, [purpose, cluster]);
    this.#publicKey = createPublicKey(this.#privateKey);
    const mark = keyIdOf(this.#publicKey).toString("hex", 0, 4);
    this.#name = { organization: cluster, commonName: `Trivet ${purpose} ${mark}` };
    this.certificate = this.#sign({
      subject: this.#name,
      publicKey: this.#publicKey,
      use: "authority",
      ...ALWAYS,
    });
  }

  /** A certificate, PEM, for the node with this private key. */
  issue(privateKey: KeyObject, valid: { readonly fromMs: number; readonly untilMs: number }): string {
    const subject = {
      organization: this.#name.organization,
      commonName: nodeIdOfKey(publicKeyOf(privateKey)),
    };
    return this.#sign({ subject, publicKey: createPublicKey(privateKey), use: "node", ...valid });
  }

  /** A certificate, PEM, for a server on the machine of a node; `names` are host names and IP addresses, at least one. */
  issueFor(
    publicKey: KeyObject,
    names: readonly string[],
    valid: { readonly fromMs: number; readonly untilMs: number },
  ): string {
    const subject = { organization: this.#name.organization, commonName: names[0] ?? "" };
    return this.#sign({ subject, publicKey, names, use: "node", ...valid });
  }

  /** A certificate, PEM, for a client of the etcd API. */
  issueToClient(
    publicKey: KeyObject,
    name: string,
    valid: { readonly fromMs: number; readonly untilMs: number },
  ): string {
    const subject = { organization: this.#name.organization, commonName: name };
    return this.#sign({ subject, publicKey, use: "client", ...valid });
  }

  hasSigned(certificate: X509Certificate): boolean {
    return certificate.verify(this.#publicKey);
  }

  /**
   * Whose certificate this is; null if the authority has not signed it, or not for the key that is in it.
   *
   * The dates do not count. They are for programs that know no better: a node that has no cluster key any more is kept out by the next
   * cluster key, and a board without a clock, or with one that stood still while it was off, must be let in.
   */
  nodeOf(certificate: X509Certificate): string | null {
    const { publicKey } = certificate;
    // Others have no node ids: cut like these, they might be taken for some node's.
    if (!this.hasSigned(certificate) || publicKey.asymmetricKeyType !== "ed25519") return null;
    const nodeId = nodeIdOfKey(publicKeyOf(publicKey));
    return certificate.subject.split("\n").includes(`CN=${nodeId}`) ? nodeId : null;
  }

  #sign(content: Parameters<typeof signCertificate>[0]): string {
    const signer = { name: this.#name, privateKey: this.#privateKey, publicKey: this.#publicKey };
    return pemOf(signCertificate(content, signer));
  }
}

/** The node that a certificate of another cluster is for; null if it is none. A hint for people: anybody can make one. */
export function claimedNodeOf({ issuer, subject }: X509Certificate): string | null {
  if (!issuer.includes("CN=Trivet authority")) return null;
  return /^CN=([0-9a-f]{32})$/m.exec(subject)?.[1] ?? null;
}

/** A key on P-256, always the same for the same secret and purpose. */
export function derivePrivateKey(secret: Uint8Array, purpose: readonly string[]): KeyObject {
  const seed = derive(secret, [], purpose, SEED_BYTES);
  const scalar = (BigInt(`0x${seed.toString("hex")}`) % (ORDER - 1n)) + 1n;
  const d = Buffer.from(scalar.toString(16).padStart(2 * SCALAR_BYTES, "0"), "hex");
  const curve = createECDH("prime256v1");
  curve.setPrivateKey(d);
  const point = curve.getPublicKey();
  const [x, y] = [point.subarray(1, 1 + SCALAR_BYTES), point.subarray(1 + SCALAR_BYTES)];
  const text = (part: Buffer): string => part.toString("base64url");
  return createPrivateKey({
    format: "jwk",
    key: { kty: "EC", crv: "P-256", d: text(d), x: text(x), y: text(y) },
  });
}
