import type { Overview } from "./use-overview.ts";

/** Lists the problems from all parts of the agent, one per line. Hidden if there are none. */
export function Attention({ overview }: { readonly overview: Overview }): preact.JSX.Element | null {
  const { status, nodes, failover, kubernetes, fleet } = overview;
  // `cluster.problems` lists unreachable voters but not other unreachable nodes.
  const missing = nodes.filter(({ isUp, role }) => !isUp && role !== "voter");
  const problems = new Set([
    ...status.cluster.problems,
    ...missing.map(({ name, id }) => `${name || id.slice(0, 8)} is unreachable.`),
    ...(failover?.problems ?? []),
    ...(kubernetes?.problems ?? []),
    ...(fleet?.notes ?? []).map(
      ({ what, node, is, why }) => `Fleet: ${what} ${is}${node === undefined ? "" : ` on ${node}`}: ${why}`,
    ),
  ]);
  if (problems.size === 0) return null;
  return (
    <section class="wide attention" aria-labelledby="attention">
      <h2 id="attention">Needs attention</h2>
      <ul>
        {[...problems].map((problem) => (
          <li key={problem}>{problem}</li>
        ))}
      </ul>
    </section>
  );
}
