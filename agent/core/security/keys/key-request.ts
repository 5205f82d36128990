import { type KeyObject, randomBytes } from "node:crypto";
import { isSignedBy, nodeIdOfKey, publicKeyOf, signAs } from "../../../platform/crypto/identity-key.ts";
import { unwrapKey, wrapKey } from "../../../platform/crypto/wrapped-key.ts";
import { bytes, list, nullable, strict, struct, text, uint } from "../../../platform/encoding/codec.ts";
import type { Grant } from "./cluster-keys.ts";

/**
 * The protocol by which a node fetches the cluster keys from a node that has them:
 *
 * - The requester signs its request with its identity, and with its join token if it has one.
 * - The key holder checks that the requester is a member or has a valid token.
 * - The key holder responds with a signed grant, which contains the wrapped keys.
 *
 * Eavesdropping gains nothing: only the requester can unwrap the keys, and the nonce prevents replays. The requester accepts grants only
 * from nodes that it knows to be members.
 */
interface KeyRequestOptions {
  /** The cluster's name. */
  readonly cluster: string;
  readonly identity: KeyObject;
  /** The private key of a join token, or null for a member. */
  readonly token: KeyObject | null;
}

export interface ReceivedKeyRequest {
  readonly publicKey: Uint8Array;
  readonly nonce: Uint8Array;
  /** The join token's public key, or null if the request has no token. */
  readonly token: Uint8Array | null;
}

/** Context strings that bind each signature to its purpose. */
const SIGNED = "key request";
const SIGNED_BY_TOKEN = "key request by token";
const NONCE_BYTES = 16;
const KEYS_MAX = 4;
const NOTHING = new Uint8Array();

const REQUEST = strict(
  struct({ cluster: text, to: text, publicKey: bytes, nonce: bytes, token: nullable(bytes) }),
);
const SIGNED_REQUEST = strict(struct({ body: bytes, signature: bytes, proof: bytes }));
const GRANT = strict(
  struct({
    nonce: bytes,
    publicKey: bytes,
    version: struct({ clusterId: text, revision: uint }),
    inUse: uint,
    keys: list(struct({ number: uint, wrapped: bytes })),
  }),
);
const SIGNED_GRANT = strict(struct({ body: bytes, signature: bytes }));

/** A request with one nonce, which can be sent to several nodes. */
export class KeyRequest {
  readonly #options: KeyRequestOptions;
  readonly #nonce = randomBytes(NONCE_BYTES);

  constructor(options: KeyRequestOptions) {
    this.#options = options;
  }

  encode(to: string): Uint8Array {
    const { cluster, identity, token } = this.#options;
    const publicKey = publicKeyOf(identity);
    const body = REQUEST.encode({
      cluster,
      to,
      publicKey,
      nonce: this.#nonce,
      token: token && publicKeyOf(token),
    });
    const proof = token === null ? NOTHING : signAs(token, SIGNED_BY_TOKEN, [body]);
    return SIGNED_REQUEST.encode({ body, signature: signAs(identity, SIGNED, [body]), proof });
  }

  /** Returns null unless `response` is a grant for this request, signed by a node in `trusted`. Never throws. */
  read(response: Uint8Array, trusted: readonly string[]): Grant | null {
    const { body = NOTHING, signature = NOTHING } = SIGNED_GRANT.tryDecode(response) ?? {};
    const grant = GRANT.tryDecode(body);
    if (grant === null || grant.keys.length > KEYS_MAX || !this.#nonce.equals(grant.nonce)) return null;
    const { publicKey, version, inUse } = grant;
    if (!trusted.includes(nodeIdOfKey(publicKey)) || !isSignedBy(publicKey, signature, "grant", [body]))
      return null;
    const keys = grant.keys.flatMap(({ number, wrapped }) => {
      return unwrapKey(wrapped, { clusterId: version.clusterId, number }, this.#options.identity) ?? [];
    });
    return keys.some(({ number }) => number === inUse)
      ? { ring: { keys, inUse, revoked: [] }, version }
      : null;
  }
}

/**
 * Returns null if the request is malformed, is addressed to another node or cluster, or has a bad signature. Never throws. If `isWithinRate`
 * returns false for the claimed sender, the request is dropped before the signature check.
 */
export function readKeyRequest(
  request: Uint8Array,
  to: { readonly cluster: string; readonly nodeId: string },
  isWithinRate: (nodeId: string) => boolean = () => true,
): ReceivedKeyRequest | null {
  const { body = NOTHING, signature = NOTHING, proof = NOTHING } = SIGNED_REQUEST.tryDecode(request) ?? {};
  const fields = REQUEST.tryDecode(body);
  if (fields?.cluster !== to.cluster || fields.to !== to.nodeId) return null;
  const { publicKey, nonce, token } = fields;
  if (!isWithinRate(nodeIdOfKey(publicKey))) return null;
  if (!isSignedBy(publicKey, signature, SIGNED, [body])) return null;
  if (token === null) return { publicKey, nonce, token };
  return isSignedBy(token, proof, SIGNED_BY_TOKEN, [body]) ? { publicKey, nonce, token } : null;
}

/** Encodes the response to a key request and signs it with `identity`. */
export function encodeGrant(
  { publicKey, nonce }: ReceivedKeyRequest,
  { ring, version }: Grant,
  identity: KeyObject,
): Uint8Array {
  const keys = ring.keys.map((key) => ({
    number: key.number,
    wrapped: wrapKey(key, version.clusterId, publicKey) ?? NOTHING,
  }));
  const body = GRANT.encode({ nonce, publicKey: publicKeyOf(identity), version, inUse: ring.inUse, keys });
  return SIGNED_GRANT.encode({ body, signature: signAs(identity, "grant", [body]) });
}
