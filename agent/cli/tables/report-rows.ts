import { NUMBERS } from "./notations.ts";
import type { Cell, Row } from "./source.ts";

const LABEL =
  /^(?:(?:grand |sub)?tota+l[es]?|sum(?:me|m?a)?|somme|gesamt(?:summe)?|razem|итого|[合总][計计])(?: ?:?$|( .+))/i;
/** Spreadsheets round what they show. */
const TOLERANCE = 0.011;

/** Watches the rows of a table for what a report adds to its data: totals, and notes below it. */
export class ReportRows {
  /** The first row with a bare label. If the report has subtotals, this one sums all rows above it. */
  #firstLabelled: Row | undefined;
  /** The last row that has a bare label, or a value beyond the first column. A note has neither. */
  #lastFull: Row | undefined;
  /** The first row below `#lastFull` that an empty row sets apart. */
  #note: Row | undefined;

  add(row: Row, followsEmptyRow: boolean): void {
    const [, cells] = row;
    const isLabelled = readLabel(cells) === "bare";
    if (isLabelled) this.#firstLabelled ??= row;
    if (isLabelled || cells.findLastIndex((cell) => cell !== null) > 0) {
      this.#lastFull = row;
      this.#note = undefined;
    } else if (followsEmptyRow && this.#lastFull) this.#note ??= row;
  }

  /** Returns which of `rows` is no data, or undefined. */
  describe(rows: Iterable<Row>): string | undefined {
    const labelled = this.#firstLabelled;
    if (labelled && hasSum(labelled, rows)) return `line ${labelled[0]} is a row of totals`;
    if (this.#lastFull && isTotals(this.#lastFull, rows))
      return `line ${this.#lastFull[0]} is a row of totals`;
    return this.#note && `line ${this.#note[0]} is a note below the table`;
  }
}

function readLabel(cells: readonly Cell[]): "bare" | "with words" | undefined {
  const [label, moreWords] = LABEL.exec(cells.find(Boolean) ?? "") ?? [];
  if (label === undefined) return undefined;
  return moreWords ? "with words" : "bare";
}

/**
 * True if `last`, the last of `rows`, is a row of totals. It takes two signs, because a product may be called Total, and 3 may follow 1 and 2:
 * a bare label with an empty cell, any label with a sum, or else a sum in the only row that has no first value.
 */
function isTotals(last: Row, rows: Iterable<Row>): boolean {
  const [line, cells] = last;
  const label = readLabel(cells);
  if (label === "bare" && cells.includes(null)) return true;
  if (label !== undefined) return hasSum(last, rows);
  if (cells[0] !== null) return false;
  const isOnlyOne = !Iterator.from(rows).some(([at, [first]]) => at < line && first === null);
  return isOnlyOne && hasSum(last, rows);
}

/** True if a cell of this row is the sum of those above it. */
function hasSum([line, totals]: Row, rows: Iterable<Row>): boolean {
  return NUMBERS.choices.some((mark) => {
    const toNumber = (cell: Cell | undefined): number => Number(NUMBERS.read(cell ?? "", mark) ?? 0);
    let sums: readonly number[] = [];
    let above = 0;
    for (const [at, cells] of rows) {
      if (at === line) break;
      sums = cells.map((cell, nth) => (sums[nth] ?? 0) + toNumber(cell));
      above++;
    }
    return (
      above > 1 && sums.some((sum, nth) => sum !== 0 && Math.abs(sum - toNumber(totals[nth])) < TOLERANCE)
    );
  });
}
