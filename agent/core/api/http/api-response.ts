import type { IncomingHttpHeaders } from "node:http";
import type { TextPieces } from "../../../platform/encoding/write-json.ts";
import { type ErrorCode, errorTraits, publicCode } from "../../../platform/errors.ts";
import type { Logger } from "../../../platform/logger.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";

/** The value of Retry-After: about the length of an election. Without the header, clients would use their own, longer backoff. */
const RETRY_AFTER_SECONDS = 1;

export const JSON_HEADERS = {
  "content-type": "application/json; charset=utf-8",
  "cache-control": "no-store",
  "x-content-type-options": "nosniff",
} as const;

export interface ApiResponse {
  readonly status: number;
  readonly headers: Readonly<Record<string, string>>;
  /** The body: in one piece, as a queue of ready chunks, or as chunks that are generated while they are sent. */
  readonly body: string | Uint8Array | TextPieces | AsyncIterable<Uint8Array>;
  /** The approximate size of a generated body. If set, it determines how long the client may take to read the body. */
  readonly generatedBytes?: number;
}

export type ErrorResponse = Omit<ApiResponse, "body"> & { readonly body: string };

/** Turns any thrown value into an error response, and logs it if the status is 500. An unexpected exception gets a generic message. */
export function errorResponse(error: unknown, logger: Logger): ErrorResponse {
  const response = isTrivetError(error)
    ? describeError(error.code, error.message)
    : describeError("internal", "Internal error. See the agent's log for details.");
  if (response.status === 500)
    logger.log("error", "Internal error while handling a request.", { error, stack: formatStack(error) });
  return response;
}

/** Builds the error response for `code`: its HTTP status, its headers and a `{"code", "error"}` body. */
export function describeError(code: ErrorCode, message: string): ErrorResponse {
  const status = errorTraits(code).http;
  return {
    status,
    headers: {
      ...JSON_HEADERS,
      ...(status === 503 || status === 429 ? { "retry-after": String(RETRY_AFTER_SECONDS) } : {}),
      // This header makes a browser ask for the token. The user name is ignored.
      ...(status === 401 ? { "www-authenticate": 'Basic realm="Trivet", charset="UTF-8"' } : {}),
    },
    body: `${JSON.stringify({ code: publicCode(code), error: message })}\n`,
  };
}

export const EVENTS_HEADERS = { ...JSON_HEADERS, "content-type": "text/event-stream" } as const;
/** Makes a browser reconnect one second after the server-sent events have ended (HTML 9.2). */
export const RETRY_FIELD = "retry: 1000\n\n";

export function acceptsEvents({ accept = "" }: IncomingHttpHeaders): boolean {
  return accept.includes("text/event-stream");
}

/** Turns an error into a server-sent event, because a browser never reconnects after an error status such as 503. */
export function asProblemEvent({ body }: ErrorResponse): ErrorResponse {
  return { status: 200, headers: EVENTS_HEADERS, body: `${RETRY_FIELD}event: problem\ndata: ${body}\n` };
}

/** Matches the routes of Hrana, the protocol of libSQL's drivers. */
export const HRANA_PATHS = /^\/v[23]\//;

/** Adapts an error for libSQL's drivers, which show its text only if the content type is exactly this one and the field is `message`. */
export function asHranaError({ status, headers, body }: ErrorResponse): ErrorResponse {
  const { code, error } = JSON.parse(body);
  const text = `${JSON.stringify({ code, error, message: error })}\n`;
  return { status, headers: { ...headers, "content-type": "application/json" }, body: text };
}

/** A successful response with a body of JSON text. */
export function jsonText(body: ApiResponse["body"]): ApiResponse {
  return { status: 200, headers: JSON_HEADERS, body };
}

export function json(value: unknown, indent = 0): ApiResponse {
  return jsonText(`${JSON.stringify(value, null, indent)}\n`);
}

function formatStack(error: unknown): string {
  return error instanceof Error ? (error.stack ?? error.message) : String(error);
}
