import type { History, Model, Operation } from "./history.ts";

/**
 * A literal and slow implementation of the definition. It tries all answered operations, plus any subset of the others, in every order that
 * real time allows. It serves to test the real checker, on histories of up to about seven operations.
 */
export function isLinearizableByForce<State, Input, Output>(
  history: History<Input, Output>,
  model: Pick<Model<State, Input, Output>, "initial" | "step">,
): boolean {
  const extend = (state: State, left: readonly Operation<Input, Output>[]): boolean => {
    if (left.every(({ answer }) => answer === null)) return true;
    return left.some((operation) => {
      const others = left.filter((other) => other !== operation);
      if (others.some(({ answer }) => answer !== null && answer.time < operation.called)) return false;
      const next = model.step(state, operation.input, operation.answer?.output);
      return next !== undefined && extend(next, others);
    });
  };
  return extend(model.initial, history);
}
