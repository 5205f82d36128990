import { render } from "preact";
import { useEffect } from "preact/hooks";
import type { Overview } from "../api/observer.ts";
import { Boxes } from "./boxes.tsx";
import { Chart } from "./chart.tsx";
import { Kubernetes } from "./kubernetes.tsx";
import { OwnScore } from "./own-score.tsx";
import { SqlBox } from "./sql-box.tsx";
import { useOverview } from "./use-overview.ts";

/** How the cluster is, in a word, and the colour that goes with it. */
const STATES = {
  good: { word: "well", colour: "#18794e" },
  fair: { word: "degraded", colour: "#b35c00" },
  bad: { word: "no writes", colour: "#c0291f" },
  stale: { word: "no answer", colour: "#5b6573" },
} as const;
type State = keyof typeof STATES;

function stateOf({ status, nodes, kubernetes, failover }: Overview): State {
  const { cluster, unready, node } = status;
  if (cluster.failuresTolerated < 0 || unready.leader !== null) return "bad";
  const isWhole =
    nodes.every(({ isUp }) => isUp) &&
    node.troubles.length === 0 &&
    !failover?.troubles.length &&
    kubernetes?.isWell !== false;
  return isWhole && cluster.health.startsWith("HA: ") ? "good" : "fair";
}

function Dashboard(): preact.JSX.Element {
  const { overview, fault } = useOverview();
  const state = fault !== null || overview === null ? "stale" : stateOf(overview);
  const name = overview?.status.cluster.name ?? "Trivet";
  useEffect(() => {
    const { word, colour } = STATES[state];
    document.title = `${name}: ${word}`;
    const icon = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 9 9"><circle cx="4.5" cy="4.5" r="4" fill="${colour}"/></svg>`;
    document
      .querySelector("link[rel=icon]")
      ?.setAttribute("href", `data:image/svg+xml,${encodeURIComponent(icon)}`);
  }, [name, state]);
  if (overview === null)
    return <p role="status">{fault === null ? "One moment…" : `No answer: ${fault}. Trying again.`}</p>;
  const { cluster, node } = overview.status;
  // The first sentence is the answer; what follows is told one by one.
  const [answer = "", ...more] = cluster.health.split("; ");
  const rest = [...more, ...(overview.failover?.troubles ?? []), ...(overview.failover?.notes ?? [])];
  return (
    <div class={fault === null ? "" : "stale"}>
      <header class={state}>
        <h1>{cluster.name}</h1>
        <p class="large" role="status">
          {fault === null ? answer : `last heard: ${answer}`}
        </p>
        <p role="status">
          {fault === null ? `as ${node.name} sees it` : `${node.name} does not answer: trying again`}
        </p>
        {rest.length > 0 && (
          <ul>
            {rest.map((sentence) => (
              <li key={sentence}>{sentence}</li>
            ))}
          </ul>
        )}
      </header>
      <main>
        <Boxes overview={overview} />
        <Kubernetes report={overview.kubernetes} />
        <Chart
          title="Writes"
          unit="a second, of the whole cluster"
          figure="writesPerSecond"
          digits={1}
          history={overview.history}
        />
        <Chart
          title="Time of a write"
          unit={`ms, through ${node.name}`}
          figure="writeMs"
          digits={1}
          history={overview.history}
        />
        <SqlBox />
        <Events overview={overview} />
        <Fleet report={overview.fleet} />
        <OwnScore overview={overview} />
      </main>
    </div>
  );
}

/** What this site has of the documents of its fleet, and why not all. */
function Fleet({ report }: { readonly report: Overview["fleet"] }): preact.JSX.Element | null {
  if (!report) return null;
  const { site, state, seen, notes } = report;
  return (
    <section>
      <h2>Fleet</h2>
      <p>
        Site {site}: {state}, version {seen.fleet ?? "-"}
        {seen.site === null ? "" : `, ${seen.site} of its own`}
      </p>
      <ul>
        {notes.map(({ what, node = "", is, why }) => (
          <li key={`${what} ${node}`}>
            {what} {node} {is}: {why}
          </li>
        ))}
      </ul>
    </section>
  );
}

/** What has happened, the newest first, and why the members are as they are. */
function Events({ overview: { status, events } }: { readonly overview: Overview }): preact.JSX.Element {
  return (
    <section>
      <h2>What happened</h2>
      <ol class="scrolls">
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
