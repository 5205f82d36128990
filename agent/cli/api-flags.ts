import { accessSync, constants } from "node:fs";
import type { Agent } from "node:http";
import { hostOfUrl, isLoopbackHost } from "../core/config/setting-kind.ts";
import { readSmallFile } from "../platform/files/read-small-file.ts";
import { messageOf } from "../platform/trivet-error.ts";
import { type FlagSpec, type ParsedArguments, type RemoteSite, UsageError } from "./command.ts";

export const DEFAULT_API = "http://127.0.0.1:4001";
/** The socket of an agent under systemd. Only root and the agent's user can access it. */
const SYSTEM_SOCKET = "/run/trivet/api.sock";

/** The `--api` flag, for every command that talks to an agent. */
export const API_FLAG: FlagSpec = {
  name: "api",
  placeholder: "URL",
  isList: true,
  doc: `agent URL or unix:/PATH; repeat for failover (TRIVET_API, comma-separated; default ${SYSTEM_SOCKET} if accessible, else ${DEFAULT_API})`,
  companions: [
    {
      name: "api-token-file",
      placeholder: "FILE",
      doc: "file with an access token (TRIVET_API_TOKEN_FILE, or the token itself in TRIVET_API_TOKEN)",
    },
    {
      name: "api-ca",
      placeholder: "FILE",
      doc: "CA certificate for https, from `trivet key show --ca` (TRIVET_API_CA; default Mozilla's CA list)",
    },
  ],
};

/** The variant of `--api` that takes a single URL, for commands that must run on one specific agent. */
export const ONE_API_FLAG: FlagSpec = {
  ...API_FLAG,
  isList: false,
  doc: `URL or unix:/PATH of the target agent (TRIVET_API; default ${SYSTEM_SOCKET} if accessible, else ${DEFAULT_API})`,
};

/** Returns at least one API, in the order to try them. Throws a `UsageError`, which never includes secrets. */
export function resolveApis(args: ParsedArguments): readonly ApiAddress[] {
  if (args.site !== undefined) return [siteApi(args.site)];
  const tokenFile = args.text("api-token-file") ?? process.env["TRIVET_API_TOKEN_FILE"];
  const token =
    (tokenFile ? read(tokenFile, "the access token") : process.env["TRIVET_API_TOKEN"])?.trim() || null;
  if (token !== null && !/^[!-~]+$/.test(token))
    throw new UsageError("invalid access token: only printable ASCII without spaces is allowed");
  const authorityFile = args.text("api-ca") ?? process.env["TRIVET_API_CA"];
  const authorities = authorityFile ? read(authorityFile, "the CA certificate") : null;
  const named = explicitUrls(args);
  const urls = named.length > 0 ? named : [mayUse(SYSTEM_SOCKET) ? `unix:${SYSTEM_SOCKET}` : DEFAULT_API];
  const apis = urls.map((url) => ({ url, token, authorities }));
  if (token !== null) for (const api of apis) assertConfidential(api);
  return apis;
}

/**
 * Throws a `UsageError` if the access token would cross the network unencrypted. An agent accepts remote clients only over TLS, so a remote
 * `http:` URL is either a typo or not an agent's.
 */
function assertConfidential(api: ApiAddress): void {
  const { url } = api;
  if (socketPathOf(api) !== null || url.startsWith("https:") || isLoopbackApi(api)) return;
  throw new UsageError(`refusing to send the access token unencrypted to ${url}: use https`);
}

/** Returns the API URLs from `--api` or `TRIVET_API`. May be empty. */
export function explicitUrls(args: ParsedArguments): readonly string[] {
  if (args.has("api")) return args.list("api").map((text) => parseUrl(text, "--api"));
  const fromEnv = (process.env["TRIVET_API"] ?? "").split(",").map((text) => text.trim());
  return fromEnv.filter((text) => text !== "").map((text) => parseUrl(text, "TRIVET_API"));
}

function parseUrl(text: string, source: string): string {
  const url = parseApiUrl(text);
  if (url !== undefined) return url;
  // Hide a password that the text may contain.
  const found = JSON.stringify(text.replace(/[^/]*@/, "...@"));
  throw new UsageError(
    `${source}: found ${found}, but it must be a URL such as ${DEFAULT_API} or unix:${SYSTEM_SOCKET}`,
  );
}

function read(path: string, what: string): string {
  try {
    return readSmallFile(path).toString("latin1");
  } catch (error) {
    throw new UsageError(`cannot read ${what}: ${messageOf(error)}`);
  }
}

function mayUse(path: string): boolean {
  try {
    accessSync(path, constants.W_OK);
    return true;
  } catch {
    return false;
  }
}

export interface ApiAddress {
  /** `http://HOST:PORT`, `https://HOST:PORT` or `unix:/PATH`. It contains no secrets, so it is safe to display. */
  readonly url: string;
  /** The secret access token, or null if there is none. */
  readonly token: string | null;
  /** Creates a proof of authorization that is valid for one request. It is sent instead of `token`. */
  readonly prove?: (request: { readonly method: string; readonly path: string }) => string;
  /** The ID of the expected cluster. If it is set, an agent of another cluster refuses the request. */
  readonly clusterId?: string;
  /** The trusted CA certificates as PEM. Null selects Node's built-in Mozilla list. */
  readonly authorities: string | null;
  /** Makes the connections, if they go through a tunnel. `url` then only names the site. */
  readonly tunnels?: Agent;
}

export function siteApi({ name, agent }: Pick<RemoteSite, "name" | "agent">): ApiAddress {
  return { ...anonymousApi(`site ${name}`), tunnels: agent };
}

export function anonymousApi(url: string): ApiAddress {
  return { url, token: null, authorities: null };
}

const UNIX = "unix:";

/** Returns the normalized URL, or undefined if `text` is not a valid API address. */
function parseApiUrl(text: string): string | undefined {
  // Keep a socket path unchanged. The URL parser would percent-encode parts of it.
  if (text.startsWith(`${UNIX}/`)) return text;
  const url = URL.canParse(text) ? new URL(text) : undefined;
  if (url === undefined || !/^https?:$/.test(url.protocol)) return undefined;
  // Allow only an origin. A path would be dropped silently, and a password could leak into messages.
  return url.href === `${url.origin}/` ? url.origin : undefined;
}

/** Whether the API is a TCP port on a loopback address. */
export function isLoopbackApi(api: Pick<ApiAddress, "url" | "tunnels">): boolean {
  return !api.tunnels && socketPathOf(api) === null && isLoopbackHost(hostOfUrl(api.url));
}

/** Returns the path of the API's Unix socket, or null for a TCP address. */
export function socketPathOf({ url }: Pick<ApiAddress, "url">): string | null {
  return url.startsWith(UNIX) ? url.slice(UNIX.length) : null;
}
