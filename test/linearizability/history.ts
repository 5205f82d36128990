/**
 * One request of one client, as the client saw it.
 *
 * Times come from one monotonic clock, in any unit. Two operations whose times touch count as concurrent, so a coarse clock makes the check
 * weaker but never wrong.
 */
export interface Operation<Input, Output> {
  /** The client's name, for messages only. A client may have several open operations. */
  readonly client: string;
  readonly input: Input;
  /** When the request was made. It takes effect after this time. */
  readonly called: number;
  /**
   * The response and its time, which is after the effect. Null if there was no response: the operation may then take effect at any time
   * after `called`, or never. A request that was definitely refused does not belong in a history.
   */
  readonly answer: Answer<Output> | null;
}

export interface Answer<Output> {
  readonly time: number;
  readonly output: Output;
}

/** The sequential specification that a history is checked against. */
export interface Model<State, Input, Output> {
  readonly initial: State;
  /**
   * Returns the state after `input`, or undefined if this output is impossible in this state. An `undefined` output is unknown: it matches
   * any output, so there is always a next state.
   */
  step(state: State, input: Input, output: Output | undefined): State | undefined;
  /**
   * Returns the same string for two states if and only if they are equal. With `isOfInterest`, two states may also share a string if they
   * agree on all traces of interest, and still do after any operations are applied to both.
   */
  describeState(state: State, isOfInterest?: (trace: Trace) => boolean): string;
  describeOperation(input: Input, output: Output | undefined): string;
  /** True if an operation with this output never changes the state. The search takes it as soon as it fits, and tries no alternative. */
  isReadOnly(input: Input, output: Output | undefined): boolean;
  /** Splits the history into independent, named parts. A history is linearizable if every part is. */
  partition(history: History<Input, Output>): ReadonlyMap<string, History<Input, Output>>;
  /** The traces that `input` writes if it has an effect. Empty if this output shows that it had none. */
  leaves(input: Input, output: Output | undefined): readonly Trace[];
  /** The traces that this output proves were present. Without an output, those that `input` needs in order to have an effect. */
  saw(input: Input, output: Output | undefined): readonly Trace[];
  /**
   * This output proves that at least one of these traces was absent. A response reveals nothing about a state beyond `saw` and `missed`.
   */
  missed(input: Input, output: Output): readonly Trace[];
  valueAt(state: State, place: string): string;
}

/** A place in the state, such as a key, and its value. Operations depend on each other only through traces. */
export interface Trace {
  readonly place: string;
  readonly value: string;
}

export type History<Input, Output> = readonly Operation<Input, Output>[];

/** Formats a history with one operation per line, in the order of the calls. */
export function describeHistory<Input, Output>(
  model: Pick<Model<unknown, Input, Output>, "describeOperation">,
  history: History<Input, Output>,
): string {
  return [...history]
    .sort((a, b) => a.called - b.called)
    .map(({ client, input, called, answer }) => {
      const what = model.describeOperation(input, answer?.output);
      return `${called} .. ${answer?.time ?? "?"}  ${client}: ${what}`;
    })
    .join("\n");
}
