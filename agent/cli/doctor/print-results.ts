import { needsAttention } from "../../core/status/problems.ts";
import { count } from "../../platform/text/count.ts";
import { type ParsedArguments, printResult } from "../command.ts";
import { checkCodeOf, formatProblems, forReader, withEntry } from "../troubleshooting.ts";
import type { CheckResult } from "./checks.ts";
import { isProblem } from "./diagnose.ts";

const RESULT_WIDTH = 9;
const CHECK_WIDTH = 11;

export function resultOf(outcome: CheckResult): string {
  return isProblem(outcome) ? outcome.severity : outcome.result;
}

/** Prints the results of each check, and the totals. Returns the exit code. */
export function printResults(args: ParsedArguments, found: readonly CheckResult[]): number {
  const results = found.map((each) => ({
    check: each.check,
    result: resultOf(each),
    ...(isProblem(each) ? withEntry(forReader(each, args.site)) : each),
  }));
  const label = ({ result, check }: (typeof results)[number]): string =>
    `${result.padEnd(RESULT_WIDTH)}${check.padEnd(CHECK_WIDTH)}`;
  const total = (wanted: string): number => results.filter(({ result }) => result === wanted).length;
  const problems = found.filter(isProblem).filter(needsAttention);
  const lines = [
    ...results.flatMap((each) =>
      isProblem(each) ? formatProblems([each], label) : `${label(each)}${each.text}`,
    ),
    "",
    `${count(problems.length, "problem")}, ${total("ok")} ok, ${total("skipped")} skipped.`,
  ];
  printResult(args, { problems: problems.length, results }, lines);
  return checkCodeOf(problems);
}
