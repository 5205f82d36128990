import { useEffect, useState } from "preact/hooks";

const POLL_MS = 5_000;
/** The polling interval while the database has no `site` table. */
const ABSENT_POLL_MS = 60_000;
const TIMEOUT_MS = 30_000;
const ROWS_MAX = 100;
/** `trivet fleet collect` rewrites each row every ten minutes. A row older than this means that the collector has stopped. */
const STALE_S = 1_800;

const HEALTH = `iif(checked < unixepoch() - ${STALE_S}, 'no collector', health)`;
const COUNT = `SELECT ${HEALTH}, count(*) FROM site GROUP BY 1 ORDER BY min(rank)`;
const LIST = `SELECT site, ${HEALTH}, state, report ->> 'nodes', report ->> 'agent', report ->> 'backupAt', report ->> 'unsentSince',
  report ->> 'lost', problem FROM site WHERE instr(lower(site || ' ' || ${HEALTH} || ' ' || state || ' ' || problem), lower(?))
  ORDER BY ${HEALTH} = 'ok' AND state = 'applied', rank, site LIMIT ${ROWS_MAX + 1}`;

type Row = readonly (string | number | null)[];

/** Lists the sites that `trivet fleet collect` has recorded, worst first. Sorting and searching run in SQL, so the page stays small. */
export function Sites(): preact.JSX.Element | null {
  const [search, setSearch] = useState("");
  const [found, setFound] = useState<readonly (readonly Row[])[] | null>(null);
  useEffect(() => {
    const controller = new AbortController();
    let timer = 0;
    const poll = async (): Promise<void> => {
      const results = await query([[COUNT], [LIST, search]], controller.signal).catch(() => undefined);
      if (controller.signal.aborted) return;
      if (results !== undefined) setFound(results);
      timer = window.setTimeout(poll, results === null ? ABSENT_POLL_MS : POLL_MS);
    };
    void poll();
    return () => {
      controller.abort();
      window.clearTimeout(timer);
    };
  }, [search]);
  if (found === null) return null;
  const [counts = [], rows = []] = found;
  return (
    <section class="wide" aria-labelledby="sites">
      <h2 id="sites">Sites</h2>
      <p class="large">{counts.map(([health, count]) => `${count} ${health}`).join(", ")}</p>
      <input
        type="search"
        aria-label="Search the sites"
        placeholder="Search"
        value={search}
        onInput={(event) => setSearch(event.currentTarget.value)}
      />
      <div class="scrolls">
        <table>
          <thead>
            <tr>
              {[
                "Site",
                "Health",
                "Documents",
                "Boxes",
                "Agent",
                "Last backup",
                "Unsent for",
                "Lost",
                "Problems",
              ].map((title) => (
                <th scope="col">{title}</th>
              ))}
            </tr>
          </thead>
          <tbody>{rows.slice(0, ROWS_MAX).map(drawRow)}</tbody>
        </table>
      </div>
      {rows.length > ROWS_MAX && (
        <p class="soft note">The worst {ROWS_MAX} are shown. Search to find others.</p>
      )}
    </section>
  );
}

function drawRow(row: Row): preact.JSX.Element {
  const [site, health, state, boxes, agent, backupAt, unsentSince, lost, problem] = row;
  return (
    <tr key={site}>
      <td>{site}</td>
      <td class={health === "ok" ? "" : "bad"}>{health}</td>
      {[
        state,
        boxes,
        agent,
        backupAt && `${ageOf(backupAt)} ago`,
        unsentSince && ageOf(unsentSince),
        lost,
      ].map((cell) => (
        <td>{cell ?? "-"}</td>
      ))}
      <td class="wraps">{problem}</td>
    </tr>
  );
}

function ageOf(unixS: string | number): string {
  const minutes = Math.max(0, Math.round((Date.now() / 1_000 - Number(unixS)) / 60));
  return minutes < 120
    ? `${minutes} min`
    : minutes < 2_880
      ? `${Math.round(minutes / 60)} h`
      : `${Math.round(minutes / 1_440)} days`;
}

/** Resolves with the rows of each statement. Resolves with null if the `site` table is missing or the user may not read it. */
async function query(
  statements: readonly unknown[],
  signal: AbortSignal,
): Promise<readonly (readonly Row[])[] | null> {
  const headers = { "content-type": "application/json" };
  const response = await fetch("/db/query?level=none", {
    method: "POST",
    headers,
    body: JSON.stringify(statements),
    signal: AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]),
  });
  if (response.status >= 500) throw new Error(`HTTP status ${response.status}`);
  const {
    results,
  }: { readonly results?: readonly { readonly error?: string; readonly values?: readonly Row[] }[] } =
    await response.json();
  return results?.every(({ error }) => error === undefined) ? results.map(({ values = [] }) => values) : null;
}
