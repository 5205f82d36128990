import type { IPublishPacket, UserProperties } from "mqtt-packet";
import { isTopicFilter } from "../../core/replica/topic-filter.ts";
import { bool, bytes, convert, list, optional, struct, text, uint, where } from "../../platform/codec.ts";

/** Citations such as [MQTT-3.3.2-2] refer to the MQTT 3.1.1 specification. Those such as [MQTT5-3.3.2-4] refer to MQTT 5.0. */

export const PACKET_BYTES_MAX = 256 * 1024;
const [TOPIC_BYTES_MAX, TOPIC_LEVELS_MAX] = [1_024, 32];
/** User properties are encoded again for each subscriber, so thousands of them would block the event loop. */
const USER_PROPERTIES_MAX = 32;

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
  noSharedSubscriptions: 0x9e,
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

/** False if the text has a NUL [MQTT-1.5.3-2] or had invalid UTF-8 [MQTT-1.5.3-1]. The parser replaces invalid bytes with U+FFFD. */
export function isMqttText(found: string): boolean {
  return !/[\0\uFFFD]/.test(found);
}

export function isFilter(filter: string): boolean {
  const fits = Buffer.byteLength(filter) <= TOPIC_BYTES_MAX && filter.split("/").length <= TOPIC_LEVELS_MAX;
  return fits && isMqttText(filter) && isTopicFilter(filter);
}

/** A topic has no wildcards [MQTT-3.3.2-2]. */
export function isTopic(topic: string): boolean {
  return !/[+#]/.test(topic) && isFilter(topic);
}

/** The properties that are forwarded to subscribers (MQTT 5, 3.3.2.3). Only the expiry changes on the way, because it counts down. */
type Properties = Omit<NonNullable<IPublishPacket["properties"]>, "topicAlias" | "subscriptionIdentifier">;

/** A message's metadata, which the stream stores in the message's `details` field. */
export interface Details {
  readonly qos: number;
  readonly isRetained: boolean;
  /** True if subscribers have already received the message over the bus. It is then stored in the stream only for upload to head office. */
  readonly isDelivered: boolean;
  /** The name of the publisher's session if that session has a No Local subscription; otherwise "". */
  readonly from: string;
  readonly properties?: Properties | undefined;
}

const mqttText = where(text, "valid text", isMqttText);
const userProperties = convert<UserProperties, readonly (readonly string[])[]>(
  list(list(mqttText)),
  (pairs) => Object.entries(pairs).map(([name, values]) => [name, values].flat()),
  (pairs) => Object.fromEntries(pairs.map(([name, ...values]) => [name, values])),
);

const DETAILS = struct<Details>({
  qos: uint,
  isRetained: bool,
  isDelivered: bool,
  from: text,
  properties: optional(
    struct<Properties>({
      payloadFormatIndicator: optional(bool),
      messageExpiryInterval: optional(uint),
      contentType: optional(mqttText),
      responseTopic: optional(where(text, "a topic", isTopic)),
      correlationData: optional(convert<Buffer, Uint8Array>(bytes, (data) => data, Buffer.from)),
      userProperties: optional(userProperties),
    }),
  ),
});

/** Throws an `MqttError` if there are too many properties, or if one is repeated or invalid. The parser checks none of this. */
export function encodeDetails(details: Details): Buffer {
  const count = Object.values(details.properties?.userProperties ?? {}).flat().length;
  demand(count <= USER_PROPERTIES_MAX, "quotaExceeded", "The message has too many user properties.");
  try {
    return Buffer.from(DETAILS.encode(details));
  } catch {
    throw new MqttError("protocolError", "A property of the message is invalid or repeated.");
  }
}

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
