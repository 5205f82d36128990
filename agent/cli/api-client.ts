import { type IncomingMessage, request as requestPlainly } from "node:http";
import { request as requestOverTls } from "node:https";
import { Readable } from "node:stream";
import { text } from "node:stream/consumers";
import { CLUSTER_HEADER } from "../api/http/api-request.ts";
import { parseErrorCode } from "../platform/errors.ts";
import { USER_HEADER } from "../platform/logger.ts";
import { isTrivetError, messageOf, TrivetError } from "../platform/trivet-error.ts";
import { type ApiAddress, socketPathOf } from "./api-flags.ts";

export interface ApiAnswer {
  /** URL of the API that answered. */
  readonly api: string;
  readonly status: number;
  readonly text: string;
}

interface ApiRequest {
  /** Path and query. */
  readonly path: string;
  /** POSTed if given. */
  readonly body?: string;
  /** Instead of the method that follows from that. */
  readonly method?: "GET" | "DELETE";
  /** For each API that is tried. */
  readonly timeoutMs: number;
  readonly repetition: Repetition;
  /** Of a person who does not want to wait any longer. */
  readonly signal?: AbortSignal | undefined;
}

/** What to do if nobody knows whether a request was done. */
export type Repetition =
  /** It changes nothing: ask the next API. */
  | "harmless"
  /** It is done once, however often it is sent: ask the next API; but until one answers, it may have been done. */
  | "guarded"
  /** Give up. */
  | "forbidden";

/**
 * Asks one API after the other until one answers with anything but 503 (which promises that nothing was done) or, if the
 * request is guarded, 504 (which promises nothing). Rejects with `outcome-unknown` if a request that changes something was
 * sent and its answer got lost, with `unreachable` if none answered at all, with `interrupted` once its own signal says so.
 */
export async function requestApi(apis: readonly ApiAddress[], request: ApiRequest): Promise<ApiAnswer> {
  const failures: string[] = [];
  const isGuarded = request.repetition === "guarded";
  let refusal: ApiAnswer | undefined;
  let lost: TrivetError | undefined;
  for (const api of apis) {
    const deadline = AbortSignal.timeout(request.timeoutMs);
    const signal = request.signal ? AbortSignal.any([deadline, request.signal]) : deadline;
    try {
      const answer = await requestOne(api, request, signal);
      if (answer.status !== 503 && !(answer.status === 504 && isGuarded)) return answer;
      if (answer.status === 504) lost = answerLost(api, "504");
      refusal = answer;
    } catch (cause) {
      if (request.signal?.aborted === true) throw interrupted(request);
      // Node tells of it in several ways, by how far the request has come.
      const reason = signal.aborted ? "timed out" : messageOf(cause);
      if (request.repetition !== "harmless" && !isTrivetError(cause, "not-connected")) {
        lost = answerLost(api, reason, cause);
        if (!isGuarded) throw lost;
      }
      failures.push(`${api.url}: ${reason}`);
    }
  }
  if (lost !== undefined) throw lost;
  if (refusal !== undefined) return refusal;
  throw new TrivetError(
    "unreachable",
    `No agent responded (${failures.join("; ")}).\nIs the agent running? If so, check its log: it may be waiting for its cluster. To use another agent, pass --api URL.`,
  );
}

function interrupted({ repetition }: ApiRequest): TrivetError {
  const rest = repetition === "harmless" ? "" : " The request may or may not have been applied.";
  return new TrivetError("interrupted", `Interrupted while waiting for the response.${rest}`);
}

function answerLost({ url }: ApiAddress, reason: string, cause?: unknown): TrivetError {
  return new TrivetError(
    "outcome-unknown",
    `Outcome unknown: no result from ${url} (${reason}). The request may or may not have been applied.`,
    { cause },
  );
}

async function requestOne(api: ApiAddress, request: ApiRequest, signal: AbortSignal): Promise<ApiAnswer> {
  const { path, body, method = body === undefined ? "GET" : "POST" } = request;
  const headers = { ...(body !== undefined && { "content-type": "application/json" }) };
  const incoming = await sendRequest(api, { method, path, headers, body: body ?? "", signal });
  return { api: api.url, status: incoming.statusCode ?? 0, text: await text(incoming) };
}

/** Somebody on the same network answers long before that. */
const CONNECT_MS = 10_000;

interface SentRequest {
  readonly method: string;
  /** Path and query. */
  readonly path: string;
  readonly headers: Readonly<Record<string, string>>;
  /** Empty for none. With a stream, the headers must tell its length. */
  readonly body: string | Uint8Array | Readable;
  /** Ends it, and the answer. */
  readonly signal: AbortSignal;
}

/**
 * Resolves with the head of the answer; its body is yet to be read. Rejects with `not-connected` if the request has never left, else with what
 * Node says. (Its `fetch` knows no unix sockets.)
 */
