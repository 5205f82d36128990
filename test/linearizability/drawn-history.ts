import * as fc from "fast-check";
import type { History, Model, Operation } from "./history.ts";

/** Generates requests, and gives the correct response to each in a given state. */
export interface Requests<State, Input, Output> {
  readonly input: fc.Arbitrary<Input>;
  answer(state: State, input: Input): Output;
  /** Generates any response that the request could ever get. */
  anyAnswer(input: Input): fc.Arbitrary<Output>;
}

/** The times at which a generated operation was called, took effect and was answered. An unanswered one may have no effect. */
interface Course<Input, Output> {
  readonly input: Input;
  readonly called: number;
  readonly effectAfter: number;
  readonly answerAfter: number;
  readonly end: "answered" | "lost answer" | "lost request";
  readonly otherOutput: Output;
}

const TIMES = 16;

/**
 * Generates the history of a correct object, optionally with one response replaced. With only random responses, hardly any history would be
 * linearizable, and most violations would be trivial. Half of the operations are unanswered, so that there is more than one way to explain
 * what the others saw.
 */
export function drawnHistory<State, Input, Output>(
  model: Pick<Model<State, Input, Output>, "initial" | "step">,
  requests: Requests<State, Input, Output>,
  options: { readonly operationsMax: number; readonly isSpoilt: boolean },
): fc.Arbitrary<History<Input, Output>> {
  const course: fc.Arbitrary<Course<Input, Output>> = requests.input.chain((input) =>
    fc.record({
      input: fc.constant(input),
      called: fc.nat(TIMES),
      effectAfter: fc.nat(6),
      answerAfter: fc.nat(3),
      end: fc.constantFrom("answered", "answered", "lost answer", "lost request"),
      otherOutput: requests.anyAnswer(input),
    }),
  );
  return fc
    .tuple(fc.array(course, { minLength: 1, maxLength: options.operationsMax }), fc.nat())
    .map(([courses, spoilt]) => {
      const history = happen(model, requests, courses);
      if (!options.isSpoilt) return history.map(({ operation }) => operation);
      const answered = history.filter(({ operation }) => operation.answer !== null);
      const victim = answered[spoilt % Math.max(answered.length, 1)];
      return history.map((happened) => {
        const { operation, otherOutput } = happened;
        if (happened !== victim || operation.answer === null) return operation;
        return { ...operation, answer: { ...operation.answer, output: otherOutput } };
      });
    });
}

function happen<State, Input, Output>(
  model: Pick<Model<State, Input, Output>, "initial" | "step">,
  { answer }: Requests<State, Input, Output>,
  courses: readonly Course<Input, Output>[],
): readonly { readonly operation: Operation<Input, Output>; readonly otherOutput: Output }[] {
  let state = model.initial;
  const effectTime = (course: Course<Input, Output>) => course.called + course.effectAfter;
  return [...courses]
    .sort((a, b) => effectTime(a) - effectTime(b))
    .map((course) => {
      const { input, called, end, otherOutput } = course;
      const output = answer(state, input);
      const next = model.step(state, input, output);
      if (next === undefined) throw new Error("The model rejects the response that was generated for it");
      if (end !== "lost request") state = next;
      const time = effectTime(course) + course.answerAfter;
      return {
        operation: { client: "c", input, called, answer: end === "answered" ? { time, output } : null },
        otherOutput,
      };
    });
}
