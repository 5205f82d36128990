import { existsSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { parseEnv } from "node:util";
import { formatHostPort } from "../../core/config/setting-kind.ts";
import { SETTINGS } from "../../core/config/settings.ts";
import type { AgentScore } from "../../core/status/agent-status.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { agentSettings } from "../agent-settings.ts";
import { type ApiResponse, errorFromResponse, getApi } from "../api-client.ts";
import { anonymousApi, explicitUrls, resolveApis } from "../api-flags.ts";
import type { ParsedArguments } from "../command.ts";
import { parseStatus } from "../fetch-status.ts";
import type { StatusResponse } from "../format-status.ts";
import { apisForAdmin, readIdentity, resolveDataPath } from "../operator-keys.ts";

/** The facts about this box that the checks and the report use. A field holds an `Error` if its value could not be obtained. */
export interface Box {
  readonly dataPath: string;
  readonly apiUrl: string;
  /** The settings that an agent would start with now. */
  readonly config: Awaited<ReturnType<typeof agentSettings>> | Error;
  readonly status: StatusResponse | Error;
  readonly score: AgentScore | Error;
  /** The settings of the running agent, in the format of `trivet config show --json`. */
  readonly runningSettings: unknown;
}

/** Reads the local agent's settings and queries its API. Rejects only if `TRIVET_API` or its companions are invalid. */
export async function readBox(args: ParsedArguments): Promise<Box> {
  const env = await withServiceEnv(args);
  const config = await agentSettings(args, env).catch(toError);
  const settings = config instanceof Error ? null : config.settings;
  const dataPath = settings?.data ?? resolveDataPath(args, env);

  const ownUrl = `http://${formatHostPort(settings?.http ?? SETTINGS.http.defaultOf())}`;
  const ownUrls = settings?.socket ? [`unix:${settings.socket}`, ownUrl] : [ownUrl];
  // Ask the same agent as the other commands do, unless a flag selects one.
  const [named] = ["http", "config", "data"].some(args.has) ? [] : explicitUrls(args);
  const [apiUrl, apis] = named ? [named, resolveApis(args)] : [ownUrl, ownUrls.map(anonymousApi)];
  // If the identity key is unusable, send the requests without an operator token. The "keys" check reports the bad key.
  const admin = await Promise.resolve()
    .then(() => apisForAdmin(args, apis, dataPath))
    .catch(() => apis);
  const get = <T>(path: string, parse: (response: ApiResponse) => T): Promise<T | Error> =>
    getApi(admin, path).then(parse).catch(toError);
  const [status, score, runningSettings] = await Promise.all([
    get("/status", parseStatus),
    get("/score", parseJson<AgentScore>),
    get("/settings", parseJson),
  ]);
  const ownId = await Promise.resolve()
    .then(() => readIdentity(dataPath).nodeId)
    .catch(() => null);
  if (status instanceof Error || ownId === null || ownId === status.node.id)
    return { dataPath, apiUrl, config, status, score, runningSettings };
  const other = new TrivetError(
    "other-agent",
    `The agent that responds is ${status.node.name}, which does not use ${dataPath}.`,
  );
  return { dataPath, apiUrl, config, status: other, score: other, runningSettings: other };
}

const SERVICE_CONFIG = "/etc/trivet/trivet.yaml";

/** Returns `process.env` plus the variables that trivet.service sets. Adds nothing if the user has selected a different agent. */
async function withServiceEnv(args: ParsedArguments): Promise<NodeJS.ProcessEnv> {
  const { env } = process;
  const isOther = args.has("data") || args.has("config") || env["TRIVET_DATA"] || env["TRIVET_CONFIG"];
  if (isOther || !existsSync(SERVICE_CONFIG)) return env;
  return {
    TRIVET_CONFIG: SERVICE_CONFIG,
    CREDENTIALS_DIRECTORY: "/etc/credstore",
    RUNTIME_DIRECTORY: "/run/trivet",
    ...parseEnv(await readFile("/etc/default/trivet", "utf8").catch(() => "")),
    ...env,
  };
}

function parseJson<T>(response: ApiResponse): T {
  if (response.status !== 200) throw errorFromResponse(response);
  return JSON.parse(response.text);
}

export function toError(cause: unknown): Error {
  return cause instanceof Error ? cause : new Error(String(cause));
}
