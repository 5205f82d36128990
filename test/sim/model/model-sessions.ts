import type { CommandResult, SessionGuard } from "../../../agent/core/store/data/types.ts";

/** The same value as in the store. */
const SESSION_TTL_MS = 24 * 3_600_000;

interface Session {
  readonly sequence: number;
  readonly usedMs: number;
  readonly answer: CommandResult;
}

/** Models the client sessions of one file, as the store specifies them: the last sequence of each, and its result. */
export class ModelSessions {
  readonly #sessions: Map<number, Session>;

  constructor(from: ModelSessions | null = null) {
    this.#sessions = new Map(from === null ? [] : from.#sessions);
  }

  pack(): readonly (readonly [number, Session])[] {
    return [...this.#sessions];
  }

  static unpack(packed: ReturnType<ModelSessions["pack"]>): ModelSessions {
    const sessions = new ModelSessions();
    for (const [id, session] of packed)
      sessions.#sessions.set(id, { ...session, answer: session.answer.map(reviveBytes) });
    return sessions;
  }

  open(id: number, timeMs: number): void {
    this.#sessions.set(id, { sequence: 0, usedMs: timeMs, answer: [] });
  }

  move(ms: number): void {
    for (const [id, session] of this.#sessions)
      this.#sessions.set(id, { ...session, usedMs: session.usedMs + ms });
  }

  /** True if `guard` would not execute the command. */
  hasResponse({ id, sequence }: SessionGuard, timeMs: number): boolean {
    const session = this.#sessions.get(id);
    return session === undefined || session.usedMs < timeMs - SESSION_TTL_MS || sequence <= session.sequence;
  }

  /** Returns the result of a command. Calls `run` only the first time that a sequence is seen. */
  guard({ id, sequence }: SessionGuard, timeMs: number, run: () => CommandResult): CommandResult {
    const session = this.#sessions.get(id);
    if (session === undefined || session.usedMs < timeMs - SESSION_TTL_MS) return refusal("session-expired");
    const isFirst = sequence > session.sequence;
    const answer = isFirst ? run() : session.answer;
    this.#sessions.set(id, { sequence: Math.max(sequence, session.sequence), usedMs: timeMs, answer });
    return sequence < session.sequence ? refusal("session-stale") : answer;
  }
}

function refusal(code: string): CommandResult {
  return [{ kind: "error", code, message: `the model says ${code}` }];
}

/** JSON has turned the bytes into a plain object. */
function reviveBytes(result: CommandResult[number]): CommandResult[number] {
  if (result.kind === "batch")
    return { ...result, results: result.results.map((each) => each.map(reviveBytes)) };
  return result.kind === "kv"
    ? { ...result, response: Uint8Array.from(Object.values(result.response)) }
    : result;
}
