import { type IncomingMessage, request as requestPlainly } from "node:http";
import { request as requestOverTls } from "node:https";
import { Readable } from "node:stream";
import { text } from "node:stream/consumers";
import { CLUSTER_HEADER } from "../core/api/http/api-request.ts";
import { responseTo } from "../platform/async/http-response.ts";
import { parseJsonObject } from "../platform/encoding/codec.ts";
import { parseErrorCode } from "../platform/errors.ts";
import { USER_HEADER } from "../platform/logger.ts";
import { isTrivetError, messageOf, TrivetError } from "../platform/trivet-error.ts";
import { type ApiAddress, socketPathOf } from "./api-flags.ts";

export interface ApiResponse {
  /** The URL of the API that responded. */
  readonly api: string;
  readonly status: number;
  readonly text: string;
}

export interface ApiRequest extends Pick<SentRequest, "responseBytesMax"> {
  /** Path and query. */
  readonly path: string;
  /** With a body, the method defaults to POST. Without one, it defaults to GET. */
  readonly body?: string;
  readonly method?: "GET" | "DELETE";
  /** The timeout for each API that is tried. */
  readonly timeoutMs: number;
  readonly retry: RetryPolicy;
  /** For a protocol that reports errors in the body. Returns the HTTP status that the response stands for. */
  readonly statusOf?: ((response: ApiResponse) => number) | undefined;
  /** Lets the user cancel the request. */
  readonly signal?: AbortSignal | undefined;
}

/** The retry policy for a request whose outcome is unknown. */
export type RetryPolicy =
  /** The request changes nothing, so try the next API. */
  | "safe"
  /** The request is idempotent, so try the next API. Its outcome stays unknown until some API responds. */
  | "idempotent"
  /** Do not retry. */
  | "never";

/**
 * Tries each API in turn and returns the first response. After a 503 (nothing was done), it tries the next API. It does the same after a
 * 504 (outcome unknown) if the request is idempotent. Rejects with:
 * - `outcome-unknown` if the request may have changed something, but its response was lost
 * - `unreachable` if no API responded
 * - `failed` if `request.signal` was aborted
 */
export async function requestApi(apis: readonly ApiAddress[], request: ApiRequest): Promise<ApiResponse> {
  const failures: string[] = [];
  const isIdempotent = request.retry === "idempotent";
  let unavailable: ApiResponse | undefined;
  let lost: TrivetError | undefined;
  const { path, body, responseBytesMax, method = body === undefined ? "GET" : "POST" } = request;
  const headers = body === undefined ? {} : { "content-type": "application/json" };
  for (const api of apis) {
    const deadline = AbortSignal.timeout(request.timeoutMs + (api.tunnels ? TUNNEL_MS : 0));
    const signal = request.signal ? AbortSignal.any([deadline, request.signal]) : deadline;
    try {
      const incoming = await sendRequest(api, {
        method,
        path,
        headers,
        body: body ?? "",
        signal,
        responseBytesMax,
      });
      const response = await readResponse(api, incoming);
      const status = request.statusOf?.(response) ?? response.status;
      const mayMoveOn = status === 503 || (status === 504 && isIdempotent);
      // This agent's refusal does not say what became of an earlier attempt.
      if (!mayMoveOn && status !== 200 && lost !== undefined) break;
      if (!mayMoveOn) return response;
      if (status === 504) lost = responseLost(api, "504");
      unavailable = response;
    } catch (cause) {
      if (request.signal?.aborted === true) throw interrupted(request);
      // Check the signal, because Node reports a timeout with different errors depending on how far the request got.
      // This use also keeps `deadline` alive: `AbortSignal.any` would let Node collect it as garbage before it fires.
      const reason = deadline.aborted ? "timed out" : messageOf(cause);
      if (request.retry !== "safe" && !isTrivetError(cause, "not-connected")) {
        lost = responseLost(api, reason, cause);
        if (!isIdempotent) throw lost;
      }
      failures.push(`${api.url}: ${reason}`);
    }
  }
  if (lost !== undefined) throw lost;
  if (unavailable !== undefined) return unavailable;
  if (apis.some(({ tunnels }) => tunnels))
    throw new TrivetError("unreachable", `No response from ${failures.join("; ")}`);
  throw new TrivetError(
    "unreachable",
    `No agent responded (${failures.join("; ")}).\nIs the agent running? If so, check its log: it may be waiting for its cluster. To use another agent, pass --api URL.`,
  );
}

