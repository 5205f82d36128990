import { bool, bytes, optional, struct, text, uint } from "../../platform/encoding/codec.ts";
import { isTopicFilter } from "../../platform/text/topic-filter.ts";

/** Citations such as [MQTT-3.3.2-2] refer to the MQTT 3.1.1 specification. Those such as [MQTT5-3.3.2-4] refer to MQTT 5.0. */

const TOPIC_BYTES_MAX = 1_024;
const TOPIC_LEVELS_MAX = 32;
/** A packet above this size is large. A token's clients have only a few of those in memory at a time: see `Outlet.inTurn`. */
export const LARGE_BYTES = 64 * 1024;

/** The reason codes of MQTT 5 (2.4). */
export const REASON = {
  success: 0x00,
  noSubscription: 0x11,
  unspecified: 0x80,
  malformed: 0x81,
  protocolError: 0x82,
  unsupportedVersion: 0x84,
  badClientId: 0x85,
  badPassword: 0x86,
  notAuthorized: 0x87,
  unavailable: 0x88,
  busy: 0x89,
  shuttingDown: 0x8b,
  badAuthenticationMethod: 0x8c,
  keepAliveTimeout: 0x8d,
  takenOver: 0x8e,
  badFilter: 0x8f,
  badTopic: 0x90,
  unknownPacketId: 0x92,
  badTopicAlias: 0x94,
  tooLarge: 0x95,
  quotaExceeded: 0x97,
} as const;
export type Reason = keyof typeof REASON;

/** The CONNACK return codes of MQTT 3.1.1 (3.2.2.3). If a reason has no code, the connection is closed without a CONNACK [MQTT-3.2.2-6]. */
export const RETURN_CODES: Readonly<Partial<Record<Reason, number>>> = {
  unsupportedVersion: 1,
  badClientId: 2,
  unavailable: 3,
  shuttingDown: 3,
  quotaExceeded: 3,
  badPassword: 4,
  notAuthorized: 5,
};

/** An error that ends a connection. An MQTT 5 client receives the reason. */
export class MqttError extends Error {
  readonly reason: Reason;

  constructor(reason: Reason, message: string) {
    super(message);
    this.reason = reason;
  }
}

export function takenOver(): MqttError {
  return new MqttError("takenOver", "A newer connection has taken the session.");
}

export function demand(isMet: boolean, reason: Reason, message: string): asserts isMet {
  if (!isMet) throw new MqttError(reason, message);
}

/** True unless a topic or a filter is longer or deeper than this broker allows. */
export function isWithinLimits(topic: string): boolean {
  return Buffer.byteLength(topic) <= TOPIC_BYTES_MAX && topic.split("/").length <= TOPIC_LEVELS_MAX;
}

/** Returns the topic filter of a shared subscription, `$share/GROUP/FILTER`, or null for any other subscription. */
export function sharedFilterOf(filter: string): string | null {
  return /^\$share\/[^/+#]+\/(.+)$/s.exec(filter)?.[1] ?? null;
}

/** [MQTT5-4.8.2-1], [MQTT5-4.8.2-2] */
export function isSubscription(filter: string): boolean {
  return isTopicFilter(filter) && (!filter.startsWith("$share/") || sharedFilterOf(filter) !== null);
}

/** A message's metadata, which the stream stores in the message's `details` field. */
export interface Details {
  readonly qos: number;
  readonly isRetained: boolean;
  /** True if subscribers have already received the message over the bus. It is then stored in the stream only for upload to head office. */
  readonly isDelivered: boolean;
  /** The name of the publisher's session if that session has a No Local subscription; otherwise "". */
  readonly from: string;
  /** MQTT 5's Message Expiry Interval. It is not among the `properties`, because it counts down. */
  readonly lifeS?: number | undefined;
  /** The properties that subscribers get (MQTT 5, 3.3.2.3), as the publisher has encoded them. */
  readonly properties?: Uint8Array | undefined;
}

export const DETAILS = struct<Details>({
  qos: uint,
  isRetained: bool,
  isDelivered: bool,
  from: text,
  lifeS: optional(uint),
  properties: optional(bytes),
});

const ROW_CHANGE: Details = { qos: 1, isRetained: false, isDelivered: false, from: "" };

/** A message on its way to subscribers. */
export interface Message extends Details {
  /** The id in the stream, or 0 if the message came over the bus. */
  readonly id: number;
  readonly atMs: number;
  readonly topic: string;
  readonly payload: Uint8Array;
  /** The encoded `Details`. */
  readonly details: Uint8Array;
}

export function withDetails(stored: Omit<Message, keyof Details>): Message {
  const { id, atMs, topic, payload, details } = stored;
  return {
    id,
    atMs,
    topic,
    payload,
    details,
    ...(details.length === 0 ? ROW_CHANGE : DETAILS.decode(details)),
  };
}

/** Returns a QoS 0 message of the broker's own, which is not in the stream. */
export function noticeOf(topic: string, payload: string, atMs: number): Message {
  const details = DETAILS.encode({ ...ROW_CHANGE, qos: 0 });
  return withDetails({ id: 0, atMs, topic, payload: Buffer.from(payload), details });
}
