/** Returns a whole page. Empty paragraphs are left out. */
export function joinPage(title: string, paragraphs: readonly string[]): string {
  const note =
    '<!-- "npm run docs:reference" generates this page. Change the code or docs/generate/, not this file. -->';
  return `${[`# ${title}`, note, ...paragraphs.filter((text) => text !== "")].join("\n\n")}\n`;
}

export function codeBlock(language: string, lines: readonly string[]): string {
  return [`\`\`\`${language}`, ...lines, "```"].join("\n");
}

export function code(text: string): string {
  return `\`${text}\``;
}

/** A code span, or what should become one: a flag, a variable, a URL or a path. Sentence punctuation at its end is not part of it. */
const LITERAL = /`[^`]*`|(?<=^|[ (])(?:--[a-z]|TRIVET_|\S+?:\/|[~*]|\/\w)[^\s`]*?(?=[.,;:)]*(?: |$))|</g;

/** Turns a help text, which is written for a terminal, into a sentence in Markdown. */
export function sentence(text: string): string {
  const marked = text.replace(LITERAL, (found) => {
    if (found === "<") return "&lt;";
    return found.startsWith("`") ? found : code(found);
  });
  // A text that begins with a value, such as "auto: new nodes may join", keeps its case.
  const capitalized = marked.replace(/^[a-z](?![\w-]*:)/, (letter) => letter.toUpperCase());
  return capitalized.endsWith(".") ? capitalized : `${capitalized}.`;
}

export interface Topic {
  readonly title: string;
  /** Matches the names that belong to the topic. */
  readonly names: RegExp;
  readonly introduction?: string;
}

/** Sorts `items` into topics, and returns the paragraphs of each. Throws unless every item's name matches exactly one topic. */
export function byTopic<Item extends { readonly name: string }>(
  topics: readonly Topic[],
  items: readonly Item[],
  render: (items: readonly Item[]) => readonly string[],
  heading = "##",
): readonly string[] {
  for (const { name } of items) {
    const count = topics.filter(({ names }) => names.test(name)).length;
    if (count !== 1)
      throw new Error(`${name} matches ${count} topics in docs/generate/, but must match one.`);
  }
  return topics.flatMap(({ title, names, introduction = "" }) => [
    `${heading} ${title}`,
    introduction,
    ...render(items.filter(({ name }) => names.test(name))),
  ]);
}
