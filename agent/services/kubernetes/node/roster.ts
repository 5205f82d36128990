import type { KeyObject } from "node:crypto";
import { isDeepStrictEqual } from "node:util";
import * as v from "valibot";
import { DEFAULT_RANGES } from "../../../core/config/address-range.ts";
import { object, type Parsed, parse, record } from "../../../core/config/schema.ts";
import { JsonRecord, type RecordStore } from "../../../core/datastore/json-record.ts";
import { type ClusterKeys, provisionalKey } from "../../../core/security/keys/cluster-keys.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { deriveSecret, KubernetesAuthority } from "../../../protocol/kubernetes/authority.ts";
import { bridgeAddressOf, type Ranges, SUBNET_MAX } from "../box-layout.ts";
import type { BoxPlace } from "../box-spec.ts";
import { findSkew } from "../versions.ts";

/** A key that encrypts Kubernetes Secrets; see `SecretKeys`. */
const STORED_KEY = object({
  id: v.string(),
  /** The key, encrypted under the CA's secret, in base64. */
  encrypted: v.string(),
  /** True once an operator has the key as a recovery key. */
  isExported: v.boolean(),
});
export type StoredKey = Parsed<typeof STORED_KEY>;

/** It begins with the fields of a `BoxPlace`. */
const ROSTER_BOX = object({
  name: v.string(),
  address: v.string(),
  subnet: v.number(),
  /** The TCP ports that the box's agent listens on. */
  ports: v.array(v.number()),
  /** The minor version of its Kubernetes. A box starts Kubernetes only once this is set; see `withBox`. */
  minor: v.exactOptional(v.number()),
  /** Set if Kubernetes was turned off on this box, so that its Node gets deleted. */
  isRetired: v.exactOptional(v.literal(true)),
  /** The box's setting `addons`, if it is set. */
  addons: v.exactOptional(v.array(v.string())),
});

/** The `AuthorityCertificates`, and the id of their authority. */
const AUTHORITY = object({
  id: v.string(),
  root: v.string(),
  frontProxy: v.string(),
  crossSigned: v.array(v.string()),
});

/**
 * The boxes that run Kubernetes and their certificate authority, stored as one JSON object in Trivet's replicated store. Each box writes
 * its own entry by compare-and-swap, so no two get the same name or subnet. The box that runs the controllers removes entries.
 */
const ROSTER = object({
  /** Keyed by Trivet's node ID. */
  boxes: record(v.string(), ROSTER_BOX),
  /** The CA certificates. They are stored, not re-created, because signatures vary and Kubernetes copies the CA into every namespace. */
  authority: v.nullable(AUTHORITY),
  /** The ranges that all boxes use; see `withRanges`. */
  ranges: object({ pods: v.string(), services: v.string() }),
  /** The choices of `trivet addon`: true for an add-on that was enabled, and false for one that was disabled. */
  addons: record(v.string(), v.boolean()),
  secretKeys: v.array(STORED_KEY),
  /** Set for good once all boxes have encrypted their pod traffic; see `PodEncryption`. */
  isEncryptionRequired: v.exactOptional(v.literal(true)),
});
export type Roster = Parsed<typeof ROSTER>;

export const ROSTER_KEY = { kind: "kubernetes", name: "roster" } as const;
export const EMPTY_ROSTER: Roster = {
  boxes: {},
  authority: null,
  ranges: DEFAULT_RANGES,
  addons: {},
  secretKeys: [],
};

/** It has no `defaults`, or an unreadable roster would pass for an empty one, and the site would lose the keys to its Secrets. */
const RECORD = new JsonRecord<Roster>({
  kind: ROSTER_KEY.kind,
  timeoutMs: 5_000,
  absent: EMPTY_ROSTER,
  check: (found, refuse) => parse(ROSTER, found, refuse),
});

/** How many cross-signed CA certificates to keep. A pod that never rereads `ca.crt` keeps working for this many cluster key rotations. */
const CROSS_SIGNED_MAX = 8;
/** The number of CA secrets to remember: the one for the current cluster key, and a few earlier ones. */
const SECRETS_MAX = 4;
const NAME_LENGTH_MAX = 63;
const ID_DIGITS = 6;

export function parseRoster({ body }: { readonly body: Uint8Array }): Roster {
  return RECORD.parse(body);
}

/** See `JsonRecord.change`. */
export async function changeRoster(objects: RecordStore, change: (roster: Roster) => Roster): Promise<void> {
  await RECORD.change(objects, ROSTER_KEY.name, change);
}

/** True if Kubernetes may have run on some box. It cannot start without the CA. */
export function hasStarted({ authority }: Roster): boolean {
  return authority !== null;
}

/** Returns the roster with these ranges. Once Kubernetes has started, returns the same object, because a Service cannot change its address. */
export function withRanges(roster: Roster, ranges: Ranges): Roster {
  return hasStarted(roster) ? roster : { ...roster, ranges };
}

/**
 * Returns the roster with the box `wanted` added or updated, or the same object if nothing changes. A box keeps its first name and subnet,
 * since a Node cannot be renamed. `address` is null if the box has no network. A new box gets its `minor` only if that is known, and
 * is close enough to those of the other boxes. Throws `failed` if no subnet is left.
 */
