import { render } from "preact";
import { useEffect } from "preact/hooks";
import { worstSeverity } from "../core/status/problems.ts";
import { formatVersion } from "../protocol/documents/format-version.ts";
import { Apps } from "./apps.tsx";
import { Boxes, OwnScore } from "./boxes.tsx";
import { Chart } from "./chart.tsx";
import { Kubernetes } from "./kubernetes.tsx";
import { ProblemList, TONES } from "./problem-list.tsx";
import { SqlBox } from "./sql-box.tsx";
import { type Overview, useOverview } from "./use-overview.ts";

/** Below this many writes per second, the cluster counts as idle. */
const LOAD_MIN = 5;

/** The label and colour of each cluster state. */
const STATES = {
  good: { label: "healthy", colour: "#18794e" },
  fair: { label: "degraded", colour: "#b35c00" },
  bad: { label: "no writes", colour: "#c0291f" },
  stale: { label: "no response", colour: "#5b6573" },
} as const;

function Dashboard(): preact.JSX.Element {
  const { overview, fault } = useOverview();
  const state =
    fault !== null || overview === null ? "stale" : TONES[worstSeverity(overview.status.problems)];
  const name = overview?.status.cluster.name ?? "Trivet";
  useEffect(() => {
    const { label, colour } = STATES[state];
    document.title = `${name}: ${label}`;
    const icon = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 9 9"><circle cx="4.5" cy="4.5" r="4" fill="${colour}"/></svg>`;
    document
      .querySelector("link[rel=icon]")
      ?.setAttribute("href", `data:image/svg+xml,${encodeURIComponent(icon)}`);
  }, [name, state]);
  if (overview === null)
    return <p role="status">{fault === null ? "Loading…" : `No response: ${fault}. Retrying.`}</p>;
  const { cluster, node } = overview.status;
  return (
    <div class={fault === null ? "" : "stale"}>
      <header class={state}>
        <h1>{cluster.name}</h1>
        <p class="large" role="status">
          {fault === null ? cluster.health : `last known: ${cluster.health}`}
        </p>
        <p role="status">
          {fault === null ? `as seen by ${node.name}` : `${node.name} is not responding. Retrying.`}
        </p>
      </header>
      <main>
        {overview.fleet?.apps && <Apps site={overview.fleet.site} />}
        <ProblemList problems={overview.status.problems} />
        <Boxes overview={overview} />
        <Kubernetes report={overview.kubernetes} />
        <Fleet report={overview.fleet} />
        <Software report={overview.update} />
        <Events overview={overview} />
        <Load overview={overview} />
        <SqlBox />
        <OwnScore overview={overview} />
      </main>
      <footer class="soft">
        Trivet {overview.status.version}, a zero-ops edge agent that turns three ARM boxes into one highly
        available Kubernetes and SQL cluster.
      </footer>
    </div>
  );
}

/** The versions of the fleet's documents that this site uses. */
function Fleet({ report }: { readonly report: Overview["fleet"] }): preact.JSX.Element | null {
  if (!report) return null;
  const { site, state, seen } = report;
  return (
    <section class="wide">
      <h2>Fleet</h2>
      <p>
        Site {site}: {state}. Fleet document: {formatVersion(seen.fleet ?? "none")}. Site document:{" "}
        {formatVersion(seen.site ?? "none")}.
      </p>
    </section>
  );
}

/** The installed versions. */
function Software({ report }: { readonly report: Overview["update"] }): preact.JSX.Element | null {
  const lines = Object.entries(report?.software ?? {}).map(
    ([name, versions]) => `Installed: ${name} ${versions}`,
  );
  if (lines.length === 0) return null;
  return (
    <section class="wide">
      <h2>Software</h2>
      {lines.map((line) => (
        <p key={line}>{line}</p>
      ))}
    </section>
  );
}

/** Shows the write charts that have data. Even an idle cluster writes occasionally, so rates below `LOAD_MIN` do not count as data. */
function Load({ overview: { history, status } }: { readonly overview: Overview }): preact.JSX.Element {
  const hasLatency = history.some(({ writeMs }) => writeMs !== null);
  const hasWrites = hasLatency || history.some(({ writesPerSecond }) => (writesPerSecond ?? 0) >= LOAD_MIN);
  const latencyUnit = `ms, through ${status.node.name}`;
  return (
    <>
      {hasWrites && (
        <Chart title="Writes" unit="per second, in the cluster" figure="writesPerSecond" history={history} />
      )}
      {hasLatency && <Chart title="Write latency" unit={latencyUnit} figure="writeMs" history={history} />}
    </>
  );
}

/** Lists the reasons for the current roles, followed by recent events, newest first. */
function Events({ overview: { status, events } }: { readonly overview: Overview }): preact.JSX.Element {
  return (
    <section class="wide">
      <h2>Events</h2>
      <ol class="scrolls short">
        {status.cluster.placement.map((sentence) => (
          <li key={sentence}>
            <time>now</time>
            {sentence}
          </li>
        ))}
        {[...events].reverse().map(({ atMs, text }) => (
          <li key={`${atMs} ${text}`}>
            <time dateTime={new Date(atMs).toISOString()}>{new Date(atMs).toTimeString().slice(0, 8)}</time>
            {text}
          </li>
        ))}
      </ol>
    </section>
  );
}

render(<Dashboard />, document.body);
