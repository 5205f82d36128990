import { useEffect } from "preact/hooks";
import type { SiteView } from "../../head-office/database/views.ts";
import { formatVersion } from "../../services/fleet/document/format-version.ts";
import { ProblemList } from "../problem-list.tsx";
import { formatAge, formatCount, toneOf } from "./format.ts";
import { usePolled } from "./use-polled.ts";

type Pairs = readonly (readonly [name: string, value: string, tone?: string])[];

export function SitePage({ site }: { readonly site: string }): preact.JSX.Element {
  const { value: view, fault } = usePolled<SiteView>(`api/site?site=${encodeURIComponent(site)}`);
  useEffect(() => {
    document.title = `Site ${site}`;
    window.scrollTo(0, 0);
  }, [site]);
  return (
    <div class={fault === null ? "" : "stale"}>
      <header class={view === null || fault !== null ? "" : toneOf(view.health)}>
        <h1>
          <a href={location.pathname.concat("#")}>All sites</a> / {site}
        </h1>
        <p class="large" role="status">
          {view === null ? (fault ?? "Loading…") : `${view.health}, documents ${view.state}`}
        </p>
        {view !== null && fault !== null && <p role="alert">{fault}</p>}
      </header>
      {view !== null && (
        <main>
          <ProblemList problems={view.problems} />
          <Facts title="Boxes" pairs={boxesOf(view)} />
          <Facts title="Software" pairs={softwareOf(view)} />
          <Facts title="Backlog" pairs={backlogOf(view)} />
          <Facts
            title="Tables"
            pairs={view.tables.map(({ table, state, problem }) => [
              table,
              problem ?? state,
              problem ? "bad" : "",
            ])}
          />
          <History events={view.events} />
        </main>
      )}
    </div>
  );
}

function boxesOf({ report, joinedMs }: SiteView): Pairs {
  const joinOf = (id: string): string => (joinedMs[id] ? `, joined ${formatAge(joinedMs[id])}` : "");
  const patchesOf = (name: string): string => {
    const unixS = report?.patchedAt?.[name];
    return typeof unixS === "number" ? `, patched ${formatAge(1_000 * unixS)}` : "";
  };
  return (report?.boxes ?? []).map(({ id, name, isVoter, agent }) => [
    name,
    `${isVoter ? "voter" : "no vote"}, ${agent === null ? "unreachable" : `agent ${agent}`}${patchesOf(name)}${joinOf(id)}`,
    agent === null ? "bad" : "",
  ]);
}

function softwareOf({ report, agent, document }: SiteView): Pairs {
  if (report === null) return [];
  const installed = Object.entries(report.software ?? {}).map(
    ([name, version]) => [name, `${version}`] as const,
  );
  return [["Agent", agent ?? "-"], ["Fleet document", formatVersion(document ?? "none")], ...installed];
}

function backlogOf({ report, receivedMs, backlog }: SiteView): Pairs {
  const { unsentSince, lost = 0, backupAt } = report ?? {};
  return [
    ["Last batch", receivedMs === null ? "never" : formatAge(receivedMs)],
    ["Messages behind that batch", formatCount(backlog)],
    ...(unsentSince ? [["Oldest unsent message", formatAge(1_000 * unsentSince), "bad"] as const] : []),
    ["Lost messages", formatCount(Number(lost)), lost ? "bad" : ""],
    ["Last backup", backupAt ? formatAge(1_000 * backupAt) : "none"],
  ];
}

function Facts({ title, pairs }: { readonly title: string; readonly pairs: Pairs }): preact.JSX.Element {
  return (
    <section aria-label={title}>
      <h2>{title}</h2>
      {pairs.length === 0 && <p class="soft">Nothing is known yet.</p>}
      <table class="facts">
        <tbody>
          {pairs.map(([name, value, tone]) => (
            <tr key={name}>
              <th scope="row">{name}</th>
              <td class={`wraps ${tone ?? ""}`}>{value}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </section>
  );
}

function History({ events }: Pick<SiteView, "events">): preact.JSX.Element {
  const format = new Intl.DateTimeFormat("en-GB", {
    day: "2-digit",
    month: "short",
    hour: "2-digit",
    minute: "2-digit",
  });
  return (
    <section class="wide" aria-label="History">
      <h2>History</h2>
      {events.length === 0 && <p class="soft">Nothing has happened yet.</p>}
      <ol class="history">
        {events.map(({ atMs, event }) => (
          <li key={`${atMs} ${event}`}>
            <time dateTime={new Date(atMs).toISOString()}>{format.format(atMs)}</time>
            <span class="wraps">{event}</span>
          </li>
        ))}
      </ol>
    </section>
  );
}
