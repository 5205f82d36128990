import { describeHistory, type History, type Model, type Operation } from "./history.ts";
import { Search } from "./search.ts";

/** Enough for thousands of operations; about 100 MB at worst. */
const STATES_MAX = 500_000;

export type Verdict<State, Input, Output> =
  | { readonly kind: "linearizable"; readonly states: number }
  | Violation<State, Input, Output>
  /** The search gave up on this part after this many states, and found no violation in any other. */
  | { readonly kind: "undecided"; readonly part: string; readonly states: number };

export interface Violation<State, Input, Output> {
  readonly kind: "violation";
  /** The part of the history, such as its key. */
  readonly part: string;
  /** The shortest prefix of that part that no order explains: all calls up to the response that fits nowhere. */
  readonly prefix: History<Input, Output>;
  /** The operation with that response. */
  readonly stuck: Operation<Input, Output>;
  /** An order that explains all earlier responses, and the resulting state. Null if the search for it gave up. */
  readonly explained: { readonly order: History<Input, Output>; readonly state: State } | null;
}

/**
 * Checks whether a single object that handles one request at a time could have given these responses, in an order that real time allows.
 */
export function checkLinearizable<State, Input, Output>(
  history: History<Input, Output>,
  model: Model<State, Input, Output>,
  options: { readonly statesMax?: number } = {},
): Verdict<State, Input, Output> {
  const { statesMax = STATES_MAX } = options;
  let states = 0;
  let undecided: Verdict<State, Input, Output> | null = null;
  for (const [part, operations] of model.partition(history)) {
    const result = new Search(model, operations, statesMax).run();
    states += result.states;
    if (result.kind === "none") return shortestViolation(part, operations, model, statesMax);
    if (result.kind === "gave-up") undecided ??= { kind: "undecided", part, states: result.states };
  }
  return undecided ?? { kind: "linearizable", states };
}

/** Formats a verdict with the details that a person needs to understand it. */
export function describeVerdict<State, Input, Output>(
  verdict: Verdict<State, Input, Output>,
  model: Model<State, Input, Output>,
): string {
  switch (verdict.kind) {
    case "linearizable":
      return `linearizable (${verdict.states} states)`;
    case "undecided":
      return `undecided: ${verdict.part} after ${verdict.states} states`;
    case "violation": {
      const { part, prefix, stuck, explained } = verdict;
      return [
        `violation in ${part}: no order explains these ${prefix.length} operations`,
        describeHistory(model, prefix),
        ...(explained === null ? ["the answer that does not fit:"] : describeExplained(explained, model)),
        describeHistory(model, [stuck]),
      ].join("\n");
    }
  }
}

function describeExplained<State, Input, Output>(
  { order, state }: NonNullable<Violation<State, Input, Output>["explained"]>,
  model: Model<State, Input, Output>,
): readonly string[] {
  return [
    `${order.length} of them can be put in order; the last ones:`,
    ...order
      .slice(-10)
      .map(({ client, input, answer }) => `  ${client}: ${model.describeOperation(input, answer?.output)}`),
    `which leads to ${model.describeState(state)}, where no continuation explains`,
  ];
}

/** Every prefix of a linearizable history is linearizable, so a binary search finds the shortest one that is not. */
function shortestViolation<State, Input, Output>(
  part: string,
  history: History<Input, Output>,
  model: Model<State, Input, Output>,
  statesMax: number,
): Violation<State, Input, Output> {
  const answered = history
    .filter(({ answer }) => answer !== null)
    .sort((a, b) => answerTime(a) - answerTime(b));
  const beginning = (answers: number) => beginningOf(history, answered.slice(0, answers));
  let explained: Violation<State, Input, Output>["explained"] = { order: [], state: model.initial };
  // The first `good` responses can be explained, and the first `bad` cannot.
  let good = 0;
  let bad = answered.length;
  while (bad - good > 1) {
    const middle = Math.floor((good + bad) / 2);
    const result = new Search(model, beginning(middle), statesMax).run();
    if (result.kind === "none") {
      bad = middle;
    } else {
      good = middle;
      explained = result.kind === "found" ? result : null;
    }
  }
  const stuck = answered[bad - 1];
  if (stuck === undefined) throw new Error("A history without an answer cannot be explained");
  return { kind: "violation", part, prefix: beginning(bad), stuck, explained };
}

/** The history up to the last of these responses. Operations that were answered later keep only their call. */
function beginningOf<Input, Output>(
  history: History<Input, Output>,
  answered: History<Input, Output>,
): History<Input, Output> {
  const end = Math.max(...answered.map(answerTime));
  return history
    .filter(({ called }) => called <= end)
    .map((operation) => (answered.includes(operation) ? operation : { ...operation, answer: null }));
}

function answerTime({ answer }: Operation<unknown, unknown>): number {
  return answer?.time ?? Number.POSITIVE_INFINITY;
}
