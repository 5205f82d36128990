import { lookup } from "node:dns/promises";
import { once } from "node:events";
import { connect } from "node:net";
import { networkInterfaces } from "node:os";
import { setTimeout as delay } from "node:timers/promises";
import type { Settings } from "../../config/settings.ts";
import { decodeMessage, QUERY } from "../../discovery/announcement.ts";
import { LinkSockets } from "../../discovery/link-sockets.ts";
import { servedNetworks } from "../../discovery/served-networks.ts";
import { systemErrorCode } from "../../platform/files/directory.ts";
import type { Logger } from "../../platform/logger.ts";
import { type Finding, judgeMulticast, type Probes, skipped } from "./judge.ts";

/**
 * TCP hides packet loss, except during the handshake: Linux resends a lost SYN or SYN-ACK only after one second (RFC 6298 2.1).
 * So each probe opens a connection to a broker's port, and counts as lost if that takes almost a second. This needs neither root
 * nor a key.
 */
const PROBE_TIMEOUT_MS = 900;
const PROBES = 40;
/** A broker limits the rate of connections from each address, and this box's agent shares that limit. */
const PROBE_INTERVAL_MS = 50;

export const hostIn = (url: string): string => new URL(url).hostname.replace(/^\[|\]$/g, "");

/** Takes two to three seconds. `url` is `mqtt://HOST:PORT` or `mqtts://HOST:PORT`. */
export async function probeBroker(url: string): Promise<Probes> {
  const roundTripsMs: number[] = [];
  let error: string | null = null;
  const onError = (cause: unknown): void => {
    if (systemErrorCode(cause) !== "ABORT_ERR") error = systemErrorCode(cause) ?? String(cause);
  };
  const probe = async (host: string, nth: number): Promise<void> => {
    await delay(nth * PROBE_INTERVAL_MS);
    const sinceMs = performance.now();
    const socket = connect({ host, port: Number(new URL(url).port) });
    await once(socket, "connect", { signal: AbortSignal.timeout(PROBE_TIMEOUT_MS) })
      .then(() => roundTripsMs.push(performance.now() - sinceMs), onError)
      .finally(() => socket.destroy());
  };
  await lookup(hostIn(url)).then(
    ({ address }) => Promise.all(Array.from({ length: PROBES }, (_, nth) => probe(address, nth))),
    onError,
  );
  return { url, sent: PROBES, roundTripsMs, error };
}

/** The query is repeated, because an agent responds at most once a second and a response may be lost. */
const QUESTIONS = 4;
const QUESTION_INTERVAL_MS = 1_000;

/** Sends the same mDNS query as an agent, but announces nothing. `hosts` lists the boxes whose agents are known to be up. */
export async function checkMulticast(
  { discovery, mqtt, cluster }: Settings,
  hosts: readonly string[],
  logger: Logger,
): Promise<Finding[]> {
  if (discovery === "off" || mqtt === null) return [skipped("Discovery is disabled on this box.")];
  const links = servedNetworks(mqtt.host, networkInterfaces());
  // An answer from this box says nothing about the network.
  const isNeighbour = (host: string): boolean =>
    links.some(({ has }) => has(host)) && links.every(({ broker }) => broker !== host);
  const expected = [...new Set(hosts)].filter(isNeighbour);
  const heard = new Set<string>();
  const sockets = new LinkSockets(logger, (bytes) => {
    const message = decodeMessage(bytes);
    if (message?.kind === "answer" && message.cluster === cluster && isNeighbour(message.address))
      heard.add(message.address);
  });
  if (!(await sockets.use(links))) return [skipped(`Cannot open a multicast socket for ${mqtt.host}.`)];
  for (let nth = 0; nth < QUESTIONS; nth += 1) {
    await sockets.send(() => QUERY);
    await delay(QUESTION_INTERVAL_MS);
    if (heard.size > 0 && expected.every((host) => heard.has(host))) break;
  }
  sockets.close();
  return judgeMulticast(expected, heard);
}
