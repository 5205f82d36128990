import { once } from "node:events";
import http, { type IncomingMessage } from "node:http";
import https from "node:https";
import type { Socket } from "node:net";
import { rootCertificates } from "node:tls";
import { type BrokerAccess, connectToBroker } from "../fleet/broker-stream.ts";
import type { Context } from "../platform/async/context.ts";
import { messageOf, TrivetError } from "../platform/trivet-error.ts";

const REDIRECTS_MAX = 5;
/** A response has stalled if fewer than `PROGRESS_BYTES` arrive within `STALL_MS`. */
export const [PROGRESS_BYTES, STALL_MS] = [1_024, 90_000];

export interface WebOptions {
  /** The proxy and CA of the connection to the fleet's broker. Downloads use that proxy and also trust that CA. Null without a fleet. */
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
      abortIfStalled(socket);
      // The empty listener ignores request errors that occur after the headers, because the response reports those too.
      const [response] = await once(sent.on("error", () => undefined).end(), "response");
      const [statusCode, location] = [response.statusCode, response.headers.location];
      if (statusCode === 200 || statusCode === 206) return response;
      response.destroy();
      if (location === undefined) throw new Error(`HTTP ${statusCode}`);
      if (redirects === REDIRECTS_MAX) throw new Error("too many redirects");
      target = new URL(location, target);
    }
  } catch (cause) {
    throw downloadFailed(url, cause);
  }
}

function abortIfStalled(socket: Socket): void {
  let before = socket.bytesRead;
  const timer = setInterval(() => {
    if (socket.bytesRead < before + PROGRESS_BYTES) socket.destroy(new Error("the transfer has stalled"));
    before = socket.bytesRead;
  }, STALL_MS);
  socket.once("close", () => clearInterval(timer));
}

export function downloadFailed(url: string, cause: unknown): TrivetError {
  const message = `cannot download ${showUrl(url)}: ${messageOf(cause)}`;
  return new TrivetError("download-failed", message, { cause });
}

/** Returns the URL's server and, for an artifact, its file name. The rest may be secret: a channel's artifacts share the channel's path. */
export function showUrl(url: string): string {
  const { origin, pathname } = new URL(url);
  return `${origin}/...${/\/[^/]+\.tvt$/.exec(pathname)?.[0] ?? ""}`;
}
