import { createSecretKey, type KeyObject } from "node:crypto";
import {
  CIPHER_KEY_BYTES,
  type ClusterKey,
  decrypt,
  deriveKey,
  Encryptor,
  type KeyRing,
  keyIdOf,
} from "../../../platform/crypto/cluster-key.ts";
import {
  derive,
  isSignedBy,
  nodeIdOfKey,
  PUBLIC_KEY_BYTES,
  publicKeyOf,
  SIGNATURE_BYTES,
  signAs,
} from "../../../platform/crypto/identity-key.ts";
import { agree, newAgreementKey } from "../../../platform/crypto/x25519.ts";
import { invariant } from "../../../platform/invariant.ts";
import { isNewerEpoch, PRESENCE, type PresenceMessage } from "../presence.ts";

/**
 * The reason why a packet could not be decrypted:
 *
 * - `wrong-key`: the packet uses another cluster key, or is corrupt or forged;
 * - `misdirected`: the packet is for a channel that this process does not have, such as a channel to this node's previous process;
 * - `malformed`: the bytes are not a packet.
 */
export const DECRYPT_FAILURES = ["wrong-key", "misdirected", "malformed"] as const;
export type DecryptFailure = (typeof DECRYPT_FAILURES)[number];

export interface DecryptedDatagram {
  readonly plain: Buffer;
  /** The sender's node ID. It is authentic, because only that node can send on the packet's channel. */
  readonly from: string;
}

/**
 * The node at the other end of the TLS connection that carries a packet, as proved by its certificate. Null without TLS, or if the packet
 * was relayed by a broker outside this process.
 */
export type TlsPeer = string | null;

/** The first byte of each kind of packet. */
export const ENCRYPTED_DATAGRAM = 1;
export const ENCRYPTED_PRESENCE = 2;
export const SIGNED_WILL = 3;
/** The values 4 and 5 are taken by `UNAUTHENTICATED_REQUEST` and `UNAUTHENTICATED_RESPONSE`. */
export const DIRECT_DATAGRAM = 6;

/** The number of leading bytes of a key's ID that a presence header carries. That is enough to distinguish the few keys in a ring. */
const SHORT_ID_BYTES = 4;
export const CHANNEL_ID_BYTES = 8;
const PROCESS_BYTES = 32;
const PROOF_BYTES = PUBLIC_KEY_BYTES + SIGNATURE_BYTES;
const DATAGRAM_HEADER_BYTES = 1 + CHANNEL_ID_BYTES;
const PROCESS_AT = 1 + SHORT_ID_BYTES;
const PRESENCE_HEADER_BYTES = PROCESS_AT + PROCESS_BYTES;

interface RingKey extends ClusterKey {
  /** Identifies the key in presence headers. */
  readonly shortId: Buffer;
}

/** A process whose presence has been verified. Only the newest process of each node is kept. */
interface Peer {
  readonly nodeId: string;
  readonly publicKey: Buffer;
  readonly process: Buffer;
  readonly shared: Buffer;
  epoch: number;
  /** The channels by cluster key number. */
  channels: ReadonlyMap<number, Channels>;
}

/** The sending and receiving channels for one peer, with the precomputed headers of outgoing packets. */
interface Channels {
  readonly sending: Channel;
  readonly header: Buffer;
  readonly directHeader: Buffer;
  readonly receiving: Channel;
  readonly presenceKey: KeyObject;
}

export interface ClusterCipherOptions {
  readonly cluster: string;
  /** The Ed25519 key from which the node ID is derived. */
  readonly identity: KeyObject;
  readonly ring: KeyRing;
  readonly peersMax: number;
}

