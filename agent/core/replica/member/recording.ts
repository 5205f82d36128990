import { TrivetError } from "../../../platform/trivet-error.ts";
import { REQUEST_BYTES_MAX, STATEMENTS_MAX } from "../../store/data/limits.ts";
import { requestBytes } from "../../store/data/result-budget.ts";
import { ResultsDigest } from "../../store/data/results-digest.ts";
import type { CommandResult, DraftStatement, SqlStatement, Stamp } from "../../store/data/types.ts";
import { checkRequest } from "../../store/sql/request-check.ts";
import { COUNTED_VERBS, readSqlShape } from "../../store/sql/sql-shape.ts";
import { isLogged } from "../../store/sql/transaction-sql.ts";
import { readWriteTraits, type WriteTraits } from "../../store/sql/write-traits.ts";
import type { Draft } from "../../store/store.ts";
import type { SqlProposal } from "../proposal.ts";

export interface CheckedStatement {
  readonly statement: DraftStatement;
  readonly traits: WriteTraits;
}

/** Throws `too-large` if the statements exceed the limits of one request. A statement that is not allowed gets its error when it runs. */
export function checkStep(statements: readonly SqlStatement[]): readonly CheckedStatement[] {
  return checkRequest(statements).map((check, nth) => {
    const { sql = "", parameters = [] } = statements[nth] ?? {};
    const statement = { sql, parameters, isLogged: isLogged(sql, check) };
    return { statement, traits: check.ok ? check.traits : readWriteTraits(readSqlShape("")) };
  });
}

/** A migration has a time limit for each of these. */
export type StatementKind = "schema" | "write" | "read";

export function kindOf({ statement, traits }: CheckedStatement): StatementKind {
  if (!statement.isLogged) return "read";
  return traits.mayChangeSchema ? "schema" : "write";
}

/** Returns the first statements that are of one kind. The PRAGMAs before them count too, since a connection sends its own ones first. */
export function takeOneKind(step: readonly CheckedStatement[]): readonly CheckedStatement[] {
  const from = step.findIndex(({ statement, traits }) => !statement.isLogged || traits.verb !== "PRAGMA");
  const first = step[from];
  const end = first ? step.findIndex((each, nth) => nth > from && kindOf(each) !== kindOf(first)) : -1;
  return end < 0 ? step : step.slice(0, end);
}

/** Runs an interactive transaction's statements in a draft, and records what its log entry needs. */
export class Recording {
  readonly #draft: Draft;
  readonly #stamp: Stamp;
  readonly #traits: WriteTraits[] = [];
  readonly #digest = new ResultsDigest();
  #bytes = 0;

  constructor(draft: Draft, stamp: Stamp) {
    this.#draft = draft;
    this.#stamp = stamp;
  }

  /** The write that commits the statements so far. */
  get proposal(): SqlProposal {
    const transcript = { ...this.#stamp, digest: this.#digest.value };
    const statements = this.#draft.logged;
    const traits = this.#traits;
    return { kind: "sql", session: null, transaction: true, statements, transcript, traits };
  }

  /** True if the statements so far only change rows. A dry run of such statements would check nothing that the draft has not. */
  get changesOnlyRows(): boolean {
    return this.#traits.every(({ verb }) => COUNTED_VERBS.has(verb));
  }

  get hasChangedSchema(): boolean {
    return this.#draft.hasChangedSchema;
  }

  /** Like `Draft.run`. Also rejects with `too-large` if the transaction would no longer fit into one log entry. */
  async run(step: readonly CheckedStatement[], options: Parameters<Draft["run"]>[1]): Promise<CommandResult> {
    const statements = step.map(({ statement }) => statement);
    const logged = statements.filter((each) => each.isLogged);
    if (this.#traits.length + logged.length > STATEMENTS_MAX)
      throw tooLarge(`${STATEMENTS_MAX} statements that write`);
    if (this.#bytes + requestBytes(logged) > REQUEST_BYTES_MAX)
      throw tooLarge(`${REQUEST_BYTES_MAX} bytes of SQL and parameters`);
    const results = await this.#draft.run(statements, options);
    for (const [nth, { statement, traits }] of step.entries()) {
      const result = results[nth];
      if (result === undefined || !statement.isLogged) continue;
      this.#digest.add(result);
      this.#traits.push(traits);
      this.#bytes += requestBytes([statement]);
    }
    return results;
  }

  close(): void {
    this.#draft.close();
  }
}

function tooLarge(limit: string): TrivetError {
  return new TrivetError(
    "too-large",
    `The transaction was rolled back, because it exceeds the limit of ${limit}. Split it into smaller transactions.`,
  );
}
