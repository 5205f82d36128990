import type { Measures } from "../placement/measure/measures.ts";
import { createProblem, type NodeProblem } from "./problems.ts";

const LIFE_LEFT_PERCENT_MIN = 20;

/** Returns the signs that the data's disk is damaged or worn out. `subject` names the box or the directory. */
export function findDiskFaults(
  subject: string,
  { fileSystem, lifeLeftPercent }: Pick<Measures, "fileSystem" | "lifeLeftPercent">,
): readonly NodeProblem[] {
  const problems: NodeProblem[] = [];
  const add = (text: string, remedy?: string) =>
    problems.push(createProblem("a-disk-is-failing", subject, text, remedy));
  if (fileSystem === "read-only" || fileSystem === "failing")
    add(`The data directory is not writable (${fileSystem}).`, "Check the disk and the kernel log.");
  if (fileSystem === "errors") add("The file system has recorded errors.", "Run fsck on it.");
  if (lifeLeftPercent !== null && lifeLeftPercent <= LIFE_LEFT_PERCENT_MIN)
    add(`The eMMC has at most ${lifeLeftPercent} % of its life left.`);
  return problems;
}