/**
 * Encrypts and decrypts the packets of the bus. Keys are derived from the cluster key and from a key agreement between two processes. For
 * that agreement, each process has its own public key, the process key. The packet formats are, with sizes in bytes:
 * - datagram: [1, channel ID (8), nonce (12), encrypted envelope, tag (16)]
 * - presence: [2, cluster key ID (4), process key (32), nonce (12), encrypted [node's public key (32), signature (64), message], tag (16)]
 * - last will: [3, node's public key (32), signature (64), message]
 * - direct datagram: [6, channel ID (8), envelope]
 *
 * Every part of an encrypted packet is authenticated: the header selects the key, and the tag depends on the nonce and the ciphertext.
 *
 * A direct datagram travels over one TLS connection from sender to receiver, so it needs no second encryption. It is accepted only if the
 * TLS certificate belongs to the channel's sender. Its channel ID is not a secret. The ID only serves to reject packets that come from
 * other processes or revoked nodes, or that use a retired key.
 *
 * A node signs its process key in its presence, so no member can impersonate another. A last will is signed but not encrypted, because the
 * cluster key may be retired while the broker still holds the will. A will reveals only which connection ended.
 */
export class ClusterCipher {
  readonly #encryptor = new Encryptor();
  readonly #agreement = newAgreementKey();
  readonly #options: ClusterCipherOptions;
  readonly #publicKey: Buffer;
  readonly #nodeId: string;
  readonly #peers = new Map<string, Peer>();
  readonly #receiving = new Map<string, { readonly from: string; readonly key: KeyObject }>();
  #ring: readonly RingKey[] = [];
  #inUse: RingKey;
  #revoked: ReadonlySet<string> = new Set();

  constructor(options: ClusterCipherOptions) {
    this.#options = options;
    this.#publicKey = publicKeyOf(options.identity);
    this.#nodeId = nodeIdOfKey(this.#publicKey);
    this.#inUse = this.#install(options.ring);
  }

  /** Encrypts a datagram for the current process of the node `to`. Returns null until that node's presence has arrived. */
  encryptDatagram(to: string, plain: Buffer, tlsPeer: TlsPeer = null): Buffer | null {
    const channel = this.#peers.get(to)?.channels.get(this.#inUse.number);
    if (channel === undefined) return null;
    if (tlsPeer === to) return Buffer.concat([channel.directHeader, plain]);
    return this.#encryptor.encrypt(channel.sending.key, channel.header, plain);
  }

  decryptDatagram(packet: Buffer, tlsPeer: TlsPeer = null): DecryptedDatagram | DecryptFailure {
    const isDirect = packet[0] === DIRECT_DATAGRAM;
    if (packet[0] !== ENCRYPTED_DATAGRAM && !isDirect) return "malformed";
    if (packet.length < DATAGRAM_HEADER_BYTES) return "malformed";
    const channel = this.#receiving.get(mapKey(packet.subarray(1, DATAGRAM_HEADER_BYTES)));
    if (channel === undefined) return "misdirected";
    if (isDirect && tlsPeer !== channel.from) return "wrong-key";
    const plain = isDirect
      ? packet.subarray(DATAGRAM_HEADER_BYTES)
      : decrypt(channel.key, DATAGRAM_HEADER_BYTES, packet);
    return plain === null ? "wrong-key" : { plain, from: channel.from };
  }

