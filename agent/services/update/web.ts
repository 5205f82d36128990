import type { ClientRequest, IncomingMessage } from "node:http";
import { rootCertificates } from "node:tls";
import type { Context } from "../../platform/async/context.ts";
import { onBodyBytes, responseTo } from "../../platform/async/http-response.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { type BrokerAccess, startRequest } from "../fleet/broker-stream.ts";

const REDIRECTS_MAX = 5;
/** A response has stalled if fewer than `PROGRESS_BYTES` of its body arrive within `STALL_MS`. */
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
 * The caller must limit the size of the body. Rejects with `download-failed`.
 */
export async function openUrl(
  url: string,
  offset: number,
  { access, signal }: WebOptions,
): Promise<IncomingMessage> {
  const { proxy = null, authorities: own = null } = access ?? {};
  const route = { proxy, authorities: own && [...rootCertificates, own].join("\n") };
  let target = new URL(url);
  try {
    for (let redirects = 0; ; redirects++) {
      if (!/^https?:$/.test(target.protocol)) throw new Error("the server redirects to another protocol");
      const headers = offset > 0 ? { range: `bytes=${offset}-` } : {};
      const response = await sendUnlessStalled(
        await startRequest(target, route, { method: "GET", headers, signal }),
      );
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

/** Only the body counts as progress, because a server can pad the rest of a response without end. */
function sendUnlessStalled(request: ClientRequest): Promise<IncomingMessage> {
  let bytes = 0;
  let response: IncomingMessage | undefined;
  const timer = setInterval(() => {
    if (bytes < PROGRESS_BYTES) (response ?? request).destroy(new Error("the transfer has stalled"));
    bytes = 0;
  }, STALL_MS);
  request.once("close", () => clearInterval(timer));
  request.once("response", (incoming) => {
    response = incoming;
    onBodyBytes(incoming, (length) => {
      bytes += length;
    });
  });
  return responseTo(request.end(), Infinity);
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
