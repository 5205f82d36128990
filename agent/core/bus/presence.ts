import {
  anyObject,
  bool,
  checked,
  json,
  nullable,
  object,
  optional,
  text,
  uint,
  where,
  withFormat,
} from "../../platform/encoding/codec.ts";
import type { Random } from "../../platform/random.ts";
import { isNodeId } from "./topics.ts";

/** A node's description of itself. The bus uses `broker` and `role` to choose its links. Most other fields are for higher layers. */
export interface PresenceBody {
  /** A human-readable name, which need not be unique. */
  readonly name: string;
  /** The agent's release. */
  readonly version: string;
  /** Null while the node opens or repairs its storage. The node may still have all its data. */
  readonly memberId: string | null;
  /** Null until the node belongs to a cluster. */
  readonly clusterId: string | null;
  /** The base URL of the node's API; null if it serves none to other nodes. */
  readonly api: string | null;
  /**
   * The URL of the node's embedded broker, such as `mqtt://10.0.0.7:1883`; null if it has none. On each link, a wildcard host (`0.0.0.0`,
   * `[::]`) is replaced with the node's address on that link.
   */
  readonly broker: string | null;
  /** `voter`, `standby`, `spare`, or a role that a later release adds. Nodes link to the brokers of spares last. */
  readonly role: string;
  readonly raft: PresenceRaft;
  /** Plain JSON data that other parts publish, such as placement scores. Each part validates its own fields. */
  readonly extra?: Readonly<Record<string, unknown>>;
}

interface PresenceRaft {
  readonly term: number;
  /** The leader's node ID; null if the node knows no leader. */
  readonly leader: string | null;
}

/** The retained message on a presence topic. */
export interface PresenceMessage {
  readonly nodeId: string;
  /** A message of a newer epoch replaces those of older ones; see `CurrentEpoch`. */
  readonly epoch: number;
  /** Grows with each change of `body` within the epoch. */
  readonly revision: number;
  readonly up: boolean;
  /**
   * Identifies the broker connection that the message is about. The number is unique within the node's process. A last will ends only that
   * connection, no matter when, where or by whom the will is published.
   */
  readonly connection: number;
  /** Null in a last will. */
  readonly body: PresenceBody | null;
}

/** The `connection` of messages that a node publishes on its own broker. */
export const OWN_CONNECTION = 0;

const TEXT_LENGTH_MAX = 256;

export const EPOCH = checked<number>("an epoch", isEpoch);
const shortText = where(text, "a short string", ({ length }) => length <= TEXT_LENGTH_MAX);

const body = object<PresenceBody>({
  name: shortText,
  version: shortText,
  memberId: nullable(shortText),
  clusterId: nullable(shortText),
  api: nullable(shortText),
  broker: nullable(shortText),
  role: shortText,
  raft: object<PresenceRaft>({ term: uint, leader: nullable(shortText) }),
  extra: optional(anyObject),
});

const message = where(
  object<PresenceMessage>({
    nodeId: where(text, "a node ID", isNodeId),
    epoch: EPOCH,
    revision: uint,
    up: bool,
    connection: uint,
    body: nullable(body),
  }),
  "a body from a node that is up",
  ({ up, body }) => !up || body !== null,
);

export const PRESENCE = json(withFormat(1, message));

/** Replaces a wildcard host in the broker's URL with `localAddress`, which is this node's IP address on one connection. */
export function withSeenAddress(body: PresenceBody, localAddress: string | null): PresenceBody {
  if (body.broker === null || localAddress === null) return body;
  const host = localAddress.includes(":") ? `[${localAddress}]` : localAddress;
  const broker = body.broker.replace(/\/\/(0\.0\.0\.0|\[::\])(?=[:/]|$)/, `//${host}`);
  return broker === body.broker ? body : { ...body, broker };
}

/**
 * An epoch identifies one run of a node's process. If two processes claim the same node, the newer epoch wins. At startup, the epoch is
 * chosen to be newer than both the wall clock's time and the previous process's epoch.
 *
 * Epochs wrap around like TCP sequence numbers: an epoch is newer if it is ahead by less than half of the range. So a newer epoch always
 * exists, even after an attacker has announced the highest number in a node's name.
 */
export interface CurrentEpoch {
  /** The current epoch. It may advance while the process runs; see `Epoch`. */
  readonly current: number;
}

export const EPOCHS = 2 ** 52;
/** The largest step to the next epoch. The step is random, so that two processes with the same epoch rarely choose the same next one. */
const STEP_MAX = 2 ** 16;

export function isEpoch(value: unknown): value is number {
  return typeof value === "number" && Number.isSafeInteger(value) && value >= 0 && value < EPOCHS;
}

export function isNewerEpoch(one: number, other: number): boolean {
  const ahead = (one - other + EPOCHS) % EPOCHS;
  return ahead > 0 && ahead < EPOCHS / 2;
}

export function epochAfter(epoch: number, random: Random): number {
  return (epoch + 1 + Math.floor(random.float() * STEP_MAX)) % EPOCHS;
}
