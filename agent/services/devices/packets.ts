import { isUtf8 } from "node:buffer";
import { demand, isSubscription, MqttError } from "./protocol.ts";

/**
 * Parses the packets that a client may send, and rejects whatever the specifications call malformed or a protocol error. The parser of
 * `mqtt-packet` tolerates much of that, and loses the order of user properties.
 */

export interface Publication {
  readonly topic: string;
  readonly payload: Buffer;
  readonly qos: number;
  readonly isRetained: boolean;
  readonly properties: Properties;
}

export interface SubscriptionRequest {
  readonly filter: string;
  readonly qos: number;
  readonly isNoLocal: boolean;
  readonly keepsRetain: boolean;
  /** MQTT 5's Retain Handling: send the retained messages always (0), only for a new subscription (1), or never (2). */
  readonly retainHandling: number;
}

interface Bodies {
  connect: {
    readonly clientId: string;
    readonly isClean: boolean;
    readonly keepAliveS: number;
    readonly will: Publication | null;
    readonly user: string | null;
    readonly password: Buffer | null;
    readonly properties: Properties;
  };
  publish: Publication & { readonly id: number };
  puback: { readonly id: number };
  pubrel: { readonly id: number };
  subscribe: {
    readonly id: number;
    readonly requests: readonly SubscriptionRequest[];
    readonly properties: Properties;
  };
  unsubscribe: { readonly id: number; readonly filters: readonly string[] };
  pingreq: object;
  disconnect: { readonly reasonCode: number; readonly properties: Properties };
}

export type Packet<Kind extends keyof Bodies = keyof Bodies> = {
  [Each in Kind]: { readonly kind: Each } & Bodies[Each];
}[Kind];

/** The id and the type of each property that a client may send (MQTT 5, 2.2.2.2). */
const PROPERTIES = {
  payloadFormat: [0x01, "flag"],
  messageExpiryS: [0x02, "uint32"],
  contentType: [0x03, "text"],
  responseTopic: [0x08, "topic"],
  correlationData: [0x09, "binary"],
  subscriptionId: [0x0b, "varint"],
  sessionExpiryS: [0x11, "uint32"],
  authenticationMethod: [0x15, "text"],
  authenticationData: [0x16, "binary"],
  requestProblem: [0x17, "flag"],
  willDelayS: [0x18, "uint32"],
  requestResponse: [0x19, "flag"],
  reasonString: [0x1f, "text"],
  receiveMaximum: [0x21, "uint16"],
  topicAliasMaximum: [0x22, "uint16"],
  topicAlias: [0x23, "uint16"],
  user: [0x26, "pair"],
  packetBytesMax: [0x27, "uint32"],
} as const;
type Name = keyof typeof PROPERTIES;
const NAMES = new Map(Object.entries(PROPERTIES).map(([name, [id]]) => [Number(id), name as Name]));

export type Properties = {
  readonly [Each in Name]?: ReturnType<Fields[(typeof PROPERTIES)[Each][1]]>;
} & {
  /** See `Details.properties`. */
  readonly forwarded?: Buffer;
};

const FORWARDED: readonly Name[] = [
  "payloadFormat",
  "contentType",
  "responseTopic",
  "correlationData",
  "user",
];
const NEVER_ZERO: readonly Name[] = ["subscriptionId", "receiveMaximum", "packetBytesMax"];
const OF_MESSAGE: readonly Name[] = [...FORWARDED, "messageExpiryS"];
const OF_PUBLISH: readonly Name[] = [...OF_MESSAGE, "topicAlias"];
const OF_CONNECT: readonly Name[] = [
  ...(["sessionExpiryS", "receiveMaximum", "packetBytesMax", "topicAliasMaximum"] as const),
  ...(["requestProblem", "requestResponse", "authenticationMethod", "authenticationData"] as const),
];

/** The reason codes that a client may send (MQTT 5, 3.4.2.1, 3.6.2.1 and 3.14.2.1). */
const PUBACK_CODES = [0x00, 0x10, 0x80, 0x83, 0x87, 0x90, 0x91, 0x97, 0x99];
const PUBREL_CODES = [0x00, 0x92];
const DISCONNECT_CODES = [0x00, 0x04, 0x80, 0x81, 0x82, 0x83, 0x90, 0x93, 0x94, 0x95, 0x96, 0x97, 0x98, 0x99];

