import type { AgentProcess, Answer, QueryResult } from "../agent-process.ts";

/** The agent's timeout for a request, which is usually long enough for an election. */
const TIMEOUT = "2s";

export interface Request {
  readonly kind: "read" | "write";
  /** A write runs all of them in one transaction. */
  readonly statements: readonly (string | readonly unknown[])[];
}

/** How a request ended, as far as the client can know. */
export type Outcome =
  /** `result` belongs to the first statement. */
  | { readonly kind: "done"; readonly result: QueryResult }
  /** The agent guarantees that the request had no effect. */
  | { readonly kind: "refused"; readonly code: string }
  | { readonly kind: "unknown"; readonly code: string }
  /** A response that these requests should never get. The request may have taken effect. */
  | { readonly kind: "surprise"; readonly code: string };

/** The position of a write in a client session. */
export interface Guard {
  readonly id: number;
  readonly sequence: number;
}

/** Resolves with null if no session was opened. */
export async function openSession(agent: AgentProcess | null): Promise<number | null> {
  const answer = await agent?.post(`/db/session?timeout=${TIMEOUT}`, "").catch(() => null);
  return answer?.session ?? null;
}

export async function send(
  agent: AgentProcess,
  { kind, statements }: Request,
  guard: Guard | null = null,
): Promise<Outcome> {
  const session = guard === null ? "" : `&session=${guard.id}&sequence=${guard.sequence}`;
  const path =
    kind === "write"
      ? `/db/execute?transaction&timeout=${TIMEOUT}${session}`
      : `/db/query?level=linearizable&timeout=${TIMEOUT}`;
  try {
    return outcomeOf(await agent.post(path, JSON.stringify(statements)));
  } catch (error) {
    // The connection was refused, so the request had no effect.
    if (isRefused(error)) return { kind: "refused", code: "ECONNREFUSED" };
    return { kind: "unknown", code: String(error) };
  }
}

function outcomeOf(answer: Answer): Outcome {
  const [result] = answer.results ?? [];
  if (
    answer.status === 200 &&
    result !== undefined &&
    answer.results?.every(({ error }) => error === undefined)
  )
    return { kind: "done", result };
  const code = answer.code ?? JSON.stringify(answer);
  if (answer.status === 503) return { kind: "refused", code };
  if (answer.status === 504) return { kind: "unknown", code };
  return { kind: "surprise", code };
}

function isRefused(error: unknown): boolean {
  const cause = error instanceof Error ? error.cause : null;
  return cause instanceof Error && "code" in cause && cause.code === "ECONNREFUSED";
}
