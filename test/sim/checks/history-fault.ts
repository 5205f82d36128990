import { checkLinearizable, describeVerdict } from "../../linearizability/check-linearizable.ts";
import { REGISTER } from "../../linearizability/register.ts";
import type { KvHistory } from "../model/client.ts";
import { Undecided, Violation } from "./violation.ts";

/** Returns null if all histories are linearizable. An undecided search is a failure too, because the run has proved nothing. */
export function historyFault(
  histories: readonly KvHistory[],
  options: { readonly statesMax?: number } = {},
): Violation | null {
  const verdicts = histories.map((history) => checkLinearizable(history, REGISTER, options));
  const broken = verdicts.find(({ kind }) => kind === "violation");
  if (broken !== undefined) return new Violation(describeVerdict(broken, REGISTER));
  const open = verdicts.find(({ kind }) => kind === "undecided");
  return open === undefined ? null : new Undecided(describeVerdict(open, REGISTER));
}
