import { RESULTS } from "../data/codecs.ts";
import { type Changes, changeBytes, NO_CHANGES } from "../data/kv.ts";
import type { CommandResult, RanCommand, SessionGuard } from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { SessionTable } from "./session-table.ts";

/** The results and changes of a command, before they are hashed and reported. */
export interface Outcome {
  readonly results: CommandResult;
  readonly changes?: Changes;
}

/**
 * One of the two databases, as a self-contained part of the state machine. It deduplicates commands by session, executes them and adds
 * their results to its running hash, all in the file's single transaction.
 */
export class ReplicatedDatabase {
  readonly file: DatabaseFile;
  readonly #sessions: SessionTable;

  constructor(file: DatabaseFile) {
    this.file = file;
    this.#sessions = new SessionTable(file);
  }

  /** True if the file has already committed the entry, which must then not be applied again. */
  has(index: number): boolean {
    return index <= this.file.committed.index;
  }

  openSession(index: number, timeMs: number): RanCommand {
    this.file.begin();
    this.#sessions.open(index, timeMs);
    return this.#fold(index, { results: [{ kind: "session", id: index }] }).ran;
  }

  /** See `ClockLeapCommand`. */
  moveSessions(index: number, ms: number): void {
    if (this.has(index)) return;
    this.file.begin();
    this.#sessions.move(ms);
  }

  /** See `Store.hasAnswer`. */
  hasAnswer(session: SessionGuard, timeMs: number): boolean {
    return this.#sessions.hasAnswer(session, timeMs);
  }

  /** Calls `run` unless the session already determines the response. Errors from `run` propagate. */
  execute(
    index: number,
    { session, timeMs }: { readonly session: SessionGuard | null; readonly timeMs: number },
    run: () => Outcome,
  ): RanCommand {
    this.file.begin();
    const before = session === null ? null : this.#sessions.answerOf(session, index, timeMs);
    if (before !== null) return this.#fold(index, { results: before }).ran;
    const { ran, encoded } = this.#fold(index, run());
    if (session !== null) this.#sessions.keepAnswer(session, index, timeMs, encoded);
    return ran;
  }

  #fold(
    index: number,
    { results, changes = NO_CHANGES }: Outcome,
  ): { readonly ran: RanCommand; readonly encoded: Uint8Array } {
    const encoded = RESULTS.encode(results);
    this.file.addToDigest(index, "results", encoded);
    const bytes = [...changes.objects, ...changes.kv].reduce(
      (sum, each) => sum + changeBytes(each),
      encoded.byteLength,
    );
    return { ran: { results, changes, bytes }, encoded };
  }
}
