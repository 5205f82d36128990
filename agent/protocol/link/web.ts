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
const BEARER = /^Bearer /i;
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
  /** Opens the body. It may be called again, after the server has asked for a login. */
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
  let { authorization } = login;
  let hasAnswered = false;
  for (let target = first, redirects = 0; redirects <= REDIRECTS_MAX;) {
    if (!/^https?:$/.test(target.protocol)) throw new Error("the server redirects to another protocol");
    // A registry may redirect to a storage service, which must not get the login.
    const isFirst = target.origin === first.origin;
    const all = { ...headers, ...(isFirst && authorization && { authorization }) };
    const request = await startRequest(target, route, { method, headers: all, signal: web.signal });
    const response = await sendUnlessStalled(request, body?.());
    const {
      statusCode = 0,
      headers: { location, "www-authenticate": challenge = "" },
    } = response;
    const mayLogIn = isFirst && !hasAnswered;
    if (statusCode >= 300 && statusCode < 400 && location !== undefined) {
      response.destroy();
      target = new URL(location, target);
      redirects++;
    } else if (mayLogIn && statusCode === 401 && login.canAnswer(challenge, authorization)) {
      response.destroy();
      authorization = await login.answer(challenge, web);
      hasAnswered = true;
    } else if (mayLogIn && statusCode === 403 && BEARER.test(authorization ?? "")) {
      // The token may have expired, or be for another repository. GHCR sends its challenge only to a request without a login.
      response.destroy();
      authorization = null;
    } else return response;
  }
  throw new Error("too many redirects");
}

/**
 * A login at a registry: HTTP Basic, or a token that is fetched with it (https://distribution.github.io/distribution/spec/auth/token/).
 * Nothing is sent until the registry asks, because GHCR refuses a password in place of a token. Keep the object, so that it asks only once.
 */
export class Login {
  readonly #basic: string | null;
  #authorization: string | null = null;

  /** `credentials` is `USER:PASSWORD`, or null for anonymous access, which may need a token too. */
  constructor(credentials: string | null) {
    this.#basic = credentials && `Basic ${Buffer.from(credentials).toString("base64")}`;
  }

  /** Returns a login that is sent at once. That saves a connection to the fleet's own server, which always wants HTTP Basic. */
  static basic(credentials: string): Login {
    const login = new Login(credentials);
    login.#authorization = login.#basic;
    return login;
  }

  /** The header that the registry has last asked for. */
  get authorization(): string | null {
    return this.#authorization;
  }

  /** False if there is nothing else to try than the header that was `refused`. */
  canAnswer(challenge: string, refused: string | null): boolean {
    return BEARER.test(challenge) || this.#basic !== refused;
  }

  /** Resolves with the header that a `WWW-Authenticate` header asks for. */
  async answer(challenge: string, web: WebOptions): Promise<string | null> {
    const isBearer = BEARER.test(challenge);
    this.#authorization = isBearer ? `Bearer ${await this.#fetchToken(challenge, web)}` : this.#basic;
    return this.#authorization;
  }

  async #fetchToken(challenge: string, { access, signal }: WebOptions): Promise<string> {
    const fields = Array.from(challenge.matchAll(/(\w+)="([^"]*)"/g), ([, name, value]) => [name, value]);
    const { realm = "", service, scope } = Object.fromEntries(fields);
    const url = new URL(realm);
    for (const [name, value] of Object.entries({ service, scope }))
      if (value) url.searchParams.set(name, value);
    const deadline = AbortSignal.any([signal, AbortSignal.timeout(STALL_MS)]);
    const request = await startRequest(url, routeOf(access), {
      method: "GET",
      headers: this.#basic ? { authorization: this.#basic } : {},
      signal: deadline,
    });
    const response = await responseTo(request.end(), TOKEN_BYTES_MAX);
    const { token, access_token: other } = parseJsonObject(await text(response)) ?? {};
    if (response.statusCode !== 200)
      throw new Error(`the login was refused with HTTP ${response.statusCode}`);
    return String(token ?? other);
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
  return isOwn && password ? Login.basic(`${site}:${password}`) : null;
}

/** Only a body counts as progress, because a server can pad the rest of a response without end. */
function sendUnlessStalled(request: ClientRequest, body: Readable | undefined): Promise<IncomingMessage> {
  let bytes = 0;
  let response: IncomingMessage | undefined;
  const count = (length: number): void => {
    bytes += length;
  };
  const timer = setInterval(() => {
    // Bytes that nobody has read show that the reader is the slow side, as it is when many downloads share a low rate.
    const unread = response?.readableLength ?? 0;
    if (bytes + unread < PROGRESS_BYTES) (response ?? request).destroy(new Error("the transfer has stalled"));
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
