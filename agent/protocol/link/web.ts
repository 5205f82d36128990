import type { ClientRequest, IncomingMessage, OutgoingHttpHeaders } from "node:http";
import { pipeline, type Readable } from "node:stream";
import { text } from "node:stream/consumers";
import { rootCertificates } from "node:tls";
import type { Context } from "../../platform/async/context.ts";
import { onBodyBytes, responseTo } from "../../platform/async/http-response.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { Enrolment } from "../documents/enrolment.ts";
import { type BrokerAccess, startRequest } from "./broker-stream.ts";

const REDIRECTS_MAX = 5;
const TOKEN_BYTES_MAX = 64 * 1024;
/** A response has stalled if fewer than `PROGRESS_BYTES` of its body arrive within `STALL_MS`. */
export const PROGRESS_BYTES = 1_024;
export const STALL_MS = 90_000;

export interface WebOptions {
  /** The connection to the fleet's broker. Requests use its proxy, and also trust its CA. Null without a fleet. */
  readonly access:
    | (Pick<BrokerAccess, "proxy" | "authorities"> & Partial<Pick<Enrolment, "broker" | "site" | "password">>)
    | null;
  /** The login for a registry. By default, a site logs in to the one on its broker's host as it does to the broker. */
  readonly login?: Login | undefined;
  readonly signal: AbortSignal;
}

export interface WebContext extends Context {
  readonly access: () => WebOptions["access"];
}

/**
 * Requests the file at `url` from byte `offset` on, and follows redirects. Resolves with a 200 or 206 response, whose body fails if it stalls.
 * The caller must limit the size of the body. Rejects with `download-failed`.
 */
export async function openUrl(url: string, offset: number, web: WebOptions): Promise<IncomingMessage> {
  try {
    const response = await sendRequest(
      url,
      { headers: offset > 0 ? { range: `bytes=${offset}-` } : {} },
      web,
    );
    if (response.statusCode === 200 || response.statusCode === 206) return response;
    response.destroy();
    throw new Error(`HTTP ${response.statusCode}`);
  } catch (cause) {
    throw downloadFailed(url, cause);
  }
}

export interface WebRequest {
  readonly method?: string;
  readonly headers?: OutgoingHttpHeaders;
  /** Opens the body. It may be called again, after the server has asked for a token. */
  readonly body?: () => Readable;
}

/** Sends a request, and follows redirects. Resolves with a response of any other status, whose body fails if it stalls. */
export async function sendRequest(
  url: string,
  { method = "GET", headers, body }: WebRequest,
  web: WebOptions,
): Promise<IncomingMessage> {
  const route = routeOf(web.access);
  const first = new URL(url);
  const login = web.login ?? findSiteLogin(first, web.access) ?? new Login(null);
  for (let target = first, tries = 0; tries <= REDIRECTS_MAX; tries++) {
    if (!/^https?:$/.test(target.protocol)) throw new Error("the server redirects to another protocol");
    // A registry may redirect to a storage service, which must not get the login.
    const isFirst = target.origin === first.origin;
    const all = { ...headers, ...(isFirst && login.headers) };
    const request = await startRequest(target, route, { method, headers: all, signal: web.signal });
    const response = await sendUnlessStalled(request, body?.());
    const {
      statusCode = 0,
      headers: { location, "www-authenticate": challenge = "" },
    } = response;
    const isRedirect = statusCode >= 300 && statusCode < 400 && location !== undefined;
    const needsToken = statusCode === 401 && isFirst && tries === 0 && /^Bearer /i.test(challenge);
    if (!isRedirect && !needsToken) return response;
    response.destroy();
    if (isRedirect) target = new URL(location, target);
    else await login.fetchToken(challenge, web);
  }
  throw new Error("too many redirects");
}

/** A login at a registry: HTTP Basic, or a token that is fetched with it (https://distribution.github.io/distribution/spec/auth/token/). */
export class Login {
  readonly #basic: OutgoingHttpHeaders;
  #token: string | null = null;

  /** `credentials` is `USER:PASSWORD`, or null for anonymous access, which may need a token too. */
  constructor(credentials: string | null) {
    this.#basic =
      credentials === null ? {} : { authorization: `Basic ${Buffer.from(credentials).toString("base64")}` };
  }

  get headers(): OutgoingHttpHeaders {
    return this.#token === null ? this.#basic : { authorization: `Bearer ${this.#token}` };
  }

  async fetchToken(challenge: string, { access, signal }: WebOptions): Promise<void> {
    const fields = Array.from(challenge.matchAll(/(\w+)="([^"]*)"/g), ([, name, value]) => [name, value]);
    const { realm = "", service, scope } = Object.fromEntries(fields);
    const url = new URL(realm);
    for (const [name, value] of Object.entries({ service, scope }))
      if (value) url.searchParams.set(name, value);
    const deadline = AbortSignal.any([signal, AbortSignal.timeout(STALL_MS)]);
    const request = await startRequest(url, routeOf(access), {
      method: "GET",
      headers: this.#basic,
      signal: deadline,
    });
    const response = await responseTo(request.end(), TOKEN_BYTES_MAX);
    const { token, access_token: other } = parseJsonObject(await text(response)) ?? {};
    if (response.statusCode !== 200)
      throw new Error(`the login was refused with HTTP ${response.statusCode}`);
    this.#token = String(token ?? other);
  }
}

function routeOf(access: WebOptions["access"]): Pick<BrokerAccess, "proxy" | "authorities"> {
  const { proxy = null, authorities: own = null } = access ?? {};
  return { proxy, authorities: own && [...rootCertificates, own].join("\n") };
}

function findSiteLogin({ protocol, hostname, pathname }: URL, access: WebOptions["access"]): Login | null {
  const { broker, site, password } = access ?? {};
  const isOwn =
    broker && protocol === "https:" && hostname === new URL(broker).hostname && pathname.startsWith("/v2/");
  return isOwn && password ? new Login(`${site}:${password}`) : null;
}

/** Only a body counts as progress, because a server can pad the rest of a response without end. */
function sendUnlessStalled(request: ClientRequest, body: Readable | undefined): Promise<IncomingMessage> {
  let bytes = 0;
  let response: IncomingMessage | undefined;
  const count = (length: number): void => {
    bytes += length;
  };
  const timer = setInterval(() => {
    if (bytes < PROGRESS_BYTES) (response ?? request).destroy(new Error("the transfer has stalled"));
    bytes = 0;
  }, STALL_MS);
  request.once("close", () => clearInterval(timer));
  request.once("response", (incoming) => {
    response = incoming;
    onBodyBytes(incoming, count);
  });
  // Errors here can be ignored, since they also make the request fail.
  if (body)
    pipeline(
      body.on("data", ({ length }) => count(length)),
      request,
      () => undefined,
    );
  else request.end();
  return responseTo(request, Infinity);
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
