/** One replacement in the agent's code. */
export interface Edit {
  /** The path relative to agent/, such as "core/raft/core.ts". */
  readonly file: string;
  /** Must occur exactly once in the file, ignoring white space. */
  readonly find: string;
  /** Never empty in place of a whole statement: an `if` without braces would take the next statement as its body. */
  readonly replace: string;
}

/** A bug that can be planted in the agent. */
export interface Mutation extends Edit {
  readonly name: string;
  /** Further edits that remove a second safeguard, which would otherwise hide the bug. */
  readonly also?: readonly Edit[];
  /** True if the bug stops the cluster's progress. Any other bug counts as caught only by a safety violation. */
  readonly stops?: boolean;
  /** Any run of this many consecutive seeds must catch the bug. */
  readonly seeds: number;
}

export function editsOf({ file, find, replace, also = [] }: Mutation): readonly Edit[] {
  return [{ file, find, replace }, ...also];
}