export function sendRequest(api: ApiAddress, sent: SentRequest): Promise<IncomingMessage> {
  const { method, path, body, signal } = sent;
  const socketPath = socketPathOf(api);
  const where = new URL(socketPath === null ? api.url : "http://localhost");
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
  return new Promise((resolve, reject) => {
    const request = isSecure ? requestOverTls : requestPlainly;
    const outgoing = request(where, { ...options, method, path, headers, signal }, resolve);
    let isConnected = false;
    const timer = setTimeout(() => outgoing.destroy(new Error("connection timed out")), CONNECT_MS);
    const onConnected = (): void => {
      isConnected = true;
      clearTimeout(timer);
    };
    outgoing.once("socket", (socket) => {
      if (socket.connecting) socket.once(isSecure ? "secureConnect" : "connect", onConnected);
      else onConnected();
    });
    outgoing.once("close", () => clearTimeout(timer));
    outgoing.on("error", (error) => reject(isConnected ? error : notConnected(error, api)));
    if (body instanceof Readable) body.on("error", (error) => outgoing.destroy(error)).pipe(outgoing);
    else outgoing.end(body);
  });
}

function notConnected(cause: Error, { authorities }: ApiAddress): TrivetError {
  const code = "code" in cause ? String(cause.code) : cause.name;
  // OpenSSL does not know who has signed the certificate.
  const isStranger = /^(?:SELF_SIGNED|UNABLE_TO)_/.test(code) && authorities === null;
  const hint = isStranger ? " (pass the CA certificate with --api-ca FILE)" : "";
  // The failures of all addresses of a host together have no message.
  return new TrivetError("not-connected", `${cause.message || code}${hint}`, { cause });
}

/** An agent that is well needs a small part of that. */
const PROBE_MS = 1_000;

/**
 * The same APIs, beginning with the first that answers now. An agent that hangs still takes requests: whoever asks it waits until the
 * deadline, and may then not know whether it was done.
 */
export async function answeringFirst(apis: readonly ApiAddress[]): Promise<readonly ApiAddress[]> {
  if (apis.length < 2) return apis;
  for (const api of apis) if (await isAnswering(api, PROBE_MS)) return beginningAt(api.url, apis);
  return apis;
}

/** The same APIs, beginning at the one with this URL: those before it, which have failed, come last. */
export function beginningAt(url: string, apis: readonly ApiAddress[]): readonly ApiAddress[] {
  const at = apis.findIndex((api) => api.url === url);
  return [...apis.slice(at), ...apis.slice(0, at)];
}

/** True if the agent tells how it is, or refuses to, in time. */
export function isAnswering(api: ApiAddress, timeoutMs: number): Promise<boolean> {
  return requestApi([api], { path: "/status", timeoutMs, repetition: "harmless" }).then(
    () => true,
    () => false,
  );
}

/** Asks one API after the other, as long as `ask` rejects with `not-connected` or `ask-next`. */
export async function firstApi<T>(
  apis: readonly ApiAddress[],
  ask: (api: ApiAddress) => Promise<T>,
): Promise<T> {
  const failures: string[] = [];
  for (const api of await answeringFirst(apis)) {
    try {
      return await ask(api);
    } catch (error) {
      if (!isTrivetError(error, "not-connected") && !isTrivetError(error, "ask-next")) throw error;
      failures.push(`${api.url}: ${messageOf(error)}`);
    }
  }
  throw new TrivetError("unreachable", `No agent could handle the request (${failures.join("; ")}).`);
}

/** Nothing was done, whatever was asked for. */
const NOT_DONE = [503];

/** What the `ask` of `firstApi` rejects with if an agent has refused; `passing`: with these statuses, the next agent is asked. */
export function refusalOf(answer: ApiAnswer, passing = NOT_DONE): TrivetError {
  const error = refusalIn(answer);
  return passing.includes(answer.status) ? new TrivetError("ask-next", error.message) : error;
}

type Answer = Readonly<Record<string, unknown>>;

/** What an agent answered. Throws as `refusalIn` says where it has refused, or is none. */
export function answerIn(found: ApiAnswer): Answer {
  const answer = found.status === 200 ? parse(found.text) : null;
  if (answer === null) throw refusalIn(found);
  return answer;
}

/** What an agent refused with; `not-trivet` for what none would say. */
export function refusalIn({ api, text }: Pick<ApiAnswer, "api" | "text">): TrivetError {
  const { code, error } = parse(text) ?? {};
  // A person has given flags, and knows of no query string.
  if (typeof code === "string" && typeof error === "string")
    return new TrivetError(parseErrorCode(code), error.replace("Invalid query string: ", ""));
  return new TrivetError(
    "not-trivet",
    `Unexpected response from ${api}. Is it an older Trivet agent, or another program?`,
  );
}

function parse(text: string): Answer | null {
  try {
    const answer: unknown = JSON.parse(text);
    return typeof answer === "object" && answer !== null ? { ...answer } : null;
  } catch (error) {
    if (error instanceof SyntaxError) return null;
    throw error;
  }
}

/** Longer than an agent takes to answer. */
const ORDER_MS = 75_000;

/** Has an agent do something for an operator, once at most. Resolves with what it answers; rejects with what it refuses. */
export async function orderAgent(
  apis: readonly ApiAddress[],
  path: string,
  method?: ApiRequest["method"],
  body = "",
): Promise<Readonly<Record<string, unknown>>> {
  const how = method === undefined ? { body } : { method };
  const request = { path, ...how, timeoutMs: ORDER_MS, repetition: "forbidden" } as const;
  return answerIn(await requestApi(await answeringFirst(apis), request));
}
