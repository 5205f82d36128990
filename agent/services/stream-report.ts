import { createProblem, type Problem } from "../core/status/problems.ts";

/** The stream's section of `/status`. */
export interface StreamReport {
  /** The ids of the oldest and the newest message. */
  readonly first: number;
  readonly last: number;
  /** See `StreamView`. */
  readonly bytes: number;
  readonly unsentBytes: number;
  readonly outboxBytes: number;
  readonly limitBytes: number;
  /** The topics of the captured tables. */
  readonly captured: readonly string[];
  /** The tables that should be captured, but do not exist or have no primary key. */
  readonly missing: readonly string[];
  /** A reader whose unread messages exceed half of `limitBytes`, if any. `lost` counts the messages deleted before it read them. */
  readonly behind: { readonly reader: string; readonly lost: number } | null;
}

export function streamProblems({ missing, behind }: StreamReport): readonly Problem[] {
  const fate = behind?.lost ? "is full, and is deleting messages" : "is half full of messages";
  return [
    ...missing.map((table) =>
      createProblem(
        "a-table-is-not-captured",
        `tables/${table}`,
        `The table ${table} is not captured: it does not exist, or has no primary key.`,
      ),
    ),
    ...(behind
      ? [
          createProblem(
            "the-stream-is-filling-up",
            "stream",
            `The stream ${fate} that ${behind.reader} has not read.`,
          ),
        ]
      : []),
  ];
}
