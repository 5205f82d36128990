import { NUMBERS } from "./notations.ts";
import type { Cell, Row } from "./source.ts";

const LABEL =
  /^(?:(?:grand |sub)?tota+l[es]?|sum(?:me|m?a)?|somme|gesamt(?:summe)?|razem|итого|[合总][計计])(?: ?:?$|( .+))/i;
/** Spreadsheets round what they show. */
const TOLERANCE = 0.011;

/**
 * True if `last`, the last of `rows`, is a row of totals. It takes two signs, because a product may be called Total, and 3 may follow 1 and 2:
 * a bare label with an empty cell, any label with a sum, or else a sum in the only row that has no first value.
 */
export function isTotals([line, last]: Row, rows: Iterable<Row>): boolean {
  const [label, moreWords] = LABEL.exec(last.find(Boolean) ?? "") ?? [];
  const isLabelled = label !== undefined;
  if (isLabelled && !moreWords && last.includes(null)) return true;
  if (!isLabelled && last[0] !== null) return false;
  return NUMBERS.choices.some((mark) => {
    const toNumber = (cell: Cell | undefined): number => Number(NUMBERS.read(cell ?? "", mark) ?? 0);
    let sums: readonly number[] = [];
    let above = 0;
    for (const [at, cells] of rows) {
      if (at === line) break;
      if (!isLabelled && cells[0] === null) return false;
      sums = cells.map((cell, nth) => (sums[nth] ?? 0) + toNumber(cell));
      above++;
    }
    return above > 1 && sums.some((sum, nth) => sum !== 0 && Math.abs(sum - toNumber(last[nth])) < TOLERANCE);
  });
}
