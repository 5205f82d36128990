export interface ConfigProblem {
  /** The name of the setting, or the unknown key that was given. */
  readonly setting: string;
  /** Where the operator set the value: `--http`, `TRIVET_HTTP`, `http in /etc/trivet.yaml`. */
  readonly source: string;
  readonly found: string;
  /** A description of the valid values, or of the remedy. */
  readonly allowed: string;
}

/** An invalid configuration. The error lists all problems, so that the operator can fix them in one pass. */
export class ConfigError extends Error {
  override readonly name = "ConfigError";
  readonly problems: readonly ConfigProblem[];

  constructor(problems: readonly ConfigProblem[]) {
    super(
      problems.map(({ source, found, allowed }) => `${source}: found ${found}, but ${allowed}`).join("\n"),
    );
    this.problems = problems;
  }
}

/** Returns a suffix such as `; did you mean "data"?`, or an empty string if no word in `known` is close. */
export function didYouMean(found: string, known: readonly string[]): string {
  const nearest = nearestWord(found, known);
  return nearest === undefined ? "" : `; did you mean "${nearest}"?`;
}

/** Returns the word in `known` closest to `found`. The edit distance must be at most 2, and less than half of that word's length. */
export function nearestWord(found: string, known: readonly string[]): string | undefined {
  if (found.length > 64) return undefined;
  const ranked = known
    .map((word) => ({ word, distance: editDistance(found, word) }))
    .filter(({ word, distance }) => distance <= 2 && distance * 2 < word.length)
    .sort((a, b) => a.distance - b.distance);
  return ranked[0]?.word;
}

/** Levenshtein distance with adjacent swaps counted once (optimal string alignment). */
function editDistance(a: string, b: string): number {
  const rows: number[][] = [Array.from({ length: b.length + 1 }, (_, column) => column)];
  const at = (row: number, column: number): number => rows[row]?.[column] ?? Number.POSITIVE_INFINITY;
  for (let i = 1; i <= a.length; i++) {
    const row = [i];
    rows.push(row);
    for (let j = 1; j <= b.length; j++) {
      const substitution = at(i - 1, j - 1) + (a[i - 1] === b[j - 1] ? 0 : 1);
      const swapped = i > 1 && j > 1 && a[i - 1] === b[j - 2] && a[i - 2] === b[j - 1];
      const swap = swapped ? at(i - 2, j - 2) + 1 : Number.POSITIVE_INFINITY;
      row.push(Math.min(at(i - 1, j) + 1, at(i, j - 1) + 1, substitution, swap));
    }
  }
  return at(a.length, b.length);
}
