import { isDeepStrictEqual } from "node:util";
import { keyOf, type PlainValue } from "../../../core/store/data/row-change.ts";
import { quoteName, quoteText } from "../../../core/store/sql/sql-tokens.ts";
import type { Source } from "../rows/source.ts";
import { isCurrent, isTombstone, type RowVersion, type StoredRow } from "../rows/stored-row.ts";
import type { FleetTable } from "../tables/fleet-table.ts";
import { foldKey, foldSql, isAlike, isInvalidText } from "./collations.ts";
import type { Link } from "./relations.ts";
import { shownIn } from "./surrogate-keys.ts";

type Key = readonly PlainValue[];

export function valuesIn({ values }: RowVersion, columns: readonly string[]): Key {
  return columns.map((column) => values.get(column) ?? null);
}

/** Finds the rows that one site's foreign key refers to. */
export class Parents {
  /** The columns that it refers to. */
  readonly columns: readonly string[];
  readonly source: Source;
  readonly #table: FleetTable;
  readonly #link: Link;

  constructor(table: FleetTable, source: Source, link: Link) {
    this.columns = link.unique ?? source.layout.key;
    this.source = source;
    this.#table = table;
    this.#link = link;
  }

  /** Resolves with those `children` that may not join their parent as they are. */
  async findUnmatched(children: readonly StoredRow[]): Promise<readonly StoredRow[]> {
    const parentsOf = await this.#lookUp(children, (sql) => sql);
    const isCertain = (child: StoredRow, parent: StoredRow): boolean =>
      this.joins(child, parent) && this.#hiddenTypes(parent).length === 0;
    return children.filter((child) => !parentsOf(child).some((parent) => isCertain(child, parent)));
  }

