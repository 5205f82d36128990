import { randomBytes } from "node:crypto";
import { connect } from "node:net";
import { MqttClient } from "mqtt";
import type { Clock } from "../platform/clock.ts";
import type { TlsClient } from "../tls/tls-client.ts";
import { leaveOutLargePackets } from "./mqtt-frames.ts";
import { credentialsOf, type HubLogin, parseHubUrl } from "./open-hub-client.ts";
import { HUB_TOPIC, inboxTopic, isNodeId, parseNodeTopic, presenceFilter } from "./topics.ts";

/**
 * Who has no cluster key that is good, and wants one, can only ask openly. What it asks, and what it is told, has to prove by itself who
 * says it, and to be of no use to others; the bus only carries it, with one of these before it, which nothing else begins with.
 */
export const OPEN_QUESTION = 4;
export const OPEN_ANSWER = 5;

/** Of the nodes that a hub knows, at most so many are asked. */
const ASKED_MAX = 16;
/** Of a hub: less than what `Bus` takes, since nothing large is expected. */
const PACKET_BYTES_MAX = 64 * 1024;
/** A broker may refuse clients that it never hears of. */
const KEEPALIVE_S = 10;

/** Who asks, and how it gets to the hub. */
export interface OpenAsker {
  readonly cluster: string;
  readonly nodeId: string;
  readonly tls: TlsClient;
  /** Null: the hub asks for none. */
  readonly login: HubLogin | null;
  readonly clock: Clock;
}

export interface OpenQuestion<Answer> {
  /** What to ask the node `to`; null for one whose answer is worth nothing. */
  readonly ask: (to: string) => Uint8Array | null;
  /** Null for what is no answer. */
  readonly read: (answer: Buffer) => Answer | null;
  /** Of one hub. */
  readonly timeoutMs: number;
  readonly signal: AbortSignal;
}

/**
 * Asks the node whose broker this is, and those that the hub knows, as far as it tells of them: as a guest (see `BrokerGuests`) this one
 * hears of no others. Resolves with the first answer; null if there is none in time, or the hub cannot be reached.
 */
export function askOpenly<Answer>(
  url: string,
  { cluster, nodeId, tls, login, clock }: OpenAsker,
  { ask, read, timeoutMs, signal }: OpenQuestion<Answer>,
): Promise<Answer | null> {
  const address = parseHubUrl(url);
  if (address === null || signal.aborted) return Promise.resolve(null);
  return new Promise((resolve) => {
    // A password is not for everyone.
    const socket = address.isSecure
      ? tls.connect(address, login === null ? "anyone" : "trusted")
      : connect({ ...address, noDelay: true });
    leaveOutLargePackets(socket, PACKET_BYTES_MAX);
    const client = new MqttClient(() => socket, {
      ...{ protocolVersion: 4, clean: true, clientId: newAskerId(nodeId), keepalive: KEEPALIVE_S },
      ...{ reconnectPeriod: 0, connectTimeout: timeoutMs, resubscribe: false, timerVariant: "native" },
      ...credentialsOf(login, nodeId),
    });
    const end = (answer: Answer | null): void => {
      timer.cancel();
      signal.removeEventListener("abort", giveUp);
      client.end(true);
      resolve(answer);
    };
    const giveUp = (): void => end(null);
    const timer = clock.setTimer(timeoutMs, giveUp);
    signal.addEventListener("abort", giveUp, { once: true });
    const inbox = inboxTopic(cluster, nodeId);
    const asked = new Set([nodeId]);
    client.on("connect", () => client.subscribe([inbox, HUB_TOPIC, presenceFilter(cluster)]));
    client.on("message", (topic, payload) => {
      if (topic === inbox) {
        const answer = payload[0] === OPEN_ANSWER ? read(payload.subarray(1)) : null;
        if (answer !== null) end(answer);
        return;
      }
      const to = topic === HUB_TOPIC ? payload.toString("latin1") : (parseNodeTopic(topic)?.nodeId ?? "");
      if (!isNodeId(to) || asked.has(to) || asked.size > ASKED_MAX) return;
      const question = ask(to);
      if (question === null) return;
      asked.add(to);
      client.publish(inboxTopic(cluster, to), Buffer.concat([Buffer.from([OPEN_QUESTION]), question]));
    });
    // The connection ends then, which says all that matters here.
    client.on("error", () => undefined);
    client.on("close", giveUp);
  });
}

/** No link of a node has such a client id. It is another one each time: who has the same would end the connection. */
function newAskerId(nodeId: string): string {
  return `${nodeId}-asks-${randomBytes(4).toString("hex")}`;
}

export function isAskerId(clientId: string): boolean {
  return /^[0-9a-f]{32}-asks-[0-9a-f]{8}$/.test(clientId);
}

export function openAnswer(answer: Uint8Array): Buffer {
  return Buffer.concat([Buffer.from([OPEN_ANSWER]), answer]);
}
