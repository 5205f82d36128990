/** The length of each duration unit in milliseconds. */
export const UNIT_MS = { ms: 1, s: 1_000, m: 60_000, h: 3_600_000, d: 86_400_000 } as const;

export type DurationUnit = keyof typeof UNIT_MS;

const ALL_UNITS_MS: Readonly<Record<string, number>> = {
  ns: 1e-6,
  us: 1e-3,
  "\u00b5s": 1e-3,
  "\u03bcs": 1e-3,
  ...UNIT_MS,
};
const DURATION = /^\+?(?:(?:\d+(?:\.\d*)?|\.\d+)(?:ns|us|\u00b5s|\u03bcs|ms|s|m|h|d))+$/;

/**
 * Parses a duration into milliseconds. The syntax is that of Go's `time.ParseDuration` (`300ms`, `1.5h`, `1m30s`), plus days (`7d`). A bare
 * number is read in `bareUnit`. Without `bareUnit`, every number except 0 needs a unit. Returns undefined for invalid text.
 */
export function parseDuration(text: string, bareUnit?: DurationUnit): number | undefined {
  if (text === "0") return 0;
  // Also accepts 0x10 and 1e3, which are numbers in YAML.
  const bare = /\d/.test(text) ? Number(text) : Number.NaN;
  const withUnit = bareUnit !== undefined && bare >= 0 ? `${bare}${bareUnit}` : text;
  if (!DURATION.test(withUnit)) return undefined;
  let sum = 0;
  for (const [, amount, unit = ""] of withUnit.matchAll(/([\d.]+)([a-z\u00b5\u03bc]+)/g))
    sum += Number(amount) * (ALL_UNITS_MS[unit] ?? Number.NaN);
  // Round away floating-point error, which would turn 1.1 hours into 3960000.0000000005 ms.
  return Number.isFinite(sum) ? Number(sum.toPrecision(15)) : undefined;
}

/** Formats a duration in the largest unit that gives a whole number, such as `90s` or `2h`. */
export function formatDuration(durationMs: number): string {
  if (durationMs === 0) return "0";
  const [unit, unitMs] = Object.entries(UNIT_MS).findLast(([, ms]) => durationMs % ms === 0) ?? ["ms", 1];
  return `${durationMs / unitMs}${unit}`;
}