/** Sends a GET request. Rejects with `unreachable`. */
export function getApi(apis: readonly ApiAddress[], path: string, timeoutMs = 3_000): Promise<ApiResponse> {
  return requestApi(apis, { path, timeoutMs, retry: "safe" });
}

function interrupted({ retry }: ApiRequest): TrivetError {
  const rest = retry === "safe" ? "" : " The request may or may not have been applied.";
  return new TrivetError("failed", `Interrupted while waiting for the response.${rest}`);
}

function responseLost({ url }: ApiAddress, reason: string, cause?: unknown): TrivetError {
  return new TrivetError(
    "outcome-unknown",
    `Outcome unknown: no result from ${url} (${reason}). The request may or may not have been applied.`,
    { cause },
  );
}

export async function readResponse(api: ApiAddress, incoming: IncomingMessage): Promise<ApiResponse> {
  return { api: api.url, status: incoming.statusCode ?? 0, text: await text(incoming) };
}

/** The timeout for opening a connection. It is generous for a host on the same network. */
const CONNECT_MS = 10_000;
/** A request through a tunnel gets this much more time, because it crosses the internet and has a rate limit. */
const TUNNEL_MS = 60_000;
const RESPONSE_BYTES_MAX = 16 * 1024 * 1024;

interface SentRequest {
  readonly method: string;
  /** Path and query. */
  readonly path: string;
  readonly headers: Readonly<Record<string, string>>;
  /** Empty if there is no body. A stream requires a content-length header. */
  readonly body: string | Uint8Array | Readable;
  /** Aborts both the request and the response. */
  readonly signal: AbortSignal;
  /** A larger response body fails. The default is 16 MiB. */
  readonly responseBytesMax?: number | undefined;
}

/**
 * Resolves once the response headers arrive. The caller must read the body. Rejects with `not-connected` if the request was never
 * sent, and otherwise with Node's error. `fetch` is not used because it does not support Unix sockets.
 */
export async function sendRequest(api: ApiAddress, sent: SentRequest): Promise<IncomingMessage> {
  const { method, path, body, signal, responseBytesMax = RESPONSE_BYTES_MAX } = sent;
  const socketPath = socketPathOf(api);
  const where = new URL(socketPath === null && !api.tunnels ? api.url : "http://localhost");
  const isSecure = where.protocol === "https:";
  const options = { ...(socketPath && { socketPath }), ...(api.authorities && { ca: api.authorities }) };
  const token = api.prove?.({ method, path }) ?? api.token;
  const user = process.env["SUDO_USER"] ?? process.env["USER"];
  const headers = {
    ...(method !== "GET" &&
      !(body instanceof Readable) && { "content-length": String(Buffer.byteLength(body)) }),
    ...(token !== null && { authorization: `Bearer ${token}` }),
    ...(api.clusterId && { [CLUSTER_HEADER]: api.clusterId }),
    ...(user && { [USER_HEADER]: encodeURIComponent(user) }),
    ...sent.headers,
  };
  const request = isSecure ? requestOverTls : requestPlainly;
  const outgoing = request(where, { ...options, agent: api.tunnels, method, path, headers, signal });
  let isConnected = false;
  const timer = setTimeout(
    () => outgoing.destroy(new Error("connection timed out")),
    CONNECT_MS + (api.tunnels ? TUNNEL_MS : 0),
  );
  const onConnected = (): void => {
    isConnected = true;
    clearTimeout(timer);
  };
  outgoing.once("socket", (socket) => {
    if (socket.connecting) socket.once(isSecure ? "secureConnect" : "connect", onConnected);
    else onConnected();
  });
  outgoing.once("close", () => clearTimeout(timer));
  if (body instanceof Readable) body.on("error", (error) => outgoing.destroy(error)).pipe(outgoing);
  else outgoing.end(body);
  return responseTo(outgoing, responseBytesMax).catch((error: Error) => {
    throw isConnected ? error : notConnected(error, api);
  });
}

function notConnected(cause: Error, { authorities }: ApiAddress): TrivetError {
  const code = "code" in cause ? String(cause.code) : cause.name;
  // These OpenSSL codes mean that the certificate's issuer is unknown.
  const isUnknownIssuer = /^(?:SELF_SIGNED|UNABLE_TO)_/.test(code) && authorities === null;
  const hint = isUnknownIssuer ? " (pass the CA certificate with --api-ca FILE)" : "";
  // Fall back to the code, because the AggregateError for a host with several addresses has no message.
  return new TrivetError("not-connected", `${cause.message || code}${hint}`, { cause });
}

