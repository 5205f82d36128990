import type { Socket } from "node:net";
import type { Client, CustomTypesConfig, FieldDef, Query, QueryArrayConfig } from "pg";
import { UsageError } from "../../cli/command.ts";
import type { RowSpool } from "../../cli/tables/row-spool.ts";
import type { Cell, Source, ValueType } from "../../cli/tables/source.ts";
import { describePostgresError, requireTls } from "../../server/database/postgres-tls.ts";

const CONNECT_TIMEOUT_MS = 10_000;
const SILENCE_MS_MAX = 600_000;

/** The settings fix the text of values, whatever the server's or the user's are. */
const BEGIN = `BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;
  SET LOCAL datestyle = ISO; SET LOCAL timezone = UTC; SET LOCAL extra_float_digits = 1`;
/** Arrays are left out, because half of all types are arrays. */
const TYPES = "SELECT oid, typname, typcategory FROM pg_type WHERE typcategory NOT IN ('A', 'C')";
/** By `typcategory`. Enums and network addresses are text, as are the types that `TEXTS` names. */
const CATEGORIES: Readonly<Record<string, ValueType>> = {
  B: "BOOLEAN",
  D: "DATE",
  N: "REAL",
  S: "TEXT",
  E: "TEXT",
  I: "TEXT",
};
const TEXTS = /^(?:uuid|jsonb?|xml|char|macaddr8?|(?:var)?bit)$/;

/** How the values of a result's column become those of a site's table. */
interface Mapping {
  readonly name: string;
  readonly type: ValueType;
  readonly rewrite: (text: string) => string;
}

/** What the server has said about its types. */
interface Catalog {
  /** The name and the category of each type, by its oid. */
  readonly types: ReadonlyMap<number, readonly string[]>;
  /** The number of decimals in `money`, which depends on the server's locale. */
  readonly moneyScale: number;
}

/** Runs the queries in one read-only transaction, so their results fit together. Rejects with a `UsageError`. */
export async function readPostgres(
  from: string,
  queries: readonly string[],
  openSpool: () => RowSpool,
): Promise<readonly Source[]> {
  const url = URL.parse(from);
  if (!url || !/^postgres(?:ql)?:/.test(from))
    throw new UsageError("--from must be postgres://USER@HOST/DATABASE");
  const title = url.host + url.pathname;
  const { default: pg } = await import("pg");
  let client: Client | undefined;
  try {
    client = new pg.Client({
      connectionString: requireTls(url),
      connectionTimeoutMillis: CONNECT_TIMEOUT_MS,
      types: { getTypeParser: () => String } as CustomTypesConfig,
    });
    // The running query reports the error.
    client.on("error", () => undefined);
    await client.connect();
    // With its own `query_timeout`, `pg` would keep all rows of a query, and emit no error for it.
    const socket = client.connection.stream as Socket;
    socket.setTimeout(SILENCE_MS_MAX, () => socket.destroy(new Error("the server does not respond")));
    await client.query(BEGIN);
    const catalog = await fetchCatalog(client);
    const sources: Source[] = [];
    for (const text of queries) {
      const rows = openSpool();
      const query = new pg.Query({ text, rowMode: "array" } as QueryArrayConfig);
      const columns = await spoolResult(client.query(query), catalog, rows);
      sources.push({ title, columns, rows, conventions: { decimal: "point", dates: undefined } });
    }
    return sources;
  } catch (error) {
    throw new UsageError(`Cannot read from ${title}: ${describePostgresError(error)}`);
  } finally {
    await client?.end();
  }
}

async function fetchCatalog(client: Client): Promise<Catalog> {
  const types = await client.query({ text: TYPES, rowMode: "array" });
  const money = await client.query("SELECT scale(0::money::numeric)");
  return {
    types: new Map(types.rows.map(([oid, ...type]) => [Number(oid), type])),
    moneyScale: Number(money.rows[0].scale),
  };
}

/** Spools each row as it arrives, so that a result beyond the spool's limit is refused before it fills the memory. */
async function spoolResult(query: Query, catalog: Catalog, spool: RowSpool): Promise<readonly Mapping[]> {
  const { promise, resolve, reject } = Promise.withResolvers<{ readonly fields?: readonly FieldDef[] }>();
  const mapAll = (fields: readonly FieldDef[]): readonly Mapping[] =>
    fields.map((field) => mapColumn(field, catalog));
  let columns: readonly Mapping[] | undefined;
  let at = 0;
  query.on("error", reject).on("end", resolve);
  query.on("row", (cells: readonly Cell[], result) => {
    try {
      columns ??= mapAll(result?.fields ?? []);
      spool.add([
        ++at,
        columns.map(({ rewrite }, nth) => (cells[nth] ? rewrite(cells[nth]) : (cells[nth] ?? null))),
      ]);
    } catch (error) {
      reject(error);
    }
  });
  const { fields } = await promise;
  if (!fields?.length) throw new Error("each table needs exactly one query, such as SELECT * FROM product");
  return mapAll(fields);
}

/** Throws if queries at a site would not get the answers that they get in PostgreSQL. */
function mapColumn(
  { name, dataTypeID, dataTypeModifier }: FieldDef,
  { types, moneyScale }: Catalog,
): Mapping {
  const [typeName = "an array or a row", category = ""] = types.get(dataTypeID) ?? [];
  // The lower half of a numeric's modifier is its scale plus 4.
  const isWhole =
    /^(?:int\d|oid)$/.test(typeName) || (typeName === "numeric" && (dataTypeModifier & 0xffff) === 4);
  const type = isWhole ? "INTEGER" : TEXTS.test(typeName) ? "TEXT" : CATEGORIES[category];
  // A site would compare citext by case.
  if (type === undefined || typeName === "citext") {
    const cast = typeName === "bytea" ? `encode(${name}, 'hex')` : `${name}::text`;
    throw new Error(`${name} is ${typeName}, which a site cannot query alike. Select ${cast} AS ${name}`);
  }
  const rewrites: Readonly<Record<string, Mapping["rewrite"]>> = {
    // PostgreSQL ignores the padding of char(n) when it compares.
    bpchar: (text) => text.replace(/(?<! ) +$/, ""),
    // SQLite's own times are in UTC without a zone, and compare as text.
    timestamptz: (text) => text.replace(/\+00$/, ""),
    money: (text) => toDecimal(text, moneyScale),
  };
  return { name, type, rewrite: rewrites[typeName] ?? String };
}

/** Reads an amount in any locale, such as `-$1,299.00` or `(1.299,00 €)`. */
function toDecimal(money: string, scale: number): string {
  const digits = money.replace(/\D/g, "");
  const sign = /[(-]/.test(money) ? "-" : "";
  return sign + (scale > 0 ? `${digits.slice(0, -scale)}.${digits.slice(-scale)}` : digits);
}
