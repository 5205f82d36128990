/** A file under `docs/reference/` that is generated from the code. A module in this folder exports one, or exports its two members. */
export interface ReferencePage {
  /** Relative to the repository's root. */
  readonly path: string;
  /** Returns the whole file. The result must not depend on the machine or the time. */
  render(): string;
}

/** Returns a Markdown table. A cell may contain Markdown, but no line break. */
export function markdownTable(columns: readonly string[], rows: readonly (readonly string[])[]): string {
  // GitHub needs a pipe escaped even in a code span, where mkdocs would show the backslash. Both accept an entity inside <code>.
  const cell = (text: string): string =>
    text.replace(/`([^`]*)`|\|/g, (match, code?: string) => {
      if (code === undefined) return "\\|";
      if (!code.includes("|")) return match;
      return `<code>${code.replace(/[|<>&*_[\\]/g, (sign) => `&#${sign.charCodeAt(0)};`)}</code>`;
    });
  const line = (cells: readonly string[]): string => `| ${cells.map(cell).join(" | ")} |`;
  return [line(columns), `|${"---|".repeat(columns.length)}`, ...rows.map(line)].join("\n");
}
