/** One Prometheus metric family. Its samples are keyed by their labels, as written between the braces. */
export interface MetricFamily {
  readonly type: string;
  readonly help: string;
  readonly samples: ReadonlyMap<string, number>;
}

const LABEL = '[a-z_]+="(?:[^"\\\\\\n]|\\\\[\\\\"n])*"';
const SAMPLE = new RegExp(`^([a-z_]+)(?:\\{(${LABEL}(?:,${LABEL})*)\\})? (\\S+)$`);

/** Parses the exposition format 0.0.4 as strictly as the agent writes it. Throws at the first invalid line. */
export function parseMetrics(text: string): ReadonlyMap<string, MetricFamily> {
  const families = new Map<string, { type: string; help: string; samples: Map<string, number> }>();
  let current = "";
  if (!text.endsWith("\n")) throw new Error("the last line does not end");
  for (const line of text.slice(0, -1).split("\n")) {
    const [, comment, of = "", rest = ""] = /^# (HELP|TYPE) ([a-z_]+) (.+)$/.exec(line) ?? [];
    if (comment === "HELP") {
      if (families.has(of)) throw new Error(`duplicate: ${of}`);
      families.set(of, { type: "", help: rest, samples: new Map() });
      current = of;
      continue;
    }
    const family = families.get(current);
    if (comment === "TYPE" && of === current && family !== undefined) {
      family.type = rest;
      continue;
    }
    const [, name = "", labels = "", value = ""] = SAMPLE.exec(line) ?? [];
    const part = name.slice(current.length);
    const isOwn = name.startsWith(current) && ["", "_bucket", "_sum", "_count"].includes(part);
    if (!isOwn || family === undefined || family.type === "")
      throw new Error(`no sample of ${current}: ${line}`);
    const key = `${part}${labels}`;
    if (family.samples.has(key)) throw new Error(`duplicate: ${line}`);
    family.samples.set(key, value === "+Inf" ? Number.POSITIVE_INFINITY : Number(value));
  }
  return families;
}
