/** A column that is given as a plain string is left-aligned. */
export type TextColumn = string | { readonly title: string; readonly align: "left" | "right" };

export function alignedRight(title: string): TextColumn {
  return { title, align: "right" };
}

/** Returns the lines of a table: titles, a separator and the rows. Cells must already be escaped with `printable`. */
export function drawTable(columns: readonly TextColumn[], rows: readonly (readonly string[])[]): string[] {
  const titles = columns.map((column) => (typeof column === "string" ? column : column.title));
  const widths = columns.map((_, index) => {
    return [titles, ...rows].reduce((width, row) => Math.max(width, widthOf(row[index] ?? "")), 0);
  });
  const drawRow = (row: readonly string[]): string =>
    columns
      .map((column, index) => {
        const cell = row[index] ?? "";
        const space = " ".repeat((widths[index] ?? 0) - widthOf(cell));
        return typeof column !== "string" && column.align === "right" ? space + cell : cell + space;
      })
      .join("  ")
      .trimEnd();
  return [drawRow(titles), widths.map((width) => "-".repeat(width)).join("  "), ...rows.map(drawRow)];
}

/** Counts code points rather than terminal cells, so wide characters misalign their row. */
function widthOf(text: string): number {
  return [...text].length;
}

const ESCAPE = "\u001b[";
const HIDE_CURSOR = `${ESCAPE}?25l`;
const SHOW_CURSOR = `${ESCAPE}?25h`;
const ERASE_TO_LINE_END = `${ESCAPE}K`;
const ERASE_TO_SCREEN_END = `${ESCAPE}J`;

/**
 * Redraws a block of lines in place, with a single write to avoid flicker. Output is cut to fit the window, because wrapped lines
 * would break the cursor movement. stdout must be a terminal.
 */
export class LiveScreen {
  #linesShown = 0;
  #last = "";

  show(lines: readonly string[]): void {
    const { columns, rows } = process.stdout;
    const fitting = lines
      .slice(0, Math.max(1, rows - 1))
      .map((line) => [...line].slice(0, columns - 1).join(""));
    const text = fitting.map((line) => `${line}${ERASE_TO_LINE_END}\n`).join("");
    if (text === this.#last) return;
    if (this.#last === "") process.once("exit", () => process.stdout.write(SHOW_CURSOR));
    const up = this.#linesShown > 0 ? `${ESCAPE}${this.#linesShown}A` : "";
    process.stdout.write(`${HIDE_CURSOR}\r${up}${text}${ERASE_TO_SCREEN_END}`);
    this.#linesShown = fitting.length;
    this.#last = text;
  }
}
