import { type Answer, decode, encode, type Packet } from "dns-packet";

/**
 * An agent's DNS-SD announcement on the local network (RFC 6763), which is also its answer to a query for `_trivet._tcp`. One packet holds
 * all of its records: PTR, SRV, TXT and the address.
 */
export interface Announcement {
  /** 32 lower-case hexadecimal digits. */
  readonly nodeId: string;
  readonly cluster: string;
  /** The broker's IP address and port on the network where this is announced. */
  readonly address: string;
  readonly port: number;
  /** True if this withdraws an earlier announcement (RFC 6762 10.1). */
  readonly isGoodbye: boolean;
}

type Message = { readonly kind: "query" } | ({ readonly kind: "answer" } & Announcement);

const SERVICE = "_trivet._tcp.local";
/** The version of the bus's topics and datagrams. */
const PROTOCOL = "1";
/** Every Trivet packet contains these bytes. DNS name compression cannot hide them, because it leaves the first occurrence intact. */
const MARK = Buffer.from("_trivet");
/** The authoritative answer flag, which every mDNS response must set (RFC 6762 18.4). */
const ANSWER_FLAGS = 1 << 10;
/** Records that contain a host name or address are cached for two minutes, and all others for 75 minutes (RFC 6762 10). */
const ADDRESS_TTL_S = 120;
const POINTER_TTL_S = 4_500;
const NODE_ID = /^[0-9a-f]{32}$/;

/** Asks all agents to announce themselves. */
export const QUERY = encode({ type: "query", questions: [{ type: "PTR", name: SERVICE }] });

/** Encodes an announcement as a DNS response. If `hostName` is given, such as `shop-2.local`, it gets an address record too. */
export function encodeAnnouncement(announcement: Announcement, hostName: string | null = null): Buffer {
  const { nodeId, cluster, address, port, isGoodbye } = announcement;
  const instance = `${nodeId}.${SERVICE}`;
  const host = `trivet-${nodeId}.local`;
  // These records are unique to this node, so caches should flush their old entries (RFC 6762 10.2).
  const own = { ttl: isGoodbye ? 0 : ADDRESS_TTL_S, flush: true } as const;
  const addressOf = (name: string): Answer => ({
    ...own,
    type: address.includes(":") ? "AAAA" : "A",
    name,
    data: address,
  });
  return encode({
    type: "response",
    flags: ANSWER_FLAGS,
    answers: [
      { type: "PTR", name: SERVICE, ttl: isGoodbye ? 0 : POINTER_TTL_S, data: instance },
      ...(hostName === null ? [] : [addressOf(hostName)]),
    ],
    additionals: [
      { ...own, type: "SRV", name: instance, data: { port, target: host } },
      {
        ...own,
        type: "TXT",
        name: instance,
        data: [`protocol=${PROTOCOL}`, `cluster=${cluster}`, `node=${nodeId}`],
      },
      addressOf(host),
    ],
  });
}

/**
 * Decodes an mDNS packet. Returns null for other services, malformed packets, and agents with another protocol version. A query for the
 * address of `hostName` is treated like a query for the Trivet service. `hostName` must be lower case.
 */
export function decodeMessage(bytes: Buffer, hostName: string | null = null): Message | null {
  const hasMark = bytes.includes(MARK);
  // Most mDNS traffic is for other services, so skip decoding it.
  if (!hasMark && hostName === null) return null;
  let packet: Packet;
  try {
    packet = decode(bytes);
  } catch {
    // The input is untrusted, and the decoder throws many kinds of errors.
    return null;
  }
  const { type, questions = [], answers = [], additionals = [] } = packet;
  if (type === "response") return hasMark ? parseAnswer([...answers, ...additionals]) : null;
  const queries = (wanted: string | null, kind: string): boolean =>
    questions.some(({ type, name }) => name.toLowerCase() === wanted && [kind, "ANY"].includes(type));
  return (hasMark && queries(SERVICE, "PTR")) || queries(hostName, "A") ? { kind: "query" } : null;
}

function parseAnswer(records: readonly Answer[]): Message | null {
  const pointer = records.find((record) => record.type === "PTR" && record.name.toLowerCase() === SERVICE);
  const service = records.find((record) => record.type === "SRV");
  const text = records.find((record) => record.type === "TXT");
  const host = records.find((record) => record.type === "A" || record.type === "AAAA");
  if (pointer?.type !== "PTR" || service?.type !== "SRV" || text?.type !== "TXT") return null;
  if (host?.type !== "A" && host?.type !== "AAAA") return null;
  const attributes = new Map([text.data].flat().map((attribute) => splitAttribute(String(attribute))));
  const nodeId = attributes.get("node");
  const cluster = attributes.get("cluster");
  if (attributes.get("protocol") !== PROTOCOL || cluster === undefined) return null;
  if (nodeId === undefined || !NODE_ID.test(nodeId) || service.data.port === 0) return null;
  const { port } = service.data;
  return { kind: "answer", nodeId, cluster, address: host.data, port, isGoodbye: pointer.ttl === 0 };
}

function splitAttribute(attribute: string): readonly [string, string] {
  const [key = "", ...value] = attribute.split("=");
  return [key, value.join("=")];
}
