import type { HistorySample } from "../core/api/observer.ts";

const WIDTH = 600;
const HEIGHT = 110;
const TOP = 8;
const SPAN_MS = 600_000;

/** Charts one metric from this node's history of the last ten minutes. */
export function Chart(props: {
  readonly title: string;
  readonly unit: string;
  readonly figure: "writesPerSecond" | "writeMs";
  readonly history: readonly HistorySample[];
}): preact.JSX.Element {
  const { title, unit, figure, history } = props;
  const endMs = history.at(-1)?.atMs ?? 0;
  const values = history.map((sample) => sample[figure]);
  const most = Math.max(0.1, ...values.map((value) => value ?? 0));
  const points = history.flatMap(({ atMs, ...sample }) => {
    const value = sample[figure];
    if (value === null) return [];
    return [[WIDTH * (1 - (endMs - atMs) / SPAN_MS), HEIGHT - ((HEIGHT - TOP) * value) / most] as const];
  });
  const line = points.map(([x, y]) => `${x.toFixed(1)},${y.toFixed(1)}`).join(" ");
  const now = values.findLast((value) => value !== null)?.toFixed(1) ?? "–";
  return (
    <section>
      <h2>{title}</h2>
      <p>
        <span class="large">{now}</span> <span class="soft">{unit}</span>
      </p>
      <svg
        viewBox={`0 0 ${WIDTH} ${HEIGHT}`}
        preserveAspectRatio="none"
        role="img"
        aria-label={`${title} over the last ten minutes; now ${now}`}
      >
        {points.length > 0 && (
          <polygon points={`${points[0]?.[0] ?? 0},${HEIGHT} ${line} ${points.at(-1)?.[0] ?? 0},${HEIGHT}`} />
        )}
        <polyline points={line} />
      </svg>
      <p class="scale soft">
        <span>10 minutes ago</span>
        <span>peak {most.toFixed(1)}</span>
        <span>now</span>
      </p>
    </section>
  );
}
