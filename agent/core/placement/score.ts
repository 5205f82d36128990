import { count } from "../../platform/text/count.ts";
import type { Measures } from "./measure/measures.ts";

/**
 * Rates how suitable a box is for storing the data.
 *
 *     figure     one measurement; it gets a mark (a rating from 0.05 to 1) from its position on a logarithmic scale
 *     dimension  disk, uptime, CPU or network; its mark is the product of its figures' marks
 *     score      100 x the weighted geometric mean of the dimensions' marks
 *
 * One bad dimension therefore pulls the whole score down. An unknown dimension, such as the network of a box without peers, is
 * left out, and the remaining weights are scaled up.
 */
export interface Score {
  /** 0 to 100. Null until the disk has been measured. The disk matters most, and a wrong guess could move replicas needlessly. */
  readonly score: number | null;
  readonly dimensions: readonly DimensionScore[];
}

interface DimensionScore {
  readonly name: DimensionName;
  /** The dimension's share of the score, or 0 if it is unknown. The weights sum to 1. */
  readonly weight: number;
  /** Null if unknown. */
  readonly mark: number | null;
  readonly figures: readonly FigureScore[];
}

interface FigureScore {
  readonly name: string;
  /** The measured value in the figure's unit (see `FIGURES`), or null if unknown. */
  readonly value: number | null;
  /** The measured value, formatted for display. `worst` and `best` are the ends of its scale, in the same format. */
  readonly shown: string;
  readonly worst: string;
  readonly best: string;
  readonly mark: number | null;
  /** The points that the score would gain if this figure reached the best end of its scale. */
  readonly gain: number;
  /** How to improve the figure, or null if it is unknown or already at its best. */
  readonly advice: string | null;
}

export function computeScore(measures: Measures): Score {
  const names = Object.keys(DIMENSION_WEIGHTS) as DimensionName[];
  const marks = FIGURES.map((figure) => {
    const value = figure.valueOf(measures);
    return { figure, value, mark: value === null ? null : markOn(figure.scale, value) };
  });
  const markOf = (name: DimensionName, without?: unknown): number | null => {
    const ours = marks.filter(({ figure }) => figure.dimension === name);
    if (ours.some(({ figure, mark }) => figure.isMain && mark === null)) return null;
    const product = ours.reduce((all, { figure, mark }) => (figure === without ? all : all * (mark ?? 1)), 1);
    return Math.max(MARK_MIN, product);
  };
  const known = names.filter((name) => markOf(name) !== null);
  const knownWeight = known.reduce((sum, name) => sum + DIMENSION_WEIGHTS[name], 0);
  const weightOf = (name: DimensionName): number =>
    known.includes(name) ? DIMENSION_WEIGHTS[name] / knownWeight : 0;
  const total = (without?: unknown): number =>
    100 * known.reduce((product, name) => product * (markOf(name, without) ?? 1) ** weightOf(name), 1);

  const score = markOf("disk") === null ? null : rounded(total(), 1);
  const dimensions = names.map((name) => ({
    name,
    weight: rounded(weightOf(name), 3),
    mark: rounded(markOf(name), 3),
    figures: marks
      .filter(({ figure }) => figure.dimension === name)
      .map(({ figure, value, mark }) => ({
        name: figure.name,
        value,
        shown: value === null ? "unknown" : (figure.explain?.(measures) ?? figure.describe(value)),
        worst: figure.describe(figure.scale.worst),
        best: figure.describe(figure.scale.best),
        mark: rounded(mark, 3),
        gain: score === null || mark === null ? 0 : rounded(Math.max(0, total(figure) - score), 1),
        advice: mark === null || mark === 1 ? null : figure.advice,
      })),
  }));
  return { score, dimensions };
}

/** The lowest mark. A mark of 0 would make all other figures irrelevant, and marks near 0 would amplify noise. */
const MARK_MIN = 0.05;

/** A logarithmic scale: each doubling of a value changes the mark by the same amount. */
interface Scale {
  /** Values at or beyond this get the lowest mark, `least`. `worst` may be greater or less than `best`. */
  readonly worst: number;
  /** Values at or beyond this get the mark 1. */
  readonly best: number;
  readonly least: number;
}