export function withBox(
  roster: Roster,
  wanted: {
    readonly nodeId: string;
    readonly name: string;
    readonly address: string | null;
    readonly ports: readonly number[];
    readonly addons?: readonly string[] | null;
    readonly minor?: number | null;
  },
): Roster {
  const { nodeId, name, address, ports, addons } = wanted;
  const known = roster.boxes[nodeId];
  const others = Object.values(roster.boxes);
  const subnet = known?.subnet ?? freeSubnet(others);
  const minor = wanted.minor ?? known?.minor;
  const isAdmitted = minor !== undefined && (known?.minor !== undefined || findSkew(others, minor) === null);
  const box = {
    name: known?.name ?? freeName(name, nodeId, others),
    subnet,
    address: addressOr(address, roster.ranges, subnet),
    ports,
    ...(addons && { addons }),
    ...(isAdmitted && { minor }),
  };
  if (isDeepStrictEqual(known, box)) return roster;
  return { ...roster, boxes: { ...roster.boxes, [nodeId]: box } };
}

/** Returns `address`, or the pod bridge's address if the box has no network. (Kubernetes rejects a loopback address for a Node.) */
export function addressOr(address: string | null, ranges: Ranges, subnet: number): string {
  return address ?? bridgeAddressOf(ranges, subnet);
}

export function withRetired(roster: Roster, nodeId: string): Roster {
  const box = roster.boxes[nodeId];
  if (box === undefined || box.isRetired) return roster;
  return { ...roster, boxes: { ...roster.boxes, [nodeId]: { ...box, isRetired: true } } };
}

export function withoutBox(roster: Roster, nodeId: string): Roster {
  const { [nodeId]: removed, ...boxes } = roster.boxes;
  return removed === undefined ? roster : { ...roster, boxes };
}

/**
 * Returns the roster with the CA that is derived from `secret`, or the same object if the roster already has that CA.
 *
 * Most programs in pods read the CA certificate only once. To keep them trusting the API servers, the old CA signs the new one, and the
 * servers present that chain. This requires the old CA's secret to be in `formerSecrets`. The API servers stop trusting the old CA.
 */
export function withAuthority(roster: Roster, secret: string, formerSecrets: readonly string[]): Roster {
  const authority = new KubernetesAuthority(secret);
  const before = roster.authority;
  if (before?.id === authority.id) return roster;
  const former = formerSecrets
    .map((each) => new KubernetesAuthority(each))
    .find(({ id }) => id === before?.id);
  const chain = before && former ? [former.certify(authority), ...before.crossSigned] : [];
  const frontProxy = new KubernetesAuthority(secret, "front proxy authority");
  return {
    ...roster,
    authority: {
      id: authority.id,
      root: authority.certify(authority),
      frontProxy: frontProxy.certify(frontProxy),
      crossSigned: chain.slice(0, CROSS_SIGNED_MAX),
    },
  };
}

/** The CA secrets that this agent has seen since it started. */
export class KnownSecrets {
  readonly #keys: Pick<ClusterKeys, "ring">;
  /** The oldest first. */
  #known: readonly { readonly key: Uint8Array; readonly secret: string; readonly id: string }[] = [];

  constructor(identity: KeyObject, keys: Pick<ClusterKeys, "ring">) {
    this.#keys = keys;
    // The box may have run on its provisional key until this start. Its pods still trust that key's CA.
    this.#learn(provisionalKey(identity));
    this.settled();
  }

  get all(): readonly string[] {
    return this.#known.map(({ secret }) => secret);
  }

  /** Returns the current CA secret. Returns null during a cluster key rotation, so that a rotation restarts Kubernetes only once. */
  settled(): string | null {
    const [secret = null, next] = this.#keys.ring.keys.map((key) => this.#learn(key.secret));
    return next === undefined ? secret : null;
  }

  /** Returns the secret of an authority, or null if this box does not know it. */
  find(authorityId: string | undefined): string | null {
    return this.#known.find(({ id }) => id === authorityId)?.secret ?? null;
  }

  #learn(key: Uint8Array): string {
    const known = this.#known.find((each) => Buffer.compare(each.key, key) === 0);
    if (known !== undefined) return known.secret;
    const secret = deriveSecret(key);
    const { id } = new KubernetesAuthority(secret);
    this.#known = [...this.#known, { key, secret, id }].slice(-SECRETS_MAX);
    return secret;
  }
}

function freeSubnet(boxes: readonly BoxPlace[]): number {
  const taken = new Set(boxes.map(({ subnet }) => subnet));
  for (let subnet = 1; subnet <= SUBNET_MAX; subnet++) if (!taken.has(subnet)) return subnet;
  const message = `At most ${SUBNET_MAX} boxes can run Kubernetes. Remove a box, or set \`kubernetes: off\` on this one.`;
  throw new TrivetError("failed", message);
}

/** Turns the agent's name into a unique DNS label. If the name is taken, as happens with cloned boxes, appends part of the node ID. */
function freeName(wanted: string, nodeId: string, boxes: readonly BoxPlace[]): string {
  const label = wanted.toLowerCase().replace(/[^a-z0-9]+/g, "-");
  const cut = (length: number): string => label.slice(0, length).replace(/-$/, "");
  const names = [
    cut(NAME_LENGTH_MAX),
    `${cut(NAME_LENGTH_MAX - ID_DIGITS - 1)}-${nodeId.slice(0, ID_DIGITS)}`,
  ];
  return names.find((name) => boxes.every((box) => box.name !== name)) ?? nodeId;
}
