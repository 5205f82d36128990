import { hash } from "node:crypto";
import type { PlainValue, Reference } from "../../../core/store/data/row-change.ts";
import { tableNameOf } from "../columns/columns.ts";
import { Layout, type SiteSchema } from "../columns/site-schema.ts";

/** A foreign key between two tables that a site sends. The tables are named as in `TableState`, and the columns as at head office. */
export interface Link {
  readonly child: string;
  /** In the order of the parent's primary key, or of `unique`. */
  readonly columns: readonly string[];
  readonly parent: string;
  /** The parent's columns, or null if they are its primary key. */
  readonly unique: readonly string[] | null;
  /** See `Reference.collations`. They are in the order of `columns`. */
  readonly collations?: readonly string[];
}

/** Tells the tombstones that refer to `target` to show another key. */
export interface Move {
  /** See `targetOf`. */
  readonly target: string;
  /** The new key. If it is null, there is no surrogate key, and any such row makes the site's joins ambiguous. */
  readonly to: readonly PlainValue[] | null;
  /** A row that has changed since this position already means the key's next row. */
  readonly before: number;
}

/** What has happened to a key that a table's children may refer to. */
export type KeyChange = "left" | "taken";

/** What `Relations` needs of a `TableState`. */
interface Table {
  readonly table: string;
  readonly schema: SiteSchema;
  readonly mixed?: readonly string[];
}

/** Returns a short text that identifies what a reference points to. */
export function targetOf(
  { parent, unique }: Pick<Link, "parent" | "unique">,
  values: readonly PlainValue[],
): string {
  return hash("sha256", JSON.stringify([parent, unique, values]), "base64url").slice(0, 22);
}

/** The foreign keys among one site's tables. */
export class Relations<State extends Table = Table> {
  /** Parents come before their children, as far as there is no cycle. */
  readonly tables: readonly State[];
  readonly #byTable: ReadonlyMap<string, State>;
  readonly #from = new Map<string, Link[]>();
  readonly #to = new Map<string, Link[]>();

  constructor(states: readonly State[]) {
    this.#byTable = new Map(states.map((state) => [state.table, state]));
    const byName = new Map(states.map((state) => [tableNameOf(state.table), state]));
    const seen = new Set<State>();
    const sorted = [] as State[];
    const visit = (child: State): void => {
      if (seen.has(child)) return;
      seen.add(child);
      for (const reference of Layout.of(child.schema).references) {
        const parent = byName.get(reference.table);
        if (parent === undefined) continue;
        visit(parent);
        this.#connect(child, parent, reference);
      }
      sorted.push(child);
    };
    for (const state of states) visit(state);
    this.tables = sorted;
  }

  from(child: string): readonly Link[] {
    return this.#from.get(child) ?? [];
  }

  to(parent: string): readonly Link[] {
    return this.#to.get(parent) ?? [];
  }

  /** True if the column is one of `TableState.mixed`, or refers to one. `seen` ends a cycle. */
  isMixed(table: string, column: string, seen = new Set<string>()): boolean {
    if (this.#byTable.get(table)?.mixed?.includes(column)) return true;
    const name = `${table}.${column}`;
    if (seen.has(name)) return false;
    seen.add(name);
    return this.from(table).some(({ parent, columns, unique }) => {
      const schema = this.#byTable.get(parent)?.schema;
      const target = schema && !unique ? Layout.of(schema).key[columns.indexOf(column)] : undefined;
      return target !== undefined && this.isMixed(parent, target, seen);
    });
  }

  /** True if a column's name, such as `sale_id`, suggests a foreign key to this table that the site has not declared. */
  hasUndeclaredChild({ table, schema }: State): boolean {
    const [key, ...more] = Layout.of(schema).key;
    if (!key?.endsWith("id") || more.length > 0) return false;
    const names = [table, table.replace(/s$/, "")].flatMap((each) => [`${each}_${key}`, each + key]);
    if (key !== "id") names.push(key);
    return this.tables.some((child) => {
      const { types, referring, key: own } = Layout.of(child.schema);
      return names.some((name) => types.has(name) && !referring.has(name) && `${own}` !== name);
    });
  }

  #connect(child: State, parent: State, { columns: names, to, collations }: Reference): void {
    const other = Layout.of(parent.schema);
    const targets = to.length > 0 ? to.map((name) => other.columnOf(name)) : other.key;
    if (names.length === 0 || targets.length !== names.length) return;
    const isKey = targets.length === other.key.length && other.key.every((each) => targets.includes(each));
    const unique = isKey ? null : targets.toSorted();
    const inOrder = (list: readonly string[]) =>
      (unique ?? other.key).map((each) => list[targets.indexOf(each)] ?? "");
    const link = { child: child.table, columns: inOrder(names), parent: parent.table, unique };
    this.#add(collations ? { ...link, collations: inOrder(collations) } : link);
    // Head office can look up a row only by its primary key. So for other columns, an earlier parent counts as a child of its own.
    if (unique) this.#add({ child: parent.table, columns: unique, parent: parent.table, unique });
  }

  #add(link: Link): void {
    const links = this.from(link.child);
    if (links.some((each) => `${Object.values(each)}` === `${Object.values(link)}`)) return;
    this.#from.set(link.child, [...links, link]);
    this.#to.set(link.parent, [...this.to(link.parent), link]);
  }
}