/** Returns a mark from `least` to 1, never NaN. */
function markOn({ worst, best, least }: Scale, value: number): number {
  const share = Math.log(value / worst) / Math.log(best / worst);
  // Values of zero or less have no logarithm. They lie beyond the low end of the scale.
  if (!(value > 0)) return best < worst ? 1 : least;
  return least + (1 - least) * Math.min(1, Math.max(0, share));
}

function rounded<T extends number | null>(value: T, digits: number): T {
  return (value === null ? null : Number(value.toFixed(digits))) as T;
}

/** The weights sum to 1. */
const DIMENSION_WEIGHTS = { disk: 0.35, uptime: 0.3, cpu: 0.2, network: 0.15 } as const;
type DimensionName = keyof typeof DIMENSION_WEIGHTS;

/** Defines how one measurement contributes to the score. */
interface FigureKind {
  readonly dimension: DimensionName;
  readonly name: string;
  /** A dimension can be rated only if its main figure is known. Its other figures can only lower the mark, and are ignored if unknown. */
  readonly isMain?: true;
  readonly scale: Scale;
  readonly valueOf: (measures: Measures) => number | null;
  readonly describe: (value: number) => string;
  /** Formats the measurements behind the value. If present, this more informative text is shown in place of the value. */
  readonly explain?: (measures: Measures) => string;
  /** A sentence that explains how to raise the mark. */
  readonly advice: string;
}

const MIB = 1024 ** 2;
const GIB = 1024 ** 3;
const HOUR_MS = 3_600_000;
const DAY_MS = 24 * HOUR_MS;

/** The uptime credited to a new box, so that it starts with neither a bad nor a perfect mark. */
const CREDIT_MS = 3 * DAY_MS;
/** A lost link counts as this fraction of a crash. */
const LOST_LINK_WEIGHT = 0.2;

/** Maps each file system state to a number, so that it can be scored like the other figures. */
const FILE_SYSTEM_VALUES = { sound: 1, errors: 0.1, "read-only": MARK_MIN, failing: MARK_MIN } as const;

const FIGURES: readonly FigureKind[] = [
  {
    dimension: "disk",
    name: "write latency (4 KiB, p95)",
    isMain: true,
    scale: { worst: 500, best: 0.5, least: MARK_MIN },
    valueOf: ({ syncMs }) => syncMs,
    describe: describeMs,
    advice: "Put the data on a faster disk: an SSD or NVMe instead of an SD card.",
  },
  {
    dimension: "disk",
    name: "free space",
    scale: { worst: 128 * MIB, best: 4 * GIB, least: 0.3 },
    valueOf: ({ freeBytes }) => freeBytes,
    describe: describeBytes,
    advice: "Free some space on the data disk.",
  },
  {
    dimension: "disk",
    name: "file system",
    scale: { worst: MARK_MIN, best: 1, least: MARK_MIN },
    valueOf: ({ fileSystem }) => (fileSystem === null ? null : FILE_SYSTEM_VALUES[fileSystem]),
    describe: (value) => (value === 1 ? "healthy" : value > MARK_MIN ? "has errors" : "not writable"),
    advice: "Run fsck at the next boot, and check the disk for faults.",
  },
  {
    dimension: "disk",
    name: "flash life left",
    scale: { worst: 2, best: 30, least: 0.2 },
    valueOf: ({ lifeLeftPercent }) => lifeLeftPercent,
    describe: (percent) => `${percent} %`,
    advice: "Replace the flash memory: it is nearly worn out.",
  },
  {
    dimension: "uptime",
    name: "time between failures",
    isMain: true,
    scale: { worst: 6 * HOUR_MS, best: 30 * DAY_MS, least: MARK_MIN },
    valueOf: betweenFailuresMs,
    describe: describeSpan,
    explain: describeUptime,
    advice: "Use reliable power. The score peaks after 30 days without a crash.",
  },
  {
    dimension: "cpu",
    name: "single-thread speed",
    isMain: true,
    scale: { worst: 4, best: 100, least: MARK_MIN },
    valueOf: ({ cpuSpeed }) => cpuSpeed,
    describe: (speed) => `${Number(speed.toPrecision(2))} MB/s`,
    advice: "Use a faster board.",
  },
  {
    dimension: "cpu",
    name: "cores",
    scale: { worst: 1, best: 4, least: 0.5 },
    valueOf: ({ cores }) => cores,
    describe: (cores) => `${cores}`,
    advice: "Use a board with more cores.",
  },
  {
    dimension: "cpu",
    name: "available CPU",
    scale: { worst: 0.05, best: 0.7, least: 0.2 },
    valueOf: ({ cpuLeft }) => cpuLeft,
    describe: describeShare,
    advice: "Move other programs off this box, or lower their priority.",
  },
  {
    dimension: "cpu",
    name: "time at full speed",
    scale: { worst: 0.05, best: 1, least: 0.3 },
    valueOf: ({ unthrottled }) => unthrottled,
    describe: describeShare,
    explain: ({ unthrottled, celsius }) =>
      `${describeShare(unthrottled ?? 1)}${celsius === null ? "" : `, ${Math.round(celsius)} °C now`}`,
    advice: "The CPU is being throttled. Improve cooling, or use a stronger power supply.",
  },
  {
    dimension: "network",
    name: "peer latency (median)",
    isMain: true,
    scale: { worst: 300, best: 1, least: MARK_MIN },
    valueOf: ({ roundTripMs }) => roundTripMs,
    describe: describeMs,
    advice: "Use a wired connection, close to the other boxes.",
  },
];

