import type { Column, Reference, TableChange } from "../../../core/store/data/row-change.ts";
import { COLUMNS_MAX, KEY_COLUMNS_MAX } from "../../../core/store/stream/capture-sql.ts";
import type { ColumnType } from "../database.ts";
import { columnNameOf, columnTypeOf, tableNameOf } from "./columns.ts";

/**
 * Head office names a column after its id, which a rename at the site does not change. See `column-ids.ts`. Where the ids cannot tell
 * that two columns mean the same, a person says so in `send.columns`, which *redirects* one id to another.
 */

/** A table may have more foreign keys, but head office follows only these. Each costs a write for every row that is purged. */
export const REFERENCES_MAX = 32;

/** Pairs of ids. */
export type Redirects = readonly (readonly [from: string, to: string])[];

export interface SiteColumn extends Column {
  readonly id: string;
  /** The position of the message that has added the column. It is missing if head office has known the table only with it. */
  readonly addedAt?: number;
}

/** What one site's table looks like. All names are as `tableNameOf` returns them. */
export interface SiteSchema {
  readonly columns: readonly SiteColumn[];
  /** The ids of the columns that the table has lost. */
  readonly dropped: readonly string[];
  /** The ids of the primary key's columns. */
  readonly key: readonly string[];
  /** The foreign keys, with the ids of their own columns. See also `withFormerReferences`. */
  readonly references: readonly Reference[];
  /** True if head office owns the table. */
  readonly isPublished: boolean;
  /** The redirects that the site's rows reflect. */
  readonly redirects: Redirects;
}

export const NO_SCHEMA: SiteSchema = {
  columns: [],
  dropped: [],
  key: [],
  references: [],
  isPublished: false,
  redirects: [],
};
/** Enough to tell the type, which is all that the text is needed for. */
const TYPE_LENGTH_MAX = 40;

export function toSiteColumn({ name, type, id = name, replaces }: Column): SiteColumn {
  return {
    name: tableNameOf(name),
    type: type.slice(0, TYPE_LENGTH_MAX),
    id: tableNameOf(id),
    ...(replaces !== undefined && { replaces: tableNameOf(replaces) }),
  };
}

export function toSiteSchema(reset: Extract<TableChange, { op: "reset" }>): SiteSchema {
  const columns = reset.columns.map(toSiteColumn);
  const namesOf = (names: readonly string[]) => names.slice(0, KEY_COLUMNS_MAX).map(tableNameOf);
  const idsOf = (names: readonly string[]) =>
    namesOf(names).map((name) => columns.find((each) => each.name === name)?.id ?? name);
  return {
    columns,
    dropped: (reset.dropped ?? []).map(tableNameOf),
    key: idsOf(reset.key),
    references: (reset.references ?? []).slice(0, REFERENCES_MAX).map((each) => ({
      columns: idsOf(each.columns),
      table: tableNameOf(each.table),
      to: namesOf(each.to),
      ...(each.collations && { collations: each.collations.slice(0, KEY_COLUMNS_MAX) }),
    })),
    isPublished: reset.published === true,
    redirects: [],
  };
}

export function withColumn(schema: SiteSchema, added: SiteColumn): SiteSchema {
  const others = schema.columns.filter(({ name }) => name !== added.name);
  return { ...schema, columns: [...others, added].slice(0, COLUMNS_MAX) };
}

/** Dates the columns that the `earlier` schema lacks with `position`. The others keep their dates. */
export function withAddedAt(schema: SiteSchema, earlier: SiteSchema, position: number): SiteSchema {
  if (earlier.columns.length === 0) return schema;
  const dates = new Map(earlier.columns.map(({ id, addedAt }) => [id, addedAt]));
  const columns = schema.columns.map((column) => {
    const addedAt = dates.has(column.id) ? dates.get(column.id) : position;
    return addedAt === undefined ? column : { ...column, addedAt };
  });
  return { ...schema, columns };
}

/** A migration or a restore may take a foreign key's columns from the site. The tombstones still have them, and must follow their parents. */
export function withFormerReferences(schema: SiteSchema, earlier: SiteSchema): SiteSchema {
  const isLost = (id: string) => !schema.columns.some((each) => each.id === id);
  const former = earlier.references.filter(({ columns }) => columns.some(isLost));
  return { ...schema, references: [...schema.references, ...former].slice(0, REFERENCES_MAX) };
}

/** Returns the schema with those of the `declared` redirects that would not merge two columns which the site has side by side. */
export function withRedirects(schema: SiteSchema, declared: Redirects): SiteSchema {
  const ids = new Set(schema.columns.map(({ id }) => id));
  const taken = new Set(ids);
  const redirects = declared.filter(([from, to]) => {
    if (!ids.has(from)) return from !== to;
    return !taken.has(to) && taken.add(to);
  });
  return { ...schema, redirects };
}

/** Translates a `SiteSchema` to head office's columns. */
export class Layout {
  static readonly #known = new WeakMap<SiteSchema, Layout>();
  /** The site's columns under the ids that they are stored by. */
  readonly columns: readonly Column[];
  readonly key: readonly string[];
  /** The columns that the site has dropped. A row keeps its last value in them. */
  readonly dropped: ReadonlySet<string>;
  /** See `SiteColumn.addedAt`. */
  readonly addedAt: ReadonlyMap<string, number>;
  /** The types that the site has declared, which may differ from head office's. */
  readonly types: ReadonlyMap<string, ColumnType>;
  /** The foreign keys, with head office's names for their own columns. */
  readonly references: readonly Reference[];
  /** The columns that are part of a foreign key. */
  readonly referring: ReadonlySet<string>;
  readonly #byName: ReadonlyMap<string, string>;
  /** A cache for `columnOf`, by the name as messages spell it. */
  readonly #spelled = new Map<string, string>();

  private constructor({ columns, dropped, key, references, redirects }: SiteSchema) {
    const targets = new Map(redirects);
    const columnOfId = (id: string): string => columnNameOf(targets.get(id) ?? id);
    this.columns = columns.map(({ id, type }) => ({ name: targets.get(id) ?? id, type }));
    this.key = key.map(columnOfId);
    this.types = new Map(columns.map(({ id, type }) => [columnOfId(id), columnTypeOf(type)]));
    this.dropped = new Set(dropped.map(columnOfId).filter((column) => !this.types.has(column)));
    this.addedAt = new Map(
      columns.flatMap(({ id, addedAt }) => (addedAt === undefined ? [] : [[columnOfId(id), addedAt]])),
    );
    this.#byName = new Map(columns.map(({ name, id }) => [name, columnOfId(id)]));
    this.references = references.map((each) => ({ ...each, columns: each.columns.map(columnOfId) }));
    this.referring = new Set(this.references.flatMap((each) => each.columns));
  }

  static of(schema: SiteSchema): Layout {
    const layout = Layout.#known.get(schema) ?? new Layout(schema);
    Layout.#known.set(schema, layout);
    return layout;
  }

  /** Returns head office's column for the one that the site calls `name`. */
  columnOf(name: string): string {
    const column = this.#spelled.get(name) ?? this.#byName.get(tableNameOf(name)) ?? columnNameOf(name);
    this.#spelled.set(name, column);
    return column;
  }
}
