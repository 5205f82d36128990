import type { Duplex } from "node:stream";
import pg from "pg";
import { quoteName, quoteText } from "../../core/store/sql/sql-tokens.ts";
import { systemClock } from "../../platform/clock.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import {
  type Cells,
  type ColumnType,
  type Database,
  type Dialect,
  type Transaction,
  VALUE_TYPES,
} from "./database.ts";
import { describePostgresError, requireTls } from "./postgres-tls.ts";

const CONNECT_TIMEOUT_MS = 10_000;
/** The longest statements change all rows of one site's table. */
const STATEMENT_TIMEOUT_MS = 120_000;
const LOCK_TIMEOUT_MS = 5_000;
/** While an ALTER TABLE waits for a long report or a dump to end, it blocks everyone else. So it gives up early, and then pauses. */
const ALTER = { lockTimeoutMs: 1_000, pauseMs: 15_000 };
/** One connection each for the batches, the reports and the page. */
const CONNECTIONS_MAX = 3;
/** The key of an advisory lock. It is "trivet" in ASCII. */
const SCHEMA_LOCK = 0x747269766574;

/** The settings are local to the transaction, so that they also work through a connection pooler. */
const BEGIN = `BEGIN ISOLATION LEVEL READ COMMITTED;
  SET LOCAL standard_conforming_strings = on; SET LOCAL bytea_output = hex; SET LOCAL extra_float_digits = 1;
  SET LOCAL datestyle = ISO; SET LOCAL timezone = UTC; SET LOCAL jit = off;
  SET LOCAL statement_timeout = ${STATEMENT_TIMEOUT_MS}; SET LOCAL lock_timeout = ${LOCK_TIMEOUT_MS};
  SET LOCAL idle_in_transaction_session_timeout = ${STATEMENT_TIMEOUT_MS};
  SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off'`;

/** The SQLSTATEs that say nothing about a statement's data: connection, read-only, login, missing database, resources, shutdown and I/O. */
const UNAVAILABLE = /^(?:08|25|28|3D|53|57P|58)/;
/** The SQLSTATEs for bad data, a violated constraint and an exceeded limit, such as the size of a row. */
const REFUSED_VALUE = /^(?:22|23|54)/;
const LOCK_NOT_AVAILABLE = "55P03";

/** PostgreSQL has no cast that tolerates bad input. It refuses some valid JSON too, such as 1e999999. */
const TO_JSON = `CREATE OR REPLACE FUNCTION trivet_to_json(text) RETURNS jsonb LANGUAGE plpgsql IMMUTABLE STRICT
  AS 'BEGIN RETURN $1::jsonb; EXCEPTION WHEN data_exception OR program_limit_exceeded THEN RETURN NULL; END'`;

const DIALECT: Dialect = {
  types: {
    integer: "bigint",
    real: "double precision",
    numeric: "numeric",
    text: "text",
    blob: "bytea",
    boolean: "boolean",
    json: "jsonb",
    date: "date",
    "time of day": "time without time zone",
    time: "timestamp with time zone",
  },
  serialKey: "bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY",
  forUpdate: "FOR UPDATE",
  partitionedByReceipt: "PARTITION BY RANGE (received_at)",
  toJson: (text) => `trivet_to_json(${text})`,
  toBytes: (text) => `convert_to(${text}, 'UTF8')`,
  prepareMonth(time) {
    const [from = "", to = ""] = [0, 1].map((later) =>
      new Date(Date.UTC(time.getUTCFullYear(), time.getUTCMonth() + later)).toISOString(),
    );
    const name = partitionOf(from);
    return [
      TO_JSON,
      // Unlike PARTITION OF, ATTACH PARTITION does not wait for readers.
      `DO $$ BEGIN IF to_regclass('${name}') IS NULL THEN CREATE TABLE ${name} (LIKE trivet_message);
        ALTER TABLE trivet_message ATTACH PARTITION ${name} FOR VALUES FROM ('${from}') TO ('${to}'); END IF; END $$`,
    ];
  },
};
const TYPES = new Map<string, ColumnType>(VALUE_TYPES.map((type) => [DIALECT.types[type], type]));

function partitionOf(time: string): string {
  return `trivet_message_${time.slice(0, 7).replace("-", "_")}`;
}

/** Leaves all values as text, so that no digit of a number is lost. */
const PARSERS = {
  getTypeParser: (oid: number) =>
    oid === pg.types.builtins.BYTEA ? (text: string) => Buffer.from(text.slice(2), "hex") : String,
} as pg.CustomTypesConfig;

/** `pg` throws from its socket's listener if the server breaks the protocol. This client loses its connection instead of the process. */
class GuardedClient extends pg.Client {
  constructor(config?: pg.ClientConfig) {
    super(config);
    // `pg` calls this method with the TCP socket, or with the TLS socket over it.
    const connection = this.connection as pg.Connection & { attachListeners(socket: Duplex): void };
    const attach = connection.attachListeners.bind(connection);
    connection.attachListeners = (socket) => {
      const emit = socket.emit.bind(socket);
      socket.emit = (event: string, ...args: unknown[]) => {
        try {
          return emit(event, ...args);
        } catch (error) {
          if (event !== "data") throw error;
          socket.destroy(new Error(`the server has broken the protocol (${messageOf(error)})`));
          return true;
        }
      };
      attach(socket);
    };
  }
}

