import type { Test } from "tap";
import type { Conversation } from "./conversation.ts";

/** Each call asserts the transcript since the previous call. The expected text may be indented like the surrounding code. */
export interface Says {
  (expected: string): void;
  /** Asserts only the first lines. Another test covers the rest. */
  first(expected: string): void;
  /** Asserts only the last lines. */
  last(expected: string): void;
}

/** Returns the assertions on a conversation's transcript. */
export function listen(t: Test, conversation: Conversation): Says {
  const expectThat = (expected: string, choose: (said: string[], count: number) => readonly string[]) => {
    const lines = expected.split("\n").slice(1, -1);
    const indent = Math.min(...lines.map((line) => line.length - line.trimStart().length));
    const said = conversation.takeTranscript().split("\n");
    t.equal(choose(said, lines.length).join("\n"), lines.map((line) => line.slice(indent)).join("\n"));
  };
  return Object.assign((expected: string) => expectThat(expected, (said) => said), {
    first: (expected: string) => expectThat(expected, (said, count) => said.slice(0, Math.max(1, count))),
    last: (expected: string) => expectThat(expected, (said, count) => said.slice(-Math.max(1, count))),
  });
}