/** Estimates the mean time between failures. It counts one extra failure, so that the result is finite for a box that never failed. */
function betweenFailuresMs({ runningMs, uncleanRestarts, lostLinks }: Measures): number | null {
  if (runningMs === null) return null;
  return (CREDIT_MS + runningMs) / (1 + (uncleanRestarts ?? 0) + LOST_LINK_WEIGHT * (lostLinks ?? 0));
}

function describeUptime(measures: Measures): string {
  const { runningMs, uncleanRestarts, lostLinks } = measures;
  const parts = [`up ${describeSpan(runningMs ?? 0)}`];
  if (uncleanRestarts) parts.push(count(uncleanRestarts, "failure"));
  if (lostLinks) parts.push(`disconnected ${lostLinks === 1 ? "once" : `${lostLinks} times`}`);
  return `${describeSpan(betweenFailuresMs(measures) ?? 0)} (${parts.join(", ")})`;
}

const MINUTE_MS = 60_000;

/** Formats a latency, such as `0.24 ms`, `17 ms` or `2.5 s`. */
export function describeMs(ms: number): string {
  if (ms >= 1_000) return `${trim(ms / 1_000)} s`;
  return `${trim(ms)} ms`;
}

/** Formats a time span, such as `50 s`, `40 min`, `7 h` or `12 days`. */
export function describeSpan(ms: number): string {
  if (ms >= 2 * DAY_MS) return `${trim(ms / DAY_MS)} days`;
  if (ms >= HOUR_MS) return `${trim(ms / HOUR_MS)} h`;
  if (ms >= MINUTE_MS) return `${Math.floor(ms / MINUTE_MS)} min`;
  return `${Math.floor(ms / 1_000)} s`;
}

const BYTE_UNITS = ["KiB", "MiB", "GiB", "TiB"] as const;

export function describeBytes(bytes: number): string {
  const power = Math.min(BYTE_UNITS.length, Math.max(1, Math.floor(Math.log2(Math.max(1, bytes)) / 10)));
  return `${trim(bytes / 1024 ** power)} ${BYTE_UNITS[power - 1]}`;
}

function describeShare(share: number): string {
  return `${Math.round(100 * share)} %`;
}

/** Rounds values below 10 to two significant digits, and larger values to an integer. */
function trim(value: number): string {
  return value >= 10 ? String(Math.round(value)) : String(Number(value.toPrecision(2)));
}
