import { describeBytes } from "../core/placement/score.ts";
import { apiUrlFor } from "../core/status/agent-status.ts";
import { type NodeSummary, partOf } from "../core/status/node-summaries.ts";
import type { Overview } from "./use-overview.ts";

/** A table of all boxes with their roles and duties. */
export function Boxes({ overview }: { readonly overview: Overview }): preact.JSX.Element {
  const nodes = [...overview.nodes].sort((a, b) => nameOf(a).localeCompare(nameOf(b)));
  const hasDomains = nodes.some(({ domain }) => domain !== null);
  return (
    <section class="wide">
      <h2>Boxes</h2>
      <div class="scrolls">
        <table>
          <thead>
            <tr>
              <th scope="col">Name</th>
              <th scope="col">Role</th>
              <th scope="col">Runs</th>
              <th
                scope="col"
                class="number rest"
                title="How suitable the box is for the datastore (0 to 100)"
              >
                Score
              </th>
              <th scope="col" class="number rest" title="Log entries that the node has not stored yet">
                Lag
              </th>
              <th scope="col" class="number rest" title="On the file system of the data directory">
                Free disk
              </th>
              <th scope="col" class="rest">
                Address
              </th>
              {hasDomains && (
                <th scope="col" class="rest">
                  Domain
                </th>
              )}
              <th scope="col" class="rest">
                Version
              </th>
            </tr>
          </thead>
          <tbody>
            {nodes.map((node) => (
              <tr key={node.id}>
                <th scope="row">
                  <span class={`dot ${node.isUp ? (node.isLeader ? "leader" : "") : "down"}`} />
                  <Name node={node} overview={overview} />
                </th>
                <td class={node.isUp ? "" : "bad"}>{partOf(node)}</td>
                <td class="wraps">{dutiesOf(node, overview).join(", ") || "–"}</td>
                <td class="number rest">{node.score ?? "–"}</td>
                <td class="number rest">{node.behind ?? "–"}</td>
                <td class="number rest">{node.freeBytes == null ? "–" : describeBytes(node.freeBytes)}</td>
                <td class="rest">{node.host ?? (node.id === overview.status.node.id ? "this box" : "–")}</td>
                {hasDomains && <td class="rest">{node.domain ?? "–"}</td>}
                <td class="rest">{node.version ?? "–"}</td>
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {overview.failover?.notes.map((note) => (
        <p key={note} class="soft note">
          {note}
        </p>
      ))}
    </section>
  );
}

/** Returns the entries of a box's "Runs" column. Pods and Kubernetes programs are omitted, because `Kubernetes` lists them. */
function dutiesOf({ name, role, isUp }: NodeSummary, { failover }: Overview): readonly string[] {
  if (!isUp) return [];
  const duties = { API: true, datastore: role !== "spare", "site address": failover?.holder === name };
  return Object.entries(duties).flatMap(([duty, isHere]) => (isHere ? [duty] : []));
}

/** A box's name, linked to its dashboard if this browser can reach it. */
function Name({
  node,
  overview,
}: {
  readonly node: NodeSummary;
  readonly overview: Overview;
}): preact.JSX.Element {
  const { status } = overview;
  const member = status.members.find(({ nodeId }) => nodeId === node.id);
  const route = { isNetwork: location.protocol === "https:", host: location.host };
  const url = member === undefined || node.id === status.node.id ? null : apiUrlFor(member, route, status);
  return url === null ? <span>{nameOf(node)}</span> : <a href={url}>{nameOf(node)}</a>;
}

function nameOf({ name, id }: NodeSummary): string {
  return name || id.slice(0, 8);
}

/** Shows this box's score and how to improve it. The section is collapsed, because none of it is urgent. */
export function OwnScore({ overview: { score } }: { readonly overview: Overview }): preact.JSX.Element {
  const figures = score.dimensions.flatMap((dimension) => dimension.figures);
  const advice = figures
    .filter((figure) => figure.advice !== null && figure.gain >= 1)
    .sort((a, b) => b.gain - a.gain);
  return (
    <details class="wide">
      <summary>
        Score of {score.node.name}: {score.score === null ? "measuring" : `${Math.round(score.score)} of 100`}
      </summary>
      {score.machine && <p class="soft">{score.machine}</p>}
      <table>
        <tbody>
          {score.dimensions.map(({ name, mark, figures }) => (
            <tr key={name}>
              <th scope="row">{name}</th>
              <td>
                {mark === null ? (
                  "unknown"
                ) : (
                  <meter value={mark} title={`${Math.round(100 * mark)} of 100`} />
                )}
              </td>
              <td class="soft">{figures[0]?.shown ?? ""}</td>
            </tr>
          ))}
        </tbody>
      </table>
      <ul>
        {score.obstacles.map(({ code, text }) => (
          <li key={code} class="bad">
            {text}
          </li>
        ))}
        {advice.map(({ name, gain, advice }) => (
          <li key={name} class="soft">
            <b>+{Math.round(gain)}</b> {advice}
          </li>
        ))}
      </ul>
    </details>
  );
}