/** The most filters or properties in one packet, because parsing and handling them blocks the event loop. */
const ITEMS_MAX = 5_000;
/** A NUL, other control characters, and Unicode's non-characters [MQTT-1.5.3-2]. */
const FORBIDDEN = /[\p{Cc}\p{Noncharacter_Code_Point}]/u;
const CONNECT = 0x10;
const PUBLISH = 0x30;
/** Mosquitto sets this bit in the protocol level of a bridge. */
const BRIDGE = 0x80;

/** Parses the packets of one connection. Each method throws an `MqttError`. */
export class PacketParser {
  /** The protocol level: 3 for MQTT 3.1, 4 for 3.1.1, or 5. */
  version = 4;
  #isBridge = false;
  #isConnected = false;

  /** `type` is the packet's first byte, and `body` follows the fixed header. The result has views into `body`. */
  parse(type: number, body: Buffer): Packet {
    // [MQTT-3.1.0-1], [MQTT-3.1.0-2]
    demand(
      (type === CONNECT) !== this.#isConnected,
      "protocolError",
      "A CONNECT must come first, and only once.",
    );
    this.#isConnected = true;
    const fields = new Fields(body);
    const packet = this.#parse(type, fields);
    demand(fields.isAtEnd, "malformed", "The packet has extra bytes.");
    return packet;
  }

  #parse(type: number, fields: Fields): Packet {
    if ((type & 0xf0) === PUBLISH) return this.#publish(type, fields);
    // MQTT 3.1 sets the DUP flag on any packet that it sends again.
    switch (this.version === 3 ? type & ~0x08 : type) {
      case CONNECT:
        return this.#connect(fields);
      case 0x40:
        return { kind: "puback", id: fields.packetId(), ...this.#reason(fields, PUBACK_CODES) };
      case 0x62:
        return { kind: "pubrel", id: fields.packetId(), ...this.#reason(fields, PUBREL_CODES) };
      case 0x82: {
        const id = fields.packetId();
        const properties = this.#properties(fields, ["subscriptionId"]);
        return { kind: "subscribe", id, properties, requests: fields.items(() => this.#request(fields)) };
      }
      case 0xa2: {
        const id = fields.packetId();
        this.#properties(fields, []);
        return { kind: "unsubscribe", id, filters: fields.items(() => fields.filter()) };
      }
      case 0xc0:
        return { kind: "pingreq" };
      case 0xe0:
        return { kind: "disconnect", ...this.#reason(fields, DISCONNECT_CODES, "sessionExpiryS") };
      default:
        // This includes wrong flags [MQTT-2.2.2-2].
        throw new MqttError(
          "protocolError",
          `A client must not send a packet of type 0x${type.toString(16)}.`,
        );
    }
  }

  #connect(fields: Fields): Packet {
    const protocol = fields.text();
    const level = fields.uint8();
    const version = level & ~BRIDGE;
    demand(protocol === "MQTT" || protocol === "MQIsdp", "malformed", "The protocol is not MQTT.");
    // [MQTT-3.1.2-2]
    demand(
      (protocol === "MQTT" ? [4, 5] : [3]).includes(version),
      "unsupportedVersion",
      "Use MQTT 3.1.1 or 5.",
    );
    this.version = version;
    this.#isBridge = level !== version;
    const flags = fields.uint8();
    const keepAliveS = fields.uint16();
    const properties = this.#properties(fields, OF_CONNECT);
    const has = (bits: number): boolean => (flags & bits) !== 0;
    const hasUser = has(0x80);
    const hasPassword = has(0x40);
    const hasWill = has(0x04);
    const qos = (flags >> 3) & 3;
    // [MQTT-3.1.2-3], [MQTT-3.1.2-13] to [MQTT-3.1.2-15], [MQTT-3.1.2-22]
    const areValid = !has(hasWill ? 0x01 : 0x39) && qos < 3 && (hasUser || !hasPassword || version === 5);
    demand(areValid, "malformed", "The flags of the CONNECT are invalid.");
    demand(
      properties.authenticationData === undefined || properties.authenticationMethod !== undefined,
      "protocolError",
      "The CONNECT has authentication data, but no method.",
    );
    const readWill = (): Publication => ({
      properties: this.#properties(fields, [...OF_MESSAGE, "willDelayS"]),
      topic: fields.topic(),
      payload: fields.binary(),
      qos,
      isRetained: has(0x20),
    });
    return {
      kind: "connect",
      isClean: has(0x02),
      keepAliveS,
      properties,
      clientId: fields.text(),
      will: hasWill ? readWill() : null,
      user: hasUser ? fields.text() : null,
      password: hasPassword ? fields.binary() : null,
    };
  }

  #publish(type: number, fields: Fields): Packet {
    const qos = (type >> 1) & 3;
    // [MQTT-3.3.1-2], [MQTT-3.3.1-4]
    demand(qos === 0 ? (type & 0x08) === 0 : qos < 3, "malformed", "The flags of the PUBLISH are invalid.");
    const topic = fields.text();
    const id = qos > 0 ? fields.packetId() : 0;
    const properties = this.#properties(fields, OF_PUBLISH);
    demand(properties.topicAlias === undefined, "badTopicAlias", "Topic aliases are not available."); // [MQTT5-3.3.2-9]
    const isRetained = (type & 1) === 1;
    return {
      kind: "publish",
      id,
      topic: checkTopic(topic),
      qos,
      isRetained,
      properties,
      payload: fields.rest(),
    };
  }

  #request(fields: Fields): SubscriptionRequest {
    const filter = fields.filter();
    const options = fields.uint8();
    const qos = options & 3;
    const retainHandling = options >> 4;
    // [MQTT-3-8.3-4], [MQTT5-3.8.3-5]
    const areValid = qos < 3 && (this.version === 5 ? retainHandling < 3 : options === qos);
    demand(areValid, "malformed", "The options of a subscription are invalid.");
    const isNoLocal = (options & 0x04) !== 0;
    const keepsRetain = (options & 0x08) !== 0;
    demand(
      !(isNoLocal && filter.startsWith("$share/")),
      "protocolError",
      "A shared subscription cannot be No Local.",
    ); // [MQTT5-3.8.3-4]
    // A bridge would otherwise send each message round in a loop, and lose its retain flag.
    const isBridge = this.#isBridge && this.version < 5;
    return {
      filter,
      qos,
      isNoLocal: isNoLocal || isBridge,
      keepsRetain: keepsRetain || isBridge,
      retainHandling,
    };
  }

  /** Reads the end of a packet, where MQTT 5 may have a reason code, and after that properties. */
  #reason(fields: Fields, codes: readonly number[], ...allowed: readonly Name[]) {
    const reasonCode = this.version < 5 || fields.isAtEnd ? 0 : fields.uint8();
    demand(codes.includes(reasonCode), "protocolError", "The reason code is invalid.");
    return {
      reasonCode,
      properties: fields.isAtEnd ? {} : this.#properties(fields, [...allowed, "reasonString"]),
    };
  }

