import leven from "leven";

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

/** Returns the word in `known` closest to `found`. The number of typos must be at most 2, and less than half of that word's length. */
export function nearestWord(found: string, known: readonly string[]): string | undefined {
  if (found.length > 64) return undefined;
  const ranked = known
    .map((word) => ({ word, distance: countTypos(found, word) }))
    .filter(({ word, distance }) => distance <= 2 && distance * 2 < word.length)
    .sort((a, b) => a.distance - b.distance);
  return ranked[0]?.word;
}

/** The Levenshtein distance, except that a swap of two characters, as in `naem`, is one typo and not two. */
function countTypos(found: string, word: string): number {
  const distance = leven(found, word);
  const sorted = (text: string): string => [...text].sort().join("");
  return distance === 2 && sorted(found) === sorted(word) ? 1 : distance;
}
