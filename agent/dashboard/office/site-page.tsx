import { useEffect } from "preact/hooks";
import { formatVersion } from "../../protocol/documents/format-version.ts";
import type { SiteView } from "../../server/database/reports/views.ts";
import { ProblemList } from "../problem-list.tsx";
import { usePolled } from "../use-polled.ts";
import { COLLECTOR, formatAge, formatCount, formatSpan, toneOf } from "./format.ts";

type Pairs = readonly (readonly [name: string, value: string, tone?: string])[];

export function SitePage({ site }: { readonly site: string }): preact.JSX.Element {
  const { value: view, fault } = usePolled<SiteView>(`api/site?site=${encodeURIComponent(site)}`, COLLECTOR);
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
          {view.report?.apps && <Facts title="Apps" pairs={appsOf(view)} isWide />}
          <ProblemList problems={view.problems} />
          <History events={view.events} />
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
        </main>
      )}
    </div>
  );
}

function appsOf({ report }: SiteView): Pairs {
  const running = new Map(Object.entries(report?.apps ?? {}));
  const failing = new Map(Object.entries(report?.failing ?? {}));
  return [...new Set([...running.keys(), ...failing.keys()])].sort().map((app) => {
    const release = running.get(app);
    const failed = failing.get(app);
    const text = release === undefined ? "not installed" : `release ${release}`;
    if (failed === undefined) return [app, text];
    return failed === release
      ? [app, `${text}, unhealthy`, "bad"]
      : [app, `${text}; release ${failed} has failed here`, "fair"];
  });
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

interface FactsProps {
  readonly title: string;
  readonly pairs: Pairs;
  readonly isWide?: boolean;
}

function Facts({ title, pairs, isWide }: FactsProps): preact.JSX.Element {
  return (
    <section class={isWide ? "wide" : ""} aria-label={title}>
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
      <ol class="history scrolls">
        {events.map(({ atMs, event, endedMs }) => (
          <li key={`${atMs} ${event}`}>
            <time dateTime={new Date(atMs).toISOString()}>{format.format(atMs)}</time>
            <span class="wraps">
              {event} {endedMs === null && <span class="bad">(ongoing)</span>}
              {endedMs && <span class="soft">(for {formatSpan(endedMs - atMs)})</span>}
            </span>
          </li>
        ))}
      </ol>
    </section>
  );
}
