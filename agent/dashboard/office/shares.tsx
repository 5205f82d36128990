import type { Counts } from "../../server/database/reports/views.ts";
import { formatCount, toneOf } from "./format.ts";

interface SharesProps {
  readonly counts: Counts;
  /** Returns the class that colours the nth count. */
  readonly toneAt?: (word: string, nth: number) => string;
  /** With it, a click on the legend lists those sites. */
  readonly onSearch?: (search: string) => void;
}

/** A bar with a part for each count, and its legend. */
export function Shares({ counts, toneAt = toneOf, onSearch }: SharesProps): preact.JSX.Element {
  return (
    <div>
      <div class="shares" aria-hidden="true">
        {counts.map(([word, sites], nth) => (
          <span key={word} class={toneAt(word, nth)} style={{ flexGrow: sites }} />
        ))}
      </div>
      <ul class="legend">
        {counts.map(([word, sites], nth) => {
          const text = `${formatCount(sites)} ${word}`;
          return (
            <li key={word}>
              <span class={`mark ${toneAt(word, nth)}`} />
              {onSearch && toneAt(word, nth) !== "good" ? (
                <button type="button" class="link" onClick={() => onSearch(word)}>
                  {text}
                </button>
              ) : (
                text
              )}
            </li>
          );
        })}
      </ul>
    </div>
  );
}
