import type { Model, Trace } from "./history.ts";
import { partitionByKeys } from "./partition-by-keys.ts";

export type AppendListInput =
  | { readonly kind: "append"; readonly key: string; readonly value: string | number }
  | { readonly kind: "read"; readonly key: string };

/** The whole list for a read, or null for an append. */
export type AppendListOutput = readonly (string | number)[] | null;

type List = readonly (string | number)[];

/**
 * One independent list per key, initially empty. A read reveals all earlier appends and their order, so this model finds more than a
 * register does: a lost, repeated or reordered append shows in every later read.
 */
export const APPEND_LIST: Model<List, AppendListInput, AppendListOutput> = {
  initial: [],

  step(state, input, output) {
    if (input.kind === "append") return [...state, input.value];
    if (output === undefined) return state;
    if (output === null || output.length !== state.length) return undefined;
    return output.every((value, nth) => value === state[nth]) ? state : undefined;
  },

  describeState: (state) => JSON.stringify(state),

  describeOperation(input, output) {
    if (input.kind === "append")
      return `append ${JSON.stringify(input.value)} to ${input.key}${output === undefined ? " -> ?" : ""}`;
    return `read ${input.key} -> ${output === undefined ? "?" : JSON.stringify(output)}`;
  },

  isReadOnly: ({ kind }) => kind === "read",

  partition: (history) => partitionByKeys(history, ({ key }) => [key]),

  /** Each value has its own place, because an append replaces nothing. */
  leaves: (input) => (input.kind === "append" ? [traceOf(input.value)] : []),

  saw: (_, output) => (output ?? []).map(traceOf),

  missed: () => [],

  valueAt: (state, place) => String(state.some((value) => traceOf(value).place === place)),
};

function traceOf(value: string | number): Trace {
  return { place: JSON.stringify(value), value: "true" };
}