  /** User properties are allowed everywhere, and may be repeated. */
  #properties(outer: Fields, allowed: readonly Name[]): Properties {
    const bytes = this.version < 5 ? null : outer.take(outer.varint());
    if (!bytes?.length) return {};
    const fields = new Fields(bytes);
    const found: Record<string, unknown> = {};
    const forwarded = fields.items(() => {
      const start = fields.at;
      const name = NAMES.get(fields.uint8());
      demand(
        name !== undefined && (name === "user" || allowed.includes(name)),
        "malformed",
        "A property is not allowed here.",
      );
      demand(name === "user" || !(name in found), "protocolError", "A property is repeated.");
      found[name] = fields[PROPERTIES[name][1]]();
      demand(found[name] !== 0 || !NEVER_ZERO.includes(name), "protocolError", "A property must not be 0.");
      return FORWARDED.includes(name) ? [bytes.subarray(start, fields.at)] : [];
    });
    return { ...found, forwarded: Buffer.concat(forwarded.flat()) };
  }
}

/** Reads the data types of MQTT 5, 1.5. */
class Fields {
  at = 0;
  readonly #bytes: Buffer;

  constructor(bytes: Buffer) {
    this.#bytes = bytes;
  }

  get isAtEnd(): boolean {
    return this.at === this.#bytes.length;
  }

  take(length: number): Buffer {
    return this.#bytes.subarray(this.#skip(length), this.at);
  }

