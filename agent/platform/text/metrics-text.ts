type Labels = Readonly<Record<string, string>>;
/** A sample with a null value is omitted. */
export type Sample = readonly [labels: Labels, value: number | null];

/**
 * Builds the Prometheus text format (0.0.4). Metric names end in their unit, and counter names end in `_total`
 * (prometheus.io/docs/practices/naming).
 *
 * `npm run docs:reference` finds the metrics in the source. So write a metric's name and help as string literals, and list its labels in a
 * comment on the line above the call, such as `// Labels: route, status`.
 */
export class MetricsText {
  #text = "";

  gauge(name: string, help: string, samples: readonly Sample[] | number | null): void {
    this.#family(name, "gauge", help, samples);
  }

  /** A counter only increases while the agent runs. */
  counter(name: string, help: string, samples: readonly Sample[] | number | null): void {
    this.#family(name, "counter", help, samples);
  }

  histogram(name: string, help: string, { cumulative, sumMs, count }: DurationHistogram): void {
    const sum = sumMs / 1_000;
    const lines = cumulative.map(([seconds, upTo]) =>
      line(`${name}_bucket`, { le: numberOf(seconds) }, upTo),
    );
    this.#text += `${head(name, "histogram", help)}${lines.join("")}`;
    this.#text += `${line(`${name}_sum`, {}, sum)}${line(`${name}_count`, {}, count)}`;
  }

  toString(): string {
    return this.#text;
  }

  #family(name: string, type: string, help: string, samples: readonly Sample[] | number | null): void {
    const all = Array.isArray(samples) ? samples : [[{}, samples] as const];
    const lines = all.flatMap(([labels, value]) => (value === null ? [] : [line(name, labels, value)]));
    if (lines.length > 0) this.#text += `${head(name, type, help)}${lines.join("")}`;
  }
}

function head(name: string, type: string, help: string): string {
  return `# HELP ${name} ${help.replaceAll("\\", "\\\\").replaceAll("\n", "\\n")}\n# TYPE ${name} ${type}\n`;
}

function line(name: string, labels: Labels, value: number): string {
  const pairs = Object.entries(labels).map(([label, text]) => `${label}="${escapeLabel(text)}"`);
  return `${name}${pairs.length > 0 ? `{${pairs.join(",")}}` : ""} ${numberOf(value)}\n`;
}

function escapeLabel(text: string): string {
  return text.replaceAll("\\", "\\\\").replaceAll('"', '\\"').replaceAll("\n", "\\n");
}

function numberOf(value: number): string {
  if (Number.isFinite(value)) return String(value);
  return Number.isNaN(value) ? "NaN" : value > 0 ? "+Inf" : "-Inf";
}

/** The upper bounds of the buckets in seconds, from a write on a fast disk to the longest timeout. */
const DURATION_BOUNDS = [
  0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10,
] as const;

/** A Prometheus histogram of durations. */
export class DurationHistogram {
  /** The count per bucket, not cumulative. The extra last bucket counts durations above all bounds. */
  readonly #buckets = new Array<number>(DURATION_BOUNDS.length + 1).fill(0);
  #sumMs = 0;
  #count = 0;

  add(durationMs: number): void {
    const bound = DURATION_BOUNDS.findIndex((seconds) => durationMs <= 1_000 * seconds);
    const bucket = bound < 0 ? DURATION_BOUNDS.length : bound;
    this.#buckets[bucket] = (this.#buckets[bucket] ?? 0) + 1;
    this.#sumMs += durationMs;
    this.#count += 1;
  }

  get count(): number {
    return this.#count;
  }

  get sumMs(): number {
    return this.#sumMs;
  }

  /** The number of durations at or below each bound. The last bound is infinity. */
  get cumulative(): readonly (readonly [seconds: number, count: number])[] {
    let count = 0;
    return this.#buckets.map((bucket, nth) => {
      count += bucket;
      return [DURATION_BOUNDS[nth] ?? Number.POSITIVE_INFINITY, count];
    });
  }
}
