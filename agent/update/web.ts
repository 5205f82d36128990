import { once } from "node:events";
import http, { type IncomingMessage } from "node:http";
import https from "node:https";
import { rootCertificates } from "node:tls";
import { type BrokerAccess, connectToBroker } from "../fleet/broker-stream.ts";
import type { Context } from "../platform/async/context.ts";
import { messageOf, TrivetError } from "../platform/trivet-error.ts";

const REDIRECTS_MAX = 5;
const STALL_MS = 60_000;

export interface WebOptions {
  /** A site reaches web servers through the proxy of its broker, and also trusts the broker's CA. Null for a site without a fleet. */
  readonly access: Pick<BrokerAccess, "proxy" | "authorities"> | null;
  readonly signal: AbortSignal;
}

export interface WebContext extends Context {
  readonly access: () => WebOptions["access"];
}

/**
 * Requests the file at `url` from byte `offset` on, and follows redirects. Resolves with a 200 or 206 response, whose body fails if it stalls.
 * Rejects with `download-failed`.
 */
export async function openUrl(
  url: string,
  offset: number,
  { access, signal }: WebOptions,
): Promise<IncomingMessage> {
  const { proxy = null, authorities: own = null } = access ?? {};
  const route = { proxy, authorities: own && [...rootCertificates, own].join("\n"), certificate: null };
  let target = new URL(url);
  try {
    for (let redirects = 0; ; redirects++) {
      const socket = await connectToBroker({ ...route, broker: target.origin }, signal);
      const headers = offset > 0 ? { range: `bytes=${offset}-` } : {};
      const get = target.protocol === "https:" ? https.request : http.request;
      const sent = get(target, { headers, signal, createConnection: () => socket });
      socket.setTimeout(STALL_MS, () => socket.destroy(new Error(`no data for ${STALL_MS / 1_000} s`)));
      // After the headers, errors are reported by the response.
      const [response] = await once(sent.on("error", () => undefined).end(), "response");
      const [statusCode, location] = [response.statusCode, response.headers.location];
      if (statusCode === 200 || statusCode === 206) return response;
      response.destroy();
      if (location === undefined || redirects === REDIRECTS_MAX) throw new Error(`HTTP ${statusCode}`);
      target = new URL(location, target);
    }
  } catch (cause) {
    throw downloadFailed(url, cause);
  }
}

export function downloadFailed(url: string, cause: unknown): TrivetError {
  const message = `cannot download ${showUrl(url)}: ${messageOf(cause)}`;
  return new TrivetError("download-failed", message, { cause });
}

/** Returns the URL without its password and query, which may be secret. */
export function showUrl(url: string): string {
  const { origin, pathname } = new URL(url);
  return origin + pathname;
}
