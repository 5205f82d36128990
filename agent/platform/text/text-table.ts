// Loading this library takes about 6 MB, so only commands may import this file, and the agent must not.
import stringWidth from "string-width";
import { printable } from "./text.ts";

/** A column that is given as a plain string is left-aligned. */
export type TextColumn = string | { readonly title: string; readonly align: "left" | "right" };

export function alignedRight(title: string): TextColumn {
  return { title, align: "right" };
}

/** Returns the lines of a table: titles, a separator and the rows. It escapes control characters, since that changes the widths. */
export function drawTable(columns: readonly TextColumn[], cells: readonly (readonly string[])[]): string[] {
  const titles = columns.map((column) => printable(typeof column === "string" ? column : column.title));
  const rows = cells.map((row) => row.map(printable));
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

/** Returns the number of terminal cells that the text takes. A Japanese character takes two, and a combining accent none. */
export function widthOf(text: string): number {
  return stringWidth(text);
}

/** Returns the start of the text that fits into `widthMax` terminal cells. */
export function cutToWidth(text: string, widthMax: number): string {
  let start = "";
  let width = 0;
  for (const { segment } of new Intl.Segmenter().segment(text)) {
    width += stringWidth(segment);
    if (width > widthMax) break;
    start += segment;
  }
  return start;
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
      .map((line) => cutToWidth(printable(line), columns - 1));
    const text = fitting.map((line) => `${line}${ERASE_TO_LINE_END}\n`).join("");
    if (text === this.#last) return;
    if (this.#last === "") process.once("exit", () => process.stdout.write(SHOW_CURSOR));
    const up = this.#linesShown > 0 ? `${ESCAPE}${this.#linesShown}A` : "";
    process.stdout.write(`${HIDE_CURSOR}\r${up}${text}${ERASE_TO_SCREEN_END}`);
    this.#linesShown = fitting.length;
    this.#last = text;
  }
}
