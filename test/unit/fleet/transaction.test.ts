import { t } from "tap";
import {
  ATTEMPTS_MAX,
  advance,
  begin,
  newTransaction,
  type Outcome,
  resume,
  type Step,
  type Transaction,
} from "../../../agent/services/update/transaction.ts";
import { fc } from "../../harness/fast-check.ts";
import { BY_ROOT, MANIFEST } from "../../harness/fleet/sample-release.ts";

const DONE: Outcome = { kind: "done", needsReboot: false };
const FAILED: Outcome = { kind: "failed", reason: "it broke" };

/** The outcomes of some steps. `boot` means that the box restarts during the step. All other steps succeed. */
type Story = Readonly<Partial<Record<Step, Outcome | "boot">>>;

function run(story: Story): { readonly steps: string; readonly last: Transaction } {
  let transaction = newTransaction(BY_ROOT, MANIFEST, {}, "boot 0");
  const steps: Step[] = [];
  for (let boots = 0; transaction.step !== "end";) {
    transaction = begin(transaction);
    const { step } = transaction;
    if (steps.at(-1) !== step) steps.push(step);
    const happens = story[step] ?? (step.startsWith("reboot") && step !== "reboot-enter" ? "boot" : DONE);
    transaction = happens === "boot" ? resume(transaction, `boot ${++boots}`) : advance(transaction, happens);
  }
  return { steps: steps.join(" "), last: transaction };
}

const BEFORE = "download-enter download download-leave check install-enter";
const REBOOT: Outcome = { kind: "done", needsReboot: true };

t.test("the sequence of steps in an installation", async (t) => {
  const stories: readonly (readonly [string, Story, string, string | null])[] = [
    ["all is well", {}, `${BEFORE} install install-leave verify commit commit-leave cleanup`, null],
    [
      "it counts after a reboot",
      { install: REBOOT },
      `${BEFORE} install install-leave reboot-enter reboot verify commit commit-leave cleanup`,
      null,
    ],
    [
      "the box does not want it",
      { check: { kind: "rejected", reason: "a sale is open" } },
      "download-enter download download-leave check failure cleanup",
      "rejected",
    ],
    ["nothing was done yet", { "install-enter": FAILED }, `${BEFORE} failure cleanup`, "aborted"],
    [
      "it cannot be installed",
      { install: FAILED },
      `${BEFORE} install rollback failure cleanup`,
      "rolled back",
    ],
    [
      "it does not work after the reboot",
      { install: REBOOT, verify: FAILED },
      `${BEFORE} install install-leave reboot-enter reboot verify rollback rollback-reboot reboot-back failure cleanup`,
      "rolled back",
    ],
    [
      "it was to count after a reboot that did not come",
      { install: REBOOT, "reboot-enter": FAILED },
      `${BEFORE} install install-leave reboot-enter rollback failure cleanup`,
      "rolled back",
    ],
    [
      "the box restarts again and again",
      { install: REBOOT, verify: "boot" },
      `${BEFORE} install install-leave reboot-enter reboot verify rollback rollback-reboot reboot-back failure cleanup`,
      "rolled back",
    ],
    [
      "nothing on the box undoes it",
      { install: FAILED, rollback: { ...DONE, isIdle: true } },
      `${BEFORE} install rollback failure cleanup`,
      "not rolled back",
    ],
    [
      "it would be undone after a reboot that does not come",
      { install: REBOOT, verify: FAILED, "reboot-back": FAILED },
      `${BEFORE} install install-leave reboot-enter reboot verify rollback rollback-reboot reboot-back failure cleanup`,
      "broken",
    ],
    [
      "it cannot be undone",
      { install: FAILED, rollback: FAILED },
      `${BEFORE} install rollback failure cleanup`,
      "broken",
    ],
    [
      "what comes after the commit fails",
      { "commit-leave": FAILED, cleanup: FAILED },
      `${BEFORE} install install-leave verify commit commit-leave cleanup`,
      null,
    ],
    [
      "the power goes while it comes",
      { download: "boot" },
      "download-enter download failure cleanup",
      "aborted",
    ],
  ];
  for (const [title, story, steps, result] of stories) {
    const { steps: found, last } = run(story);
    t.equal(found, steps, title);
    t.equal(last.failure?.result ?? null, result, title);
  }
});

t.test("a hook that asks for a retry is retried, up to a limit", async (t) => {
  const later: Outcome = { kind: "later", reason: "a sale is open" };
  let transaction = newTransaction(BY_ROOT, MANIFEST, {}, "boot 0");
  for (let attempt = 1; attempt < ATTEMPTS_MAX; attempt++) {
    transaction = advance(begin(transaction), later);
    t.equal(transaction.step, "download-enter");
    t.equal(transaction.attempt, attempt);
  }
  t.match(advance(begin(transaction), later), { step: "failure", failure: { reason: "a sale is open" } });
});

t.test("an installation always terminates, and never commits after a failure", async () => {
  const outcome = fc.constantFrom<Outcome | "boot" | "restart">(
    DONE,
    REBOOT,
    FAILED,
    { kind: "later", reason: "" } as const,
    { kind: "rejected", reason: "" } as const,
    ...(["boot", "restart"] as const),
  );
  const worst = ATTEMPTS_MAX * 20;
  await fc.assert(
    fc.property(fc.array(outcome, { minLength: worst, maxLength: worst }), (outcomes) => {
      let transaction = newTransaction(BY_ROOT, MANIFEST, {}, "0");
      for (const [nth, each] of outcomes.entries()) {
        transaction = begin(transaction);
        if (each === "boot") transaction = resume(transaction, String(nth + 1));
        else if (each === "restart") transaction = resume(transaction, transaction.bootId);
        else transaction = advance(transaction, each);
        if (transaction.step === "commit" && transaction.failure !== null) return false;
        if (transaction.step === "end") return true;
      }
      return false;
    }),
  );
});
