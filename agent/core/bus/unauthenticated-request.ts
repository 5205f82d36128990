import { randomBytes } from "node:crypto";
import { connect } from "node:net";
import { BrokerClient } from "./broker-client.ts";
import { type BrokerClientOptions, credentials, parseBrokerUrl } from "./open-broker-client.ts";
import { BROKER_ID_TOPIC, inboxTopic, isNodeId, parseNodeTopic, presenceFilter } from "./topics.ts";

/**
 * The first byte of an unauthenticated request or response. A node that has no valid cluster key sends such a request to obtain the key. No
 * other packet starts with these bytes. The bus does not protect the payloads, so the caller must authenticate and encrypt them.
 */
export const UNAUTHENTICATED_REQUEST = 4;
export const UNAUTHENTICATED_RESPONSE = 5;

/** The maximum number of nodes to ask per broker. */
const RECEIVERS_MAX = 16;
/** This is lower than the bus's `packetBytesMax`, because no large packets are expected. */
const PACKET_BYTES_MAX = 64 * 1024;
/** A keep-alive is set because a broker may refuse clients that have none. */
const KEEPALIVE_S = 10;

export interface Requester extends Pick<BrokerClientOptions, "nodeId" | "login" | "tls" | "clock"> {
  readonly cluster: string;
}

export interface UnauthenticatedRequest<Result> {
  /** Builds the request for the node `to`, or returns null to skip that node. */
  readonly encode: (to: string) => Uint8Array | null;
  /** Parses a response, or returns null if it is invalid. */
  readonly read: (response: Buffer) => Result | null;
  /** The timeout per broker. */
  readonly timeoutMs: number;
  readonly signal: AbortSignal;
}

/**
 * Connects to the broker at `url`, and sends the request to the node that runs it and to each node whose presence it delivers. A broker
 * delivers no presence to a guest (see `BrokerAccess`). Resolves with the first response, or with null on a timeout or a failed connection.
 */
export function requestUnauthenticated<Result>(
  url: string,
  { cluster, nodeId, tls, login, clock }: Requester,
  { encode, read, timeoutMs, signal }: UnauthenticatedRequest<Result>,
): Promise<Result | null> {
  const address = parseBrokerUrl(url);
  if (address === null || signal.aborted) return Promise.resolve(null);
  return new Promise((resolve) => {
    // Send a password only to a trusted broker.
    const socket = address.isSecure
      ? tls.connect(address, login === null ? "anyone" : "trusted")
      : connect({ ...address, noDelay: true });
    const client = new BrokerClient(
      socket,
      {
        ...credentials(login, nodeId),
        clientId: newRequesterId(nodeId),
        keepalive: KEEPALIVE_S,
        connectTimeout: timeoutMs,
      },
      { clock, packetBytesMax: PACKET_BYTES_MAX, unackedMax: 1 },
    );
    const end = (response: Result | null): void => {
      timer.cancel();
      signal.removeEventListener("abort", giveUp);
      void client.close(false);
      resolve(response);
    };
    const giveUp = (): void => end(null);
    const timer = clock.setTimer(timeoutMs, giveUp);
    signal.addEventListener("abort", giveUp, { once: true });
    const inbox = inboxTopic(cluster, nodeId);
    const contacted = new Set([nodeId]);
    client.on("connect", () => client.subscribe([inbox, BROKER_ID_TOPIC, presenceFilter(cluster)]));
    client.on("message", (topic, payload) => {
      if (topic === inbox) {
        const response = payload[0] === UNAUTHENTICATED_RESPONSE ? read(payload.subarray(1)) : null;
        if (response !== null) end(response);
        return;
      }
      const to =
        topic === BROKER_ID_TOPIC ? payload.toString("latin1") : (parseNodeTopic(topic)?.nodeId ?? "");
      if (!isNodeId(to) || contacted.has(to) || contacted.size > RECEIVERS_MAX) return;
      const request = encode(to);
      if (request === null) return;
      contacted.add(to);
      client.publish(
        inboxTopic(cluster, to),
        Buffer.concat([Buffer.from([UNAUTHENTICATED_REQUEST]), request]),
      );
    });
    client.on("close", giveUp);
  });
}

/** Returns a client ID that no link uses. It is random, because a broker disconnects a client when another connects with the same ID. */
function newRequesterId(nodeId: string): string {
  return `${nodeId}-request-${randomBytes(4).toString("hex")}`;
}

export function isRequesterId(clientId: string): boolean {
  return /^[0-9a-f]{32}-request-[0-9a-f]{8}$/.test(clientId);
}

export function unauthenticatedResponse(response: Uint8Array): Buffer {
  return Buffer.concat([Buffer.from([UNAUTHENTICATED_RESPONSE]), response]);
}
