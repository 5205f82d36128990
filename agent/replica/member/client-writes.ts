import type { Entry } from "../../raft/types.ts";
import { COMMAND } from "../../store/command.ts";
import type { ObjectWrite } from "../../store/data/objects.ts";
import { readSqlShape } from "../../store/sql/sql-shape.ts";
import { addsToDefaults } from "./kubernetes-defaults.ts";

const BYTES_MAX = 256 * 1024;

/** A log, as far as this looks at it. */
export interface ReadLog {
  readonly firstIndex: number;
  readonly commitIndex: number;
  entries(from: number, to: number, bytesMax: number): readonly Entry[];
}

/** Of statements that can do nothing before others have made a table. */
const ROW_VERBS = ["SELECT", "VALUES", "INSERT", "REPLACE", "UPDATE", "DELETE"];

/**
 * Tells whether a log holds anything that was written by somebody who is not one of the cluster's own parts. A write to a table that is not
 * there has failed: a program that starts before its data is there leaves such.
 */
export class ClientWrites {
  readonly #log: () => ReadLog;
  readonly #isOwn: (write: ObjectWrite) => boolean;
  /** Committed entries that hold nothing: they never change. */
  #searchedIndex = 0;
  #hasFound = false;
  /** Only an API server that an agent runs is restarted when its datastore is another one. */
  #hasKubernetes = false;

  /** `isOwn`: true for an object that the cluster has written by itself. */
  constructor(log: () => ReadLog, isOwn: (write: ObjectWrite) => boolean) {
    this.#log = log;
    this.#isOwn = isOwn;
  }

  /** True if there is such an entry at or before `index`; and where the log does not reach back to the beginning, so that nobody can tell. */
  areThere(index: number): boolean {
    const log = this.#log();
    if (this.#hasFound || log.firstIndex !== 1) return true;
    const committed = Math.min(index, log.commitIndex);
    if (this.#find(log, this.#searchedIndex + 1, committed)) this.#hasFound = true;
    else this.#searchedIndex = Math.max(this.#searchedIndex, committed);
    // Behind that, others may take the place of those that are there now.
    return this.#hasFound || this.#find(log, committed + 1, index);
  }

  #find(log: ReadLog, from: number, to: number): boolean {
    for (let next = from; next <= to; ) {
      const entries = log.entries(next, to, BYTES_MAX);
      if (entries.some((entry) => this.#isClientWrite(entry))) return true;
      next += entries.length;
    }
    return false;
  }

  #isClientWrite(entry: Entry): boolean {
    if (entry.kind !== "command") return false;
    const command = COMMAND.decode(entry.command);
    // A barrier is an SQL command without statements: reads ask for it.
    if (command.kind === "sql") return command.statements.some(({ sql }) => !needsTable(sql));
    if (command.kind === "kv") return !this.#hasKubernetes || addsToDefaults(command);
    if (command.kind !== "objects") return command.kind === "load";
    this.#hasKubernetes ||= command.writes.some((write) => "key" in write && write.key.kind === "kubernetes");
    return !command.writes.every(this.#isOwn);
  }
}

function needsTable(sql: string): boolean {
  const { verb, isExplain } = readSqlShape(sql);
  return isExplain || ROW_VERBS.includes(verb);
}
