import type { AgentStatus } from "../core/status/agent-status.ts";
import { type ApiResponse, getApi, parseResponse } from "./api-client.ts";
import { anonymousApi } from "./api-flags.ts";
import type { StatusResponse } from "./format-status.ts";

/** Parses a `/status` response. Throws the error from `errorFromResponse` if the response is anything but an agent's status. */
export function parseStatus(response: ApiResponse): StatusResponse {
  return parseResponse<StatusResponse>(response, "problems", "node", "cluster", "raft", "members", "links");
}

/** Rejects with the errors of `getApi` and `parseStatus`. */
export async function fetchStatus(url: string, timeoutMs: number): Promise<AgentStatus> {
  return parseStatus(await getApi([anonymousApi(url)], "/status", timeoutMs));
}