/** Returns a database that connects when it is first used, and again after each failure. `pg` also reads `PGPASSWORD` and `~/.pgpass`. */
export function openPostgres(url: URL): Database {
  const pool = new pg.Pool({
    Client: GuardedClient,
    connectionString: requireTls(url),
    fallback_application_name: "trivet collector",
    max: CONNECTIONS_MAX,
    connectionTimeoutMillis: CONNECT_TIMEOUT_MS,
    // This catches a server that has frozen, or vanished without closing the connection.
    query_timeout: STATEMENT_TIMEOUT_MS + CONNECT_TIMEOUT_MS,
    keepAlive: true,
    allowExitOnIdle: true,
    types: PARSERS,
  });
  // The next statement on a broken connection reports its error.
  pool.on("error", () => undefined).on("connect", (client) => client.on("error", () => undefined));
  const busyUntilMs = new Map<string, number>();
  return {
    name: `${url.protocol}//${url.host}${url.pathname}`,
    async transaction(act) {
      const client = await pool.connect().catch(rethrow);
      try {
        await client.query(BEGIN).catch(rethrow);
        const result = await act(transactionOn(client, busyUntilMs));
        await client.query("COMMIT").catch(rethrow);
        client.release();
        return result;
      } catch (error) {
        // Closing the connection rolls back. After a failover, the next one also finds the new primary.
        client.release(true);
        throw error;
      }
    },
  };
}

/** `busyUntilMs` has the tables that could not be locked, and the time of the next attempt for each. */
function transactionOn(client: pg.PoolClient, busyUntilMs: Map<string, number>): Transaction {
  const query = async (text: string, values: unknown[] = []): Promise<readonly Cells[]> =>
    (await client.query({ text, values, rowMode: "array" }).catch(rethrow)).rows;
  return {
    dialect: DIALECT,
    query,
    async queryEach(sql, types, rows) {
      if (rows.length === 0) return [];
      const arrays = types.map((type, nth) => `$${nth + 1}::${DIALECT.types[type]}[]`);
      const columns = types.map((_, nth) => rows.map((row) => row[nth] ?? null));
      return query(sql(`unnest(${arrays}) AS v (${types.map((_, nth) => `c${nth}`)})`), columns);
    },
    async columnsOf(table) {
      const rows = await query(
        `SELECT attname, format_type(atttypid, NULL) FROM pg_class AS c
          LEFT JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
          WHERE c.oid = to_regclass(${quoteText(quoteName(table))}) ORDER BY attnum`,
      );
      return rows.length > 0
        ? new Map(rows.map(([name, type]) => [`${name}`, TYPES.get(`${type}`) ?? null]))
        : null;
    },
    async addColumn(table, column, type) {
      const busy = new TrivetError(
        "sql-error",
        `PostgreSQL: a new column of ${table} waits for a long query or a dump to end`,
      );
      if (systemClock.nowMs() < (busyUntilMs.get(table) ?? 0)) throw busy;
      const sql = `SET LOCAL lock_timeout = ${ALTER.lockTimeoutMs};
        ALTER TABLE ${quoteName(table)} ADD COLUMN ${quoteName(column)} ${DIALECT.types[type]}; SET LOCAL lock_timeout = ${LOCK_TIMEOUT_MS}`;
      await client.query(sql).catch((error: unknown) => {
        if (!(error instanceof pg.DatabaseError && error.code === LOCK_NOT_AVAILABLE)) rethrow(error);
        busyUntilMs.set(table, systemClock.nowMs() + ALTER.pauseMs);
        throw busy;
      });
    },
    async pruneMessages(time) {
      // A partition that a view names cannot be dropped, and must not keep the later ones.
      const [[oldest] = []] = await query(
        `SELECT relname FROM pg_inherits JOIN pg_class ON oid = inhrelid WHERE inhparent = 'trivet_message'::regclass
          AND relname ~ '^trivet_message_\\d{4}_\\d\\d$' AND relname < '${partitionOf(time)}'
          AND oid NOT IN (SELECT refobjid FROM pg_depend WHERE classid = 'pg_rewrite'::regclass) ORDER BY relname LIMIT 1`,
      );
      if (!oldest) return false;
      // A long query or a dump may be reading the messages. The partition then stays until a later attempt.
      await query(`SET LOCAL lock_timeout = ${ALTER.lockTimeoutMs};
        DO $$ BEGIN DROP TABLE IF EXISTS ${oldest}; EXCEPTION WHEN lock_not_available OR dependent_objects_still_exist THEN END $$`);
      return (await query(`SELECT 1 WHERE to_regclass('${oldest}') IS NULL`)).length > 0;
    },
    lockSchema: async () => void (await query(`SELECT pg_advisory_xact_lock(${SCHEMA_LOCK})`)),
  };
}

function rethrow(cause: unknown): never {
  // The statement is too long for a string, which is the fault of its data.
  if (cause instanceof RangeError) throw cause;
  const state = cause instanceof pg.DatabaseError ? (cause.code ?? "") : null;
  const isUnavailable = state === null || UNAVAILABLE.test(state);
  const code = isUnavailable
    ? "database-unavailable"
    : REFUSED_VALUE.test(state)
      ? "value-refused"
      : "sql-error";
  throw new TrivetError(code, `PostgreSQL: ${describePostgresError(cause)}`, { cause });
}
