import { request as requestPlainly } from "node:http";
import { request as requestOverTls } from "node:https";
import { text } from "node:stream/consumers";
import { type FlagSpec, type ParsedArguments, UsageError } from "../../cli/command.ts";
import { responseTo } from "../../platform/async/http-response.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { COMMAND_HEADER, DEFAULT_ADDRESS, readToken, TOKEN_FILE } from "../../server/collector/web-server.ts";

const REQUEST_TIMEOUT_MS = 180_000;
const RESPONSE_BYTES_MAX = 32 * 1024 * 1024;

/** The flags of a command that asks a running collector. */
export const COLLECTOR_FLAGS: readonly FlagSpec[] = [
  {
    name: "collector",
    placeholder: "URL",
    doc: `the page of a running collector (default http://${DEFAULT_ADDRESS})`,
  },
  TOKEN_FILE,
];

/** Resolves with the body of the response. Rejects with `command-failed` or a `UsageError`. */
export async function callCollector(args: ParsedArguments, method: string, path: string): Promise<string> {
  const base = args.text("collector") ?? `http://${DEFAULT_ADDRESS}`;
  if (!/^https?:\/\//.test(base) || !URL.canParse(base))
    throw new UsageError(`--collector must be a URL such as http://${DEFAULT_ADDRESS}`);
  const token = readToken(args);
  const login =
    token === null ? {} : { authorization: `Basic ${Buffer.from(`:${token}`).toString("base64")}` };
  const headers = { [COMMAND_HEADER]: "verify", ...login };
  const signal = AbortSignal.timeout(REQUEST_TIMEOUT_MS);
  const request = base.startsWith("https:") ? requestOverTls : requestPlainly;
  const sent = request(`${base.replace(/\/$/, "")}/${path}`, { method, headers, signal }).end();
  const fail = (error: unknown): never => {
    const message = `Cannot reach the collector at ${base}: ${messageOf(error)}. Start trivet fleet collect, or name its page with --collector URL.`;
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
