import { existsSync } from "node:fs";

export interface PlaceRequest {
  readonly method: "GET" | "POST";
  /** JSON. */
  readonly body?: string;
  readonly deadlineMs: number;
  readonly headers?: Readonly<Record<string, string>>;
}

export interface PlaceAnswer {
  readonly status: number;
  readonly body: string;
}

/** Where an agent runs, and how this process reaches it. */
export interface AgentPlace {
  /** The address that its broker listens on. */
  readonly address: string;
  /** The command prefix that runs a program there. */
  readonly enter: readonly string[];
  /** Rejects if there is no response within the deadline. */
  request(url: string, request: PlaceRequest): Promise<PlaceAnswer>;
}

/** The command prefix that kills a program when this process exits for any reason. Empty if `setpriv` is not installed. */
export const KILL_WITH_PARENT: readonly string[] = existsSync("/usr/bin/setpriv")
  ? ["/usr/bin/setpriv", "--pdeathsig", "KILL"]
  : [];

/** This machine's loopback. */
export const HERE: AgentPlace = { address: "127.0.0.1", enter: KILL_WITH_PARENT, request: requestHere };

export async function requestHere(url: string, request: PlaceRequest): Promise<PlaceAnswer> {
  const { method, body, deadlineMs, headers } = request;
  const response = await fetch(url, {
    method,
    headers: { ...(body !== undefined && { "content-type": "application/json" }), ...headers },
    ...(body !== undefined && { body }),
    signal: AbortSignal.timeout(deadlineMs),
  });
  return { status: response.status, body: await response.text() };
}
