import { useEffect } from "preact/hooks";
import { needsAttention } from "../../core/status/problems.ts";
import { formatVersion } from "../../protocol/documents/format-version.ts";
import type { Counts, FleetView, SiteLine } from "../../server/database/reports/views.ts";
import { usePolled } from "../use-polled.ts";
import { COLLECTOR, formatCount, toneOf } from "./format.ts";
import { Apps, Causes, Rollout } from "./questions.tsx";
import { Shares } from "./shares.tsx";

interface Search {
  readonly search: string;
  readonly onSearch: (search: string) => void;
}

export function FleetPage({ search, onSearch }: Search): preact.JSX.Element {
  const { value: view, fault } = usePolled<FleetView>(
    `api/fleet?search=${encodeURIComponent(search)}`,
    COLLECTOR,
  );
  const headline = view === null ? "Head office" : headlineOf(view);
  useEffect(() => {
    document.title = view === null ? headline : `${view.fleet}: ${headline}`;
  }, [view, headline]);
  if (view === null)
    return (
      <header>
        <h1>Head office</h1>
        <p role="status">{fault ?? "Loading…"}</p>
      </header>
    );
  const trouble = fault ?? view.fault;
  const tones = view.health.map(([word]) => toneOf(word));
  const tone = tones.includes("bad") ? "bad" : view.troubled > 0 ? "fair" : "good";
  const listSites = (wanted: string): void => {
    onSearch(wanted);
    document.getElementById("sites")?.scrollIntoView();
  };
  return (
    <div class={fault === null ? "" : "stale"}>
      <header class={trouble === null ? tone : ""}>
        <h1>{view.fleet}</h1>
        <p class="large" role="status">
          {trouble === null ? headline : `last known: ${headline}`}
        </p>
        {trouble !== null && (
          <p class="bad" role="alert">
            {trouble}
          </p>
        )}
      </header>
      <main>
        <Causes view={view} onSearch={listSites} />
        {[...view.apps, view].map(
          ({ rollout }) => rollout && <Rollout key={rollout.title} rollout={rollout} />,
        )}
        <Apps apps={view.apps} />
        <section aria-labelledby="health">
          <h2 id="health">Health</h2>
          <Shares counts={view.health} onSearch={listSites} />
        </section>
        <section aria-labelledby="documents">
          <h2 id="documents">Documents</h2>
          <Shares counts={view.states} onSearch={listSites} />
        </section>
        <Versions versions={view.versions} />
        <Sites view={view} search={search} onSearch={onSearch} />
      </main>
    </div>
  );
}

function headlineOf({ health, troubled }: FleetView): string {
  const total = sum(health);
  if (total === 0) return "No sites yet";
  if (troubled === 0)
    return total === 1 ? "The site is healthy" : `All ${formatCount(total)} sites are healthy`;
  return `${formatCount(troubled)} of ${formatCount(total)} ${total === 1 ? "site" : "sites"} ${troubled === 1 ? "needs" : "need"} attention`;
}

function sum(counts: Counts): number {
  return counts.reduce((total, [, sites]) => total + sites, 0);
}

function Versions({ versions }: Pick<FleetView, "versions">): preact.JSX.Element {
  const documents = versions.document.map(([version, sites]) => [formatVersion(version), sites] as const);
  const lists = { Agent: versions.agent, Software: versions.software, "Fleet document": documents };
  return (
    <section class="wide" aria-labelledby="versions">
      <h2 id="versions">Versions in use</h2>
      <div class="columns">
        {Object.entries(lists).map(([title, counts]) => (
          <table key={title}>
            <thead>
              <tr>
                <th scope="col">{title}</th>
                <th scope="col" class="number">
                  Sites
                </th>
              </tr>
            </thead>
            <tbody>
              {counts.map(([version, sites]) => (
                <tr key={version}>
                  <td class="wraps">{version}</td>
                  <td class="number">{formatCount(sites)}</td>
                </tr>
              ))}
              {counts.length === 0 && (
                <tr>
                  <td class="soft" colSpan={2}>
                    none
                  </td>
                </tr>
              )}
            </tbody>
          </table>
        ))}
      </div>
    </section>
  );
}

function Sites({ view, search, onSearch }: Search & { readonly view: FleetView }): preact.JSX.Element {
  return (
    <section class="wide" aria-labelledby="sites">
      <h2 id="sites">Sites, worst first</h2>
      <input
        type="search"
        aria-label="Search the sites"
        placeholder="Site, health or problem"
        value={search}
        onInput={(event) => onSearch(event.currentTarget.value)}
      />
      <table class="sites">
        <thead>
          <tr>
            <th scope="col">Site</th>
            <th scope="col">Health</th>
            <th scope="col">Documents</th>
            <th scope="col" class="rest">
              Agent
            </th>
            <th scope="col" class="problem">
              Problem
            </th>
          </tr>
        </thead>
        <tbody>{view.sites.map(drawSite)}</tbody>
      </table>
      {view.sites.length === 0 && <p class="soft note">No site matches.</p>}
      {view.hasMore && (
        <p class="soft note">The worst {view.sites.length} are shown. Search to find others.</p>
      )}
    </section>
  );
}

function drawSite({ site, health, state, agent, problems }: SiteLine): preact.JSX.Element {
  const [first, ...rest] = problems.filter(needsAttention).map(({ text }) => text);
  return (
    <tr key={site}>
      <td>
        <a href={`#${site}`}>{site}</a>
      </td>
      <td class={health === "ok" ? "" : toneOf(health)}>{health}</td>
      <td class={toneOf(state) === "bad" ? "bad" : ""}>{state}</td>
      <td class="rest">{agent ?? "-"}</td>
      <td class="problem wraps">{rest.length > 0 ? `${first} (and ${rest.length} more)` : first}</td>
    </tr>
  );
}