  rest(): Buffer {
    return this.take(this.#bytes.length - this.at);
  }

  /** Reads items up to the end. There must be at least one [MQTT-3.8.3-3], [MQTT-3.10.3-2]. */
  items<Item>(read: () => Item): readonly Item[] {
    const items = [read()];
    while (!this.isAtEnd)
      demand(
        items.push(read()) <= ITEMS_MAX,
        "quotaExceeded",
        `A packet may have ${ITEMS_MAX} filters or properties.`,
      );
    return items;
  }

  uint8(): number {
    return this.#bytes.readUInt8(this.#skip(1));
  }

  uint16(): number {
    return this.#bytes.readUInt16BE(this.#skip(2));
  }

  uint32(): number {
    return this.#bytes.readUInt32BE(this.#skip(4));
  }

  varint(): number {
    for (let value = 0, shift = 0; ; shift += 7) {
      const byte = this.uint8();
      // [MQTT5-1.5.5-1]
      demand(shift <= 21 && (byte > 0 || shift === 0), "malformed", "A variable byte integer is too long.");
      value += (byte & 0x7f) << shift;
      if (byte < 0x80) return value;
    }
  }

  flag(): boolean {
    const value = this.uint8();
    demand(value <= 1, "protocolError", "A property must be 0 or 1.");
    return value === 1;
  }

  packetId(): number {
    const id = this.uint16();
    demand(id > 0, "protocolError", "A packet id must not be 0."); // [MQTT-2.3.1-1]
    return id;
  }

  binary(): Buffer {
    return this.take(this.uint16());
  }

  text(): string {
    const bytes = this.binary();
    const text = bytes.toString();
    // [MQTT-1.5.3-1]
    demand(
      isUtf8(bytes) && !FORBIDDEN.test(text),
      "malformed",
      "A text is not UTF-8, or has a control character.",
    );
    return text;
  }

  pair(): readonly [name: string, value: string] {
    return [this.text(), this.text()];
  }

  topic(): string {
    return checkTopic(this.text());
  }

  filter(): string {
    const filter = this.text();
    demand(isSubscription(filter), "malformed", "A topic filter is invalid.");
    return filter;
  }

  /** Returns the offset of the next `length` bytes, and moves past them. */
  #skip(length: number): number {
    this.at += length;
    demand(this.at <= this.#bytes.length, "malformed", "The packet ends too early.");
    return this.at - length;
  }
}

function checkTopic(topic: string): string {
  demand(/^[^+#]+$/.test(topic), "badTopic", "A topic must not be empty, or have a wildcard."); // [MQTT-3.3.2-2], [MQTT-4.7.3-1]
  return topic;
}

/** How one client gets a message. */
export interface Delivery {
  readonly packetId: number;
  readonly qos: number;
  readonly isRepeated: boolean;
  readonly isRetained: boolean;
  /** The remaining lifetime, if the message has one. */
  readonly leftS: number | undefined;
  readonly subscriptionIds: readonly number[];
}

/** Returns a PUBLISH without its payload, so that all subscribers can share one copy of that. */
export function encodePublishHead(
  message: {
    readonly topic: string;
    readonly payload: Uint8Array;
    readonly properties?: Uint8Array | undefined;
  },
  { packetId, qos, isRepeated, isRetained, leftS, subscriptionIds }: Delivery,
  version: number,
): Buffer {
  const topic = Buffer.from(message.topic);
  const after = qos > 0 ? bigEndian(packetId, 2) : [];
  const forwarded = (version === 5 && message.properties) || Buffer.alloc(0);
  if (version === 5) {
    const own = [
      ...(leftS === undefined ? [] : [PROPERTIES.messageExpiryS[0], ...bigEndian(leftS, 4)]),
      ...subscriptionIds.flatMap((id) => [PROPERTIES.subscriptionId[0], ...varint(id)]),
    ];
    after.push(...varint(own.length + forwarded.length), ...own);
  }
  const length = 2 + topic.length + after.length + forwarded.length + message.payload.length;
  const type = PUBLISH | (isRepeated ? 0x08 : 0) | (qos << 1) | Number(isRetained);
  const before = [type, ...varint(length), ...bigEndian(topic.length, 2)];
  return Buffer.concat([Buffer.from(before), topic, Buffer.from(after), forwarded]);
}

function bigEndian(value: number, length: number): number[] {
  const bytes = [];
  for (let shift = 8 * (length - 1); shift >= 0; shift -= 8) bytes.push((value >>> shift) & 0xff);
  return bytes;
}

function varint(value: number): readonly number[] {
  return value < 0x80 ? [value] : [0x80 | (value & 0x7f), ...varint(value >> 7)];
}
