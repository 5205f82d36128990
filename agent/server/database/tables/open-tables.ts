import { isTrivetError } from "../../../platform/trivet-error.ts";
import { tableNameOf } from "../columns/columns.ts";
import type { Transaction } from "../database.ts";
import type { TableState } from "../site-stream.ts";
import { FleetTable } from "./fleet-table.ts";
import type { Writing } from "./sql-table.ts";

const REASON_LENGTH_MAX = 120;
export const HELP = 'see "When a table is refused" in docs/head-office.md';

/** The tables in which the database has refused a row, each with its reason. */
export type Refusals = Map<string, string>;

type Opened = Awaited<ReturnType<typeof FleetTable.open>>;

/** The tables that one transaction works on. */
export class OpenTables {
  readonly transaction: Transaction;
  readonly now: string;
  /** See `Job`. */
  readonly isOverdue: () => boolean;
  readonly onWritten: Writing["onWritten"];
  readonly #writing: Writing;
  readonly #refusals: Refusals;
  readonly #tables = new Map<string, Opened>();

  /** The tables in `refusals` are skipped. A method adds to them before it rejects with `value-refused`. */
  constructor(writing: Writing, refusals: Refusals, isOverdue: () => boolean) {
    this.transaction = writing.transaction;
    this.now = writing.now;
    this.isOverdue = isOverdue;
    this.onWritten = writing.onWritten;
    this.#writing = writing;
    this.#refusals = refusals;
  }

  /** Calls `act` with head office's table for `state`, unless the database has refused a row of that table. */
  async use(state: TableState, act: (table: Opened) => Promise<void>): Promise<void> {
    const name = tableNameOf(state.table);
    const refusal = this.#refusals.get(name);
    if (refusal !== undefined)
      return giveUp(state, `head office's database has refused a row of ${name} (${refusal})`);
    await this.#noteRefusal(name, async () => act(this.#tables.get(name) ?? (await this.reopen(name))));
  }

  isRefused({ table }: TableState): boolean {
    return this.#refusals.has(tableNameOf(table));
  }

  /** Call this after creating a table. */
  async reopen(name: string): Promise<Opened> {
    const table = await FleetTable.open(this.#writing, name);
    this.#tables.set(name, table);
    return table;
  }

  /** Writes the changes that are queued. */
  async flush(): Promise<void> {
    for (const [name, table] of this.#tables)
      if (table instanceof FleetTable) await this.#noteRefusal(name, () => table.flush());
  }

  #noteRefusal(name: string, act: () => Promise<void>): Promise<void> {
    return act().catch((error: unknown) => {
      if (isTrivetError(error, "value-refused"))
        this.#refusals.set(name, error.message.slice(0, REASON_LENGTH_MAX));
      throw error;
    });
  }
}

/** Asks for no more snapshots or checksums, until a person has run `trivet fleet verify`. */
export function giveUp(state: TableState, reason: string): void {
  Object.assign(state, { isStale: false, snapshot: null, check: null, failures: 0 });
  state.problem ??= `${reason}: ${HELP}`;
}