  /** Encrypts a presence for all holders of the cluster key, even those that connect later. A last will is signed but not encrypted. */
  encryptPresence(message: PresenceMessage): Buffer {
    if (!message.up) {
      const brief = PRESENCE.encode({ ...message, body: null });
      return Buffer.concat([Buffer.from([SIGNED_WILL]), this.#sign("last will", [brief]), brief]);
    }
    const process = this.#agreement.publicKey;
    const plain = PRESENCE.encode(message);
    const header = Buffer.concat([Buffer.from([ENCRYPTED_PRESENCE]), this.#inUse.shortId, process]);
    const proof = this.#sign("presence", [process, plain]);
    const key = this.#presenceKey(this.#inUse.secret, this.#nodeId, process);
    return this.#encryptor.encrypt(key, header, Buffer.concat([proof, plain]));
  }

  /**
   * Decrypts a presence, and checks that the node `nodeId` signed it. Then opens the channels to that node's process.
   *
   * Each presence arrives once from every broker, and checking a signature is expensive. So if the process is already known and
   * `isRedundant` says that the message would change nothing, this skips the check and returns `redundant`.
   */
  decryptPresence(
    nodeId: string,
    packet: Buffer,
    isRedundant?: (unverified: PresenceMessage) => boolean,
  ): PresenceMessage | DecryptFailure | "redundant" {
    if (packet[0] === SIGNED_WILL) return this.#verifyWill(nodeId, packet);
    if (packet[0] !== ENCRYPTED_PRESENCE || packet.length < PRESENCE_HEADER_BYTES) return "malformed";
    const keyId = packet.subarray(1, PROCESS_AT);
    const ringKey = this.#ring.find(({ shortId }) => shortId.equals(keyId));
    if (ringKey === undefined || this.#revoked.has(nodeId)) return "wrong-key";
    const process = packet.subarray(PROCESS_AT, PRESENCE_HEADER_BYTES);
    const peer = this.#peers.get(nodeId);
    const known = peer?.process.equals(process) ? peer.channels.get(ringKey.number) : undefined;
    const key = known?.presenceKey ?? this.#presenceKey(ringKey.secret, nodeId, process);
    const plain = decrypt(key, PRESENCE_HEADER_BYTES, packet);
    if (plain === null) return "wrong-key";
    const unverified = known && ringKey === this.#inUse && PRESENCE.tryDecode(plain.subarray(PROOF_BYTES));
    if (unverified && isRedundant?.(unverified)) return "redundant";
    const message = this.#verify(nodeId, "presence", [process], plain);
    if (typeof message === "string") return message;
    // If the sender uses a newer key, this node missed the end of a key rotation. Switch too, because peers may reject the old key.
    if (ringKey.number > this.#inUse.number) this.#inUse = ringKey;
    const publicKey = plain.subarray(0, PUBLIC_KEY_BYTES);
    if (nodeId !== this.#nodeId) this.#addPeer({ nodeId, publicKey, process, epoch: message.epoch });
    return message;
  }

  /** The number of the cluster key that is used for encryption. */
  get inUse(): number {
    return this.#inUse.number;
  }

  /** Returns a node's public identity key, or null until the node's presence has arrived. */
  publicKeyOf(nodeId: string): Uint8Array | null {
    return nodeId === this.#nodeId ? this.#publicKey : (this.#peers.get(nodeId)?.publicKey ?? null);
  }

  setRing(ring: KeyRing): void {
    this.#inUse = this.#install(ring);
    for (const peer of this.#peers.values()) {
      this.#forgetChannels(peer);
      if (this.#revoked.has(peer.nodeId)) this.#peers.delete(peer.nodeId);
      else this.#openChannels(peer);
    }
  }

  /** Stores the ring's keys and revoked nodes, and returns the key to encrypt with. */
  #install({ keys, inUse, revoked }: KeyRing): RingKey {
    this.#revoked = new Set(revoked);
    this.#ring = keys.map((key) => ({ ...key, shortId: shortIdOf(key) }));
    const found = this.#ring.find(({ number }) => number === inUse);
    invariant(found !== undefined, "the cluster key in use is not in the ring");
    return found;
  }

  /** Verifies a last will. Signing a will needs no cluster key, so a will is rejected if it says that the node is up or has a body. */
  #verifyWill(nodeId: string, packet: Buffer): PresenceMessage | DecryptFailure {
    const message = this.#verify(nodeId, "last will", [], packet.subarray(1));
    return typeof message !== "string" && (message.up || message.body !== null) ? "malformed" : message;
  }

  #presenceKey(secret: RingKey["secret"], nodeId: string, process: Uint8Array): KeyObject {
    return deriveKey(secret, [process], ["presence", this.#options.cluster, nodeId]);
  }

  #sign(what: "presence" | "last will", parts: readonly Uint8Array[]): Buffer {
    const { cluster, identity } = this.#options;
    return Buffer.concat([this.#publicKey, signAs(identity, `${what} ${cluster}`, parts)]);
  }

  /** Verifies and decodes `signed`: a public key, a signature and a message. The signature covers `before` followed by the message. */
  #verify(
    nodeId: string,
    what: "presence" | "last will",
    before: readonly Uint8Array[],
    signed: Buffer,
  ): PresenceMessage | DecryptFailure {
    const publicKey = signed.subarray(0, PUBLIC_KEY_BYTES);
    const signature = signed.subarray(PUBLIC_KEY_BYTES, PROOF_BYTES);
    const plain = signed.subarray(PROOF_BYTES);
    const isProved =
      nodeIdOfKey(publicKey) === nodeId &&
      isSignedBy(publicKey, signature, `${what} ${this.#options.cluster}`, [...before, plain]);
    return isProved ? (PRESENCE.tryDecode(plain) ?? "malformed") : "wrong-key";
  }

  #addPeer(announced: Pick<Peer, "nodeId" | "publicKey" | "process" | "epoch">): void {
    const { nodeId, epoch } = announced;
    const known = this.#peers.get(nodeId);
    if (known !== undefined) {
      if (isNewerEpoch(known.epoch, epoch)) return;
      known.epoch = epoch;
      if (known.process.equals(announced.process)) return;
      this.#forgetChannels(known);
    }
    const shared = agree(this.#agreement, announced.process);
    if (shared === null) return;
    const oldest = this.#peers.size < this.#options.peersMax ? undefined : this.#peers.values().next().value;
    if (known === undefined && oldest !== undefined) {
      this.#forgetChannels(oldest);
      this.#peers.delete(oldest.nodeId);
    }
    // Copy the keys, because they are views of a packet.
    const publicKey = Buffer.from(announced.publicKey);
    const process = Buffer.from(announced.process);
    const peer = { nodeId, publicKey, process, shared, epoch, channels: new Map() };
    this.#peers.set(nodeId, peer);
    this.#openChannels(peer);
  }

  #openChannels(peer: Peer): void {
    const own = { nodeId: this.#nodeId, process: this.#agreement.publicKey };
    const { nodeId: from, shared } = peer;
    const open = ({ number, secret: clusterKey }: RingKey) => {
      const secrets = { cluster: this.#options.cluster, clusterKey, shared };
      const sending = channelBetween(own, peer, secrets);
      const receiving = channelBetween(peer, own, secrets);
      this.#receiving.set(mapKey(receiving.id), { from, key: receiving.key });
      const header = Buffer.concat([Buffer.from([ENCRYPTED_DATAGRAM]), sending.id]);
      const directHeader = Buffer.concat([Buffer.from([DIRECT_DATAGRAM]), sending.id]);
      const presenceKey = this.#presenceKey(clusterKey, from, peer.process);
      return [number, { sending, header, directHeader, receiving, presenceKey }] as const;
    };
    peer.channels = new Map(this.#ring.map(open));
  }

  #forgetChannels({ channels }: Peer): void {
    for (const { receiving } of channels.values()) this.#receiving.delete(mapKey(receiving.id));
  }
}

function shortIdOf({ secret }: ClusterKey): Buffer {
  return keyIdOf(secret).subarray(0, SHORT_ID_BYTES);
}

/** Turns an ID into a map key, with one character for each byte. */
function mapKey(id: Buffer): string {
  return id.toString("latin1");
}

/** One end of a channel. `process` is the public half of an `AgreementKey`, which is unique to one process of the node. */
type ChannelEnd = Pick<Peer, "nodeId" | "process">;

/** A one-way channel for datagrams from one process to another, under one cluster key. */
interface Channel {
  /** An 8-byte ID that identifies the channel to its receiver, and reveals nothing to others. */
  readonly id: Buffer;
  readonly key: KeyObject;
}

/**
 * Derives a channel from the cluster key and a secret that only the two processes share, so no other member can send on the channel.
 * Recorded traffic cannot be replayed once either process has ended. An attacker who later obtains the cluster key cannot decrypt it.
 */
function channelBetween(
  from: ChannelEnd,
  to: ChannelEnd,
  secrets: { readonly cluster: string; readonly clusterKey: Uint8Array; readonly shared: Uint8Array },
): Channel {
  const { cluster, clusterKey, shared } = secrets;
  const secret = Buffer.concat([clusterKey, shared]);
  const purpose = ["datagram", cluster, from.nodeId, to.nodeId];
  const derived = derive(secret, [from.process, to.process], purpose, CHANNEL_ID_BYTES + CIPHER_KEY_BYTES);
  return {
    id: derived.subarray(0, CHANNEL_ID_BYTES),
    key: createSecretKey(derived.subarray(CHANNEL_ID_BYTES)),
  };
}
