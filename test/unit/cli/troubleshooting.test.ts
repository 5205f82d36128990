import { readFileSync } from "node:fs";
import { t } from "tap";
import {
  findCommand,
  isRemote,
  isForSite as namesSite,
  parseArguments,
  splitLeadingFlags,
} from "../../../agent/cli/command.ts";
import { formatProblems, forReader } from "../../../agent/cli/troubleshooting.ts";
import { loadCommands } from "../../../agent/commands.ts";
import { PROBLEM_IDS } from "../../../agent/core/status/problem-kinds.ts";
import { atDesk, createProblem } from "../../../agent/core/status/problems.ts";
import { REMOTE_FLAGS } from "../../../agent/desk/commands/run-at-sites.ts";
import { projectPath } from "../../harness/project.ts";

const COMMANDS = await loadCommands();

/** Returns the commands that a remedy quotes, with a word in place of each placeholder. */
function commandsIn(remedy: string): readonly string[][] {
  return Array.from(remedy.matchAll(/`trivet ([^`]+)`/g), ([, line = ""]) => line.split(" "));
}

/** Parses a command line as `trivet` does. Throws if there is no such command, or if it does not take these flags. */
function parse(words: readonly string[]) {
  const { leading, rest } = splitLeadingFlags(words);
  const {
    command,
    path,
    rest: args,
  } = findCommand({ name: "trivet", summary: "", subcommands: COMMANDS }, rest);
  if (!("run" in command)) throw new Error(`there is no command trivet ${words.join(" ")}`);
  const isForSite = namesSite(command, leading, args);
  const flags = [...(command.flags ?? []), ...(isForSite ? REMOTE_FLAGS : [])];
  if (!command.isPassThrough) parseArguments({ ...command, flags }, [...leading, ...args], path);
  return { isForSite, needsAgent: isRemote(command) };
}

t.test("docs/troubleshooting.md has one entry for each problem id, and no other entries", async (t) => {
  const page = readFileSync(projectPath("docs/troubleshooting.md"), "utf8");
  const [reported = ""] = page.split("\n## Symptoms without a message\n");
  const anchors = Array.from(reported.matchAll(/^### (.*)$/gm), ([, title = ""]) =>
    title.toLowerCase().replaceAll("'", "").replaceAll(" ", "-"),
  );
  t.strictSame(anchors.toSorted(), PROBLEM_IDS.toSorted());
});

t.test("every remedy quotes only commands that exist", async (t) => {
  for (const id of PROBLEM_IDS)
    t.doesNotThrow(() => commandsIn(createProblem(id, "", "").remedy).forEach(parse), id);
});

t.test("every remedy that is shown at the desk works from the desk", async (t) => {
  for (const id of PROBLEM_IDS) {
    const { remedy } = atDesk(createProblem(id, "", "", "Run `reboot` on this box."), "0421");
    t.notMatch(
      remedy,
      /`(?!trivet)\w+( -?\w+)+`|`\w+ctl|\/etc\/|\bth(is|at) (box|node)\b|SITE/,
      `${id} needs no login`,
    );
    for (const words of commandsIn(remedy)) {
      const { isForSite, needsAgent } = parse(words);
      t.equal(isForSite, needsAgent, `trivet ${words.join(" ")} has --site exactly if it talks to an agent`);
    }
  }
});

t.test("a site can send a kind of problem that this release does not know", async (t) => {
  const problem = { ...createProblem("a-disk-is-full", "a", "x"), id: "later", severity: "dire" } as never;
  t.match(forReader(problem, { site: { name: "0421" } as never }), {
    id: "a-site-has-an-unknown-problem",
    severity: "warning",
    text: "x",
  });
});

t.test(
  "formatProblems() gives the remedy and the entry once for adjacent problems of one kind",
  async (t) => {
    const problems = [
      createProblem("a-disk-is-full", "a", "a is full.", "Free it."),
      createProblem("a-disk-is-full", "b", "b is full.", "Free it."),
      createProblem("an-update-is-running", "c", "c.", "Wait."),
    ];
    t.strictSame(
      formatProblems(problems).map((line) => line.replace(/See .*#/, "#")),
      [
        "warning  a is full.",
        "warning  b is full.",
        "         Free it.",
        "         #a-disk-is-full",
        "notice   c.",
        "         Wait.",
        "         #an-update-is-running",
      ],
    );
  },
);
