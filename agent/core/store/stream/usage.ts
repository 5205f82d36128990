import { type Account, type Exceeded, findExceeded, type Quota } from "../data/stream.ts";
import type { DatabaseFile } from "../engine/database-file.ts";

export const USAGE_SCHEMA =
  "CREATE TABLE IF NOT EXISTS _trivet_usage (quota TEXT, account TEXT, amount INTEGER, PRIMARY KEY (quota, account)) STRICT, WITHOUT ROWID";

/** Counts how much of one quota each account uses. */
export class Usage<Name extends string = Quota> {
  total = 0;
  readonly #file: DatabaseFile;
  readonly #quota: Name;
  /** A copy of the table. Only commands for the stream change it, and those have no dry run that could be rolled back. */
  readonly #amounts = new Map<string, number>();

  constructor(file: DatabaseFile, quota: Name) {
    this.#file = file;
    this.#quota = quota;
    file.read("SELECT account, amount FROM _trivet_usage WHERE quota = ?", [quota], (row) => {
      const amount = Number(row.readColumn(1));
      this.#amounts.set(String(row.readColumn(0)), amount);
      this.total += amount;
      return true;
    });
  }

  /** The accounts that use anything, the largest user first. */
  get accounts(): readonly string[] {
    return [...this.#amounts]
      .sort(([name, amount], [other, theirs]) => theirs - amount || (name < other ? -1 : 1))
      .map(([name]) => name);
  }

  amountOf(account: string): number {
    return this.#amounts.get(account) ?? 0;
  }

  /** Returns the limit that `added` would exceed, or null if it fits. An account may always keep or lower its usage. */
  check(account: Account, added: number, limit: number): Exceeded<Name> | null {
    const own = this.amountOf(account.name);
    return added > 0 ? findExceeded(this.#quota, account, { own, total: this.total, added, limit }) : null;
  }

  /** Does nothing if `account` is null, which stands for the agents themselves. */
  add(account: string | null, added: number): void {
    if (account === null || added === 0) return;
    const amount = this.amountOf(account) + added;
    this.total += added;
    if (amount > 0) {
      this.#amounts.set(account, amount);
      this.#file.run("REPLACE INTO _trivet_usage VALUES (?, ?, ?)", [this.#quota, account, amount]);
    } else {
      this.#amounts.delete(account);
      this.#file.run("DELETE FROM _trivet_usage WHERE quota = ? AND account = ?", [this.#quota, account]);
    }
  }

  /** Adds the rows of `sql`, each an account and an amount. */
  addRows(sql: string, parameters: readonly (string | number)[]): void {
    const sums = new Map<string | null, number>();
    this.#file.read(sql, parameters, (row) => {
      const account = row.readColumn(0) as string | null;
      sums.set(account, (sums.get(account) ?? 0) + Number(row.readColumn(1)));
      return true;
    });
    for (const [account, sum] of sums) this.add(account, sum);
  }
}