/** The timeout for checking whether an agent responds. A healthy agent needs a fraction of this time. */
const PROBE_MS = 1_000;

/**
 * Rotates `apis` to start with the first one that responds to a probe. A hung agent still accepts connections, so sending it the real
 * request would cost a full timeout and could leave the outcome unknown.
 */
export async function responsiveFirst(apis: readonly ApiAddress[]): Promise<readonly ApiAddress[]> {
  if (apis.length < 2) return apis;
  for (const api of apis) if (await isResponding(api, PROBE_MS)) return rotateTo(api.url, apis);
  return apis;
}

/** Rotates `apis` to start at `url`, so that the earlier APIs, which have failed, are tried last. */
export function rotateTo(url: string, apis: readonly ApiAddress[]): readonly ApiAddress[] {
  const at = apis.findIndex((api) => api.url === url);
  return [...apis.slice(at), ...apis.slice(0, at)];
}

/** Whether the agent responds to `/status` in time. An error response counts too. */
export function isResponding(api: ApiAddress, timeoutMs: number): Promise<boolean> {
  return getApi([api], "/status", timeoutMs).then(
    () => true,
    () => false,
  );
}

/** Calls `attempt` with each API in turn, moving on whenever it rejects with `not-connected` or `try-next-agent`. */
export async function firstApi<T>(
  apis: readonly ApiAddress[],
  attempt: (api: ApiAddress) => Promise<T>,
): Promise<T> {
  const failures: string[] = [];
  for (const api of await responsiveFirst(apis)) {
    try {
      return await attempt(api);
    } catch (error) {
      if (!isTrivetError(error, "not-connected") && !isTrivetError(error, "try-next-agent")) throw error;
      failures.push(`${api.url}: ${messageOf(error)}`);
    }
  }
  throw new TrivetError("unreachable", `No agent could handle the request (${failures.join("; ")}).`);
}

/** The HTTP statuses that guarantee that nothing was done. */
const NOT_DONE_STATUSES = [503];

/** Converts an error response into an error. A status in `retryStatuses` becomes `try-next-agent`, which makes `firstApi` move on. */
export function errorForFailover(response: ApiResponse, retryStatuses = NOT_DONE_STATUSES): TrivetError {
  const error = errorFromResponse(response);
  return retryStatuses.includes(response.status) ? new TrivetError("try-next-agent", error.message) : error;
}

/**
 * Returns the JSON body of a successful response. Otherwise throws the error from `errorFromResponse`. The only validation is that the body
 * has the `required` fields. That is enough to distinguish an agent from another program.
 */
export function parseResponse<T = Readonly<Record<string, unknown>>>(
  response: ApiResponse,
  ...required: readonly (keyof NoInfer<T> & string)[]
): NoInfer<T> {
  const body = response.status === 200 ? parseJsonObject(response.text) : null;
  if (body === null || !required.every((field) => body[field])) throw errorFromResponse(response);
  return body as T;
}

/** Returns the error in an agent's response, or `failed` if the response does not look like an agent's. */
export function errorFromResponse({ api, text }: Pick<ApiResponse, "api" | "text">): TrivetError {
  const { code, error } = parseJsonObject(text) ?? {};
  // Strip the "Invalid query string" prefix: the user passed flags, and never saw a query string.
  if (typeof code === "string" && typeof error === "string")
    return new TrivetError(parseErrorCode(code), error.replace("Invalid query string: ", ""));
  return new TrivetError("failed", `Unexpected response from ${api}. Is it another program?`);
}

/** The timeout of an admin request. It is longer than the agent's own timeouts. */
const ADMIN_TIMEOUT_MS = 75_000;

/** Sends an operator's request to an agent, at most once. Resolves with the response body or rejects with the agent's error. */
export async function callAgent(
  apis: readonly ApiAddress[],
  path: string,
  method?: ApiRequest["method"],
  body = "",
): Promise<Readonly<Record<string, unknown>>> {
  const how = method === undefined ? { body } : { method };
  const request = { path, ...how, timeoutMs: ADMIN_TIMEOUT_MS, retry: "never" } as const;
  return parseResponse(await requestApi(await responsiveFirst(apis), request));
}
