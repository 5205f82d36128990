import { request as requestPlainly } from "node:http";
import { request as requestOverTls } from "node:https";
import { text } from "node:stream/consumers";
import { UsageError } from "../../cli/command.ts";
import { responseTo } from "../../platform/async/http-response.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { COMMAND_HEADER } from "../../server/collector/web-server.ts";

const REQUEST_TIMEOUT_MS = 180_000;
const RESPONSE_BYTES_MAX = 32 * 1024 * 1024;

/** The page of a running collector. */
export interface CollectorAddress {
  readonly url: string;
  readonly token: string | null;
}

/** Resolves with the body of the response. Rejects with `command-failed` or a `UsageError`. */
export async function callCollector(
  { url, token }: CollectorAddress,
  method: string,
  path: string,
): Promise<string> {
  const login =
    token === null ? {} : { authorization: `Basic ${Buffer.from(`:${token}`).toString("base64")}` };
  const headers = { [COMMAND_HEADER]: "verify", ...login };
  const signal = AbortSignal.timeout(REQUEST_TIMEOUT_MS);
  const request = url.startsWith("https:") ? requestOverTls : requestPlainly;
  const sent = request(`${url.replace(/\/$/, "")}/${path}`, { method, headers, signal }).end();
  const fail = (error: unknown): never => {
    const message = `Cannot reach the collector at ${url}: ${messageOf(error)}. Start trivet fleet collect, or name its page with --collector URL.`;
    throw new TrivetError("command-failed", message);
  };
  const response = await responseTo(sent, RESPONSE_BYTES_MAX).catch(fail);
  const body = await text(response).catch(fail);
  const { statusCode = 0 } = response;
  if (statusCode < 300) return body;
  if (statusCode === 401)
    throw new UsageError("The collector needs its token. Pass it with --token-file FILE");
  throw new TrivetError(
    "command-failed",
    body.trim().slice(0, 1_000) || `The collector responds with HTTP ${statusCode}.`,
  );
}
