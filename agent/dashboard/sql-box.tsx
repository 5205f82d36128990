import { useState } from "preact/hooks";
import { splitStatements } from "../core/store/sql/sql-shape.ts";
import { tokenizeSql } from "../core/store/sql/sql-tokens.ts";
import { count } from "../platform/text/count.ts";

/** Showing more rows would slow the page down. */
const ROWS_MAX = 200;
/** This is longer than the most that an agent allows a request by default. */
const TIMEOUT_MS = 70_000;

interface SqlResult {
  readonly columns?: readonly string[];
  readonly values?: readonly (readonly unknown[])[];
  readonly rows_affected?: number;
  readonly error?: string;
  readonly code?: string;
}

const MAY_WRITE = "allow writes";
/** The initial text of the SQL box. When `useOverview` fails over to another node, it passes the user's text in the URL fragment. */
const FIRST_SQL =
  new URLSearchParams(location.hash.slice(1)).get("sql") ?? "SELECT name, sql FROM sqlite_schema";

/** The SQL box is read-only until the user allows writes. That choice is reset on every page load. */
export function SqlBox(): preact.JSX.Element {
  const [sql, setSql] = useState(FIRST_SQL);
  const [mayWrite, setMayWrite] = useState(false);
  const [results, setResults] = useState<readonly SqlResult[]>([]);
  const [isRunning, setIsRunning] = useState(false);
  const run = async (): Promise<void> => {
    if (isRunning) return;
    setIsRunning(true);
    setResults(await runSql(mayWrite ? "/db/request" : "/db/query", sql));
    setIsRunning(false);
  };
  return (
    <section class="wide">
      <h2 id="sql">SQL</h2>
      <textarea
        aria-labelledby="sql"
        spellcheck={false}
        value={sql}
        onInput={(event) => setSql(event.currentTarget.value)}
        onKeyDown={(event) => {
          if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) void run();
        }}
      />
      <button type="button" onClick={() => void run()} disabled={isRunning}>
        Run
      </button>
      <label>
        <input
          type="checkbox"
          checked={mayWrite}
          onChange={(event) => setMayWrite(event.currentTarget.checked)}
        />{" "}
        {MAY_WRITE}
      </label>
      <div class="scrolls" role="status">
        {results.map((result, nth) => (
          <Result key={nth} result={result} />
        ))}
      </div>
    </section>
  );
}

function Result({ result }: { readonly result: SqlResult }): preact.JSX.Element {
  const { columns, values = [], rows_affected: changed, error, code } = result;
  if (code === "read-only")
    return <p class="bad">To run anything other than a SELECT, tick "{MAY_WRITE}".</p>;
  if (error !== undefined) return <p class="bad">{error}</p>;
  if (columns === undefined) return <p>{count(changed ?? 0, "row")} changed</p>;
  return (
    <>
      <table>
        <thead>
          <tr>
            {columns.map((name) => (
              <th scope="col">{name}</th>
            ))}
          </tr>
        </thead>
        <tbody>
          {values.slice(0, ROWS_MAX).map((row) => (
            <tr>
              {row.map((value) => (
                <td>{value === null ? <span class="soft">NULL</span> : String(value)}</td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
      <p class="soft">
        {count(values.length, "row")}
        {values.length > ROWS_MAX ? `, the first ${ROWS_MAX} are shown` : ""}
      </p>
    </>
  );
}

/** Runs the statements and resolves with one result per statement. */
async function runSql(path: string, sql: string): Promise<readonly SqlResult[]> {
  const all = splitStatements(tokenizeSql(sql));
  try {
    const headers = { "content-type": "application/json" };
    const response = await fetch(path, {
      method: "POST",
      headers,
      body: JSON.stringify(all),
      signal: AbortSignal.timeout(TIMEOUT_MS),
    });
    const body = JSON.parse(await response.text(), exactly);
    return body.results ?? [{ error: body.error ?? `HTTP status ${response.status}` }];
  } catch {
    return [{ error: "The node did not respond. The statements may or may not have been applied." }];
  }
}

/** A JSON reviver that avoids rounding SQLite's 64-bit integers. Above 53 bits it returns the source text, if the browser provides it. */
function exactly(_key: string, value: unknown, context?: { readonly source?: string }): unknown {
  const isRounded = typeof value === "number" && Number.isInteger(value) && !Number.isSafeInteger(value);
  return isRounded ? (context?.source ?? value) : value;
}