  /** Resolves with a function that returns the rows which a join at head office matches to one of these `children`. */
  async findJoined(children: readonly StoredRow[]): Promise<(child: StoredRow) => readonly StoredRow[]> {
    const referring = children.filter((child) => !valuesIn(child, this.#link.columns).includes(null));
    const sameOf = await this.#lookUp(referring, (sql) => sql);
    // No index helps with another spelling, so only the rest is searched that way.
    const rest = referring.filter((child) => !sameOf(child).some((parent) => this.joins(child, parent)));
    const alikeOf = await this.#lookUp(rest, foldSql);
    return (child) => [...sameOf(child), ...alikeOf(child)].filter((parent) => this.joins(child, parent));
  }

  /** Resolves with a function that returns the rows which one of these `children` may mean, in another spelling. */
  async findAlike(children: readonly StoredRow[]): Promise<(child: StoredRow) => readonly StoredRow[]> {
    const parentsOf = await this.#lookUp(children, foldSql);
    return (child) => {
      const rivals = parentsOf(child);
      const alike = rivals.filter((parent) =>
        this.columns.every((_, nth) => this.#mayMean(child, parent, nth, rivals)),
      );
      const joined = alike.filter((parent) => this.joins(child, parent));
      // Only literals tell whether the child means the blob x'61', or the text 'A'.
      for (const column of alike.length > 1 ? alike.flatMap((parent) => this.#hiddenTypes(parent)) : [])
        this.source.onMixed(column);
      if (joined.length > 0) return joined.slice(0, 1);
      const wanted = valuesIn(child, this.#link.columns);
      const same = alike.filter((parent) => isDeepStrictEqual(valuesIn(parent, this.columns), wanted));
      return same.length > 0 ? same : alike;
    };
  }

  /** True if a join at head office matches the two. */
  joins(child: StoredRow, parent: StoredRow): boolean {
    return isDeepStrictEqual(shownIn(parent, this.columns), shownIn(child, this.#link.columns));
  }

  /** True if the site may take one column of the child and of the parent for the same. A collation applies only to two texts. */
  #mayMean(child: StoredRow, parent: StoredRow, nth: number, rivals: readonly StoredRow[]): boolean {
    const { table, relations } = this.source;
    const shown = shownIn(child, this.#link.columns)[nth];
    const showsSame = (row: StoredRow): boolean => isDeepStrictEqual(shownIn(row, this.columns)[nth], shown);
    const mayBeText = (row: StoredRow): boolean =>
      this.#typeIn(row, nth) === "t" || isInvalidText(valuesIn(row, this.columns)[nth] ?? null);
    if (!mayBeText(parent)) return showsSame(parent);
    const isMixed = relations.isMixed(table, this.columns[nth] ?? "");
    if (isMixed && rivals.some((rival) => !mayBeText(rival) && showsSame(rival))) return false;
    const own = valuesIn(child, this.#link.columns)[nth] ?? null;
    return isAlike(valuesIn(parent, this.columns)[nth] ?? null, own, this.#link.collations?.[nth]);
  }

  /** See `RowKey.types`. */
  #typeIn({ keyTypes }: StoredRow, nth: number): string {
    return (this.#link.unique ? undefined : keyTypes?.[nth]) ?? "t";
  }

  /** Returns the columns in which the parent has a number or a blob that looks like a text. */
  #hiddenTypes(parent: StoredRow): readonly string[] {
    const { table, layout, relations } = this.source;
    return this.columns.filter((column, nth) => {
      const isForText = ["text", "blob"].includes(layout.types.get(column) ?? "");
      const type = this.#typeIn(parent, nth);
      const isHidden =
        type === "b" || (type === "n" && (isForText || parent.values.get(column) === "Infinity"));
      return isHidden && typeof parent.values.get(column) === "string" && !relations.isMixed(table, column);
    });
  }

  /** Reads the rows whose keys equal those of `children`, once `fold` is applied. A current child can have only a current parent. */
  async #lookUp(
    children: readonly StoredRow[],
    fold: (sql: string) => string,
  ): Promise<(child: StoredRow) => readonly StoredRow[]> {
    const keys = children.map((child) => valuesIn(child, this.#link.columns));
    const found: StoredRow[] = [];
    const wanted = new Set(keys.map(foldKey));
    const foldOf = (parent: StoredRow): string => foldKey(valuesIn(parent, this.columns));
    if (keys.length > 0)
      for await (const page of this.#table.pages(this.source.site, this.#condition(keys, fold)))
        found.push(...page.filter((parent) => wanted.has(foldOf(parent))));
    const byKey = Map.groupBy(found, foldOf);
    return (child) =>
      (byKey.get(foldKey(valuesIn(child, this.#link.columns))) ?? []).filter(
        (parent) => isCurrent(parent) || isTombstone(child),
      );
  }

  /** Returns a condition that holds for the rows with these keys, and perhaps for others. */
  #condition(keys: readonly Key[], fold: (sql: string) => string): string {
    const isAmong = (sql: string, texts: readonly string[]): string =>
      `${fold(sql)} IN (${[...new Set(texts)].map((text) => fold(quoteText(text)))})`;
    if (this.#link.unique) {
      // No index has these columns, so the database must do the search.
      const nth = this.columns.findIndex((column) => this.#table.typeOf(column) === "text");
      const texts = keys.map((key) => key[nth]).filter((value) => typeof value === "string");
      return texts.length === 0 ? "false" : isAmong(quoteName(this.columns[nth] ?? ""), texts);
    }
    const texts = keys.map((key) => {
      const row = Object.fromEntries(key.map((value, nth) => [`k${nth}`, value]));
      return keyOf(row, row);
    });
    if (fold !== foldSql) return isAmong("_key", texts);
    const hasBytes = keys.flat().some((value) => typeof value !== "string");
    // A long key is hashed, and bytes are in hexadecimal.
    return `${isAmong("_key", texts)} OR _key NOT LIKE '[%'${hasBytes ? ` OR _key LIKE '%"hex"%'` : ""}`;
  }
}
