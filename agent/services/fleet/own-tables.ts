import { type SqlService, selectRows } from "../../core/datastore/sql-service.ts";
import { GUARD_PREFIX } from "../../core/store/data/published.ts";
import type { Scope } from "../../platform/async/scope.ts";
import { NAMES_MAX } from "../../protocol/reports/report-format.ts";

const POLL_MS = 10_000;
/** Head office cannot publish a table with a longer name. */
const NAME_LENGTH_MAX = 34;
const SELECT = `SELECT lower(tbl_name) FROM sqlite_schema WHERE length(tbl_name) <= ${NAME_LENGTH_MAX} AND tbl_name NOT GLOB 'sqlite_*'
  GROUP BY 1 HAVING NOT max(name GLOB '${GUARD_PREFIX}*') LIMIT ${NAMES_MAX}`;

/** Follows the names of the tables and views that the site has created itself. Head office refuses to publish a table with such a name. */
export class OwnTables {
  /** In lower case. They may be `POLL_MS` old. */
  names: readonly string[] = [];

  constructor(scope: Scope, sql: Pick<SqlService, "query">) {
    scope.every(POLL_MS, async () => {
      const rows = await selectRows(sql, SELECT, { level: "applied", timeoutMs: POLL_MS }).catch(() => null);
      if (rows !== null) this.names = rows.map(String);
    });
  }
}
