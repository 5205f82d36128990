import { type Manifest, PATCHES } from "../../protocol/artifacts/artifact.ts";
import {
  asRemoved,
  type Installed,
  type InstalledRelease,
  releaseAfter,
} from "../../protocol/artifacts/artifact-policy.ts";

/**
 * The state of one installation. Only the functions in this file change it, and it is stored durably before each step. After a power cut
 * the interrupted step runs again, so hooks must be idempotent. Steps in brackets run only if a hook has requested a reboot.
 *
 * - On success: download-enter, download, download-leave, check, install-enter, install, install-leave, [reboot-enter, reboot], verify,
 *   commit, commit-leave, cleanup, end.
 * - After a failure: rollback, [rollback-reboot, reboot-back], failure, cleanup, end. A failure before `install` skips the rollback, and
 *   so does any failure of patches.
 */
export interface Transaction extends InstallRequest {
  readonly manifest: Manifest;
  /** The releases installed on the box. A transaction copies them from the previous one, and adds its own release in the `commit` step. */
  readonly installed: Installed;
  /** See `InstalledRelease`. It is known from the `commit` step on. */
  readonly package?: InstalledRelease["package"];
  readonly step: Step;
  /** How many times this step has been started. */
  readonly attempt: number;
  /** True if a hook has reported that its changes need a reboot. */
  readonly needsReboot: boolean;
  /** The id of the boot during which this state was written (`/proc/sys/kernel/random/boot_id`). */
  readonly bootId: string;
  /** The number of reboots since the installation began. */
  readonly boots: number;
  /** Null unless a step has failed. */
  readonly failure: Failure | null;
}

export const ID_BYTES = 8;

export interface InstallRequest {
  /** `ID_BYTES` random bytes, in hex. */
  readonly id: string;
  /** The hash of the artifact's file, according to the caller. */
  readonly sha256: string;
  /** True if the agent has asked for the installation, and false if root has. */
  readonly isUnattended: boolean;
  /** The names of all software that the site's documents want on this box. Only the agent knows them. */
  readonly wanted?: readonly string[] | undefined;
}

interface Failure {
  /**
   * - `postponed`: nothing was changed, and the agent should ask again later.
   * - `rejected`: a check hook declined the artifact.
   * - `not rolled back`: the artifact is of the kind `patches`, or there is no rollback hook.
   * - `broken`: the rollback failed.
   */
  readonly result: "postponed" | "rejected" | "aborted" | "rolled back" | "not rolled back" | "broken";
  readonly step: Step;
  readonly reason: string;
}

/**
 * The steps of a successful installation, in order, and then the steps that handle a failure. `next` applies unless a hook has requested a
 * reboot. `onFailure` is "abort" if nothing has changed yet, "roll back" once something has, and "go on" if a failure is ignored.
 */
const STEPS = {
  "download-enter": { next: "download", onFailure: "abort" },
  download: { next: "download-leave", onFailure: "abort" },
  "download-leave": { next: "check", onFailure: "abort" },
  check: { next: "install-enter", onFailure: "abort" },
  "install-enter": { next: "install", onFailure: "abort" },
  install: { next: "install-leave", onFailure: "roll back" },
  "install-leave": { next: "verify", onFailure: "roll back" },
  "reboot-enter": { next: "reboot", onFailure: "roll back" },
  reboot: { next: "verify", onFailure: "roll back" },
  verify: { next: "commit", onFailure: "roll back" },
  commit: { next: "commit-leave", onFailure: "roll back" },
  "commit-leave": { next: "cleanup", onFailure: "go on" },
  rollback: { next: "failure", onFailure: "go on" },
  "rollback-reboot": { next: "reboot-back", onFailure: "go on" },
  // This step reboots into the previous version.
  "reboot-back": { next: "failure", onFailure: "go on" },
  failure: { next: "cleanup", onFailure: "go on" },
  cleanup: { next: "end", onFailure: "go on" },
  end: { next: "end", onFailure: "go on" },
} as const;
export type Step = keyof typeof STEPS;

const WITHOUT_HOOKS = ["download", "reboot", "reboot-back", "end"] as const;
/** A phase is a step that runs hooks. */
export type Phase = Exclude<Step, (typeof WITHOUT_HOOKS)[number]>;
export const PHASES = Object.keys(STEPS).filter(isPhase);
/** The phases in which a hook may request a reboot. */
export const REBOOT_PHASES: readonly Phase[] = ["install", "rollback"];

export function isPhase(name: string): name is Phase {
  return Object.hasOwn(STEPS, name) && WITHOUT_HOOKS.every((step) => step !== name);
}

/** The result of a step. `isIdle` is true if the phase has no hooks. */
export type Outcome =
  | { readonly kind: "done"; readonly needsReboot: boolean; readonly isIdle?: boolean }
  /** The step should be retried after a delay. */
  | { readonly kind: "later"; readonly reason: string }
  | { readonly kind: "rejected" | "failed"; readonly reason: string };

/** The limit on attempts per step. With one minute between attempts, a step is retried for half an hour. */
export const ATTEMPTS_MAX = 30;
/** An installation is rolled back if the box reboots more often than this before the commit. */
const BOOTS_MAX = 3;

/** A shallow check, which is enough to distinguish a transaction from other data in a file or a response. */
export function isTransaction(value: unknown): value is Transaction {
  if (typeof value !== "object" || value === null) return false;
  const { id, step, manifest } = value as Partial<Transaction>;
  return (
    typeof id === "string" &&
    Object.keys(STEPS).some((each) => each === step) &&
    Array.isArray(manifest?.files)
  );
}

export function newTransaction(
  request: InstallRequest,
  manifest: Manifest,
  installed: Installed,
  bootId: string,
): Transaction {
  const start = { step: "download-enter", attempt: 0, needsReboot: false, boots: 0, failure: null } as const;
  return { ...request, manifest, installed, bootId, ...start };
}

/** Returns the transaction with its attempt count increased. Store it before running the step. */
export function begin(transaction: Transaction): Transaction {
  return { ...transaction, attempt: transaction.attempt + 1 };
}

/** Returns the state after a step's outcome: the next step, or the same step again. */
export function advance(transaction: Transaction, outcome: Outcome): Transaction {
  const { step, attempt, isUnattended } = transaction;
  // Postpone an unattended installation rather than retry the step, because the agent must not hold the site's lock while it waits. Also
  // postpone it if the download fails: the agent has already verified the artifact, so the artifact is not at fault.
  const mayWait = outcome.kind === "later" || (outcome.kind === "failed" && step === "download");
  if (isUnattended && mayWait && STEPS[step].onFailure === "abort")
    return fail(transaction, outcome.reason, "postponed");
  // Retry a rollback whatever the reason for its failure, since a box stuck between two versions is useless.
  const isRepeated = outcome.kind === "later" || (outcome.kind !== "done" && step === "rollback");
  if (isRepeated && attempt < ATTEMPTS_MAX) return transaction;
  if (outcome.kind !== "done")
    return fail(transaction, outcome.reason, outcome.kind === "rejected" ? "rejected" : "aborted");
  if (step === "commit")
    return goTo({ ...transaction, installed: installedAfter(transaction) }, STEPS[step].next);
  const needsReboot = transaction.needsReboot || outcome.needsReboot;
  const hasNoRollback = step === "rollback" && outcome.isIdle === true;
  const failure = transaction.failure && {
    ...transaction.failure,
    ...(hasNoRollback && { result: "not rolled back" as const }),
  };
  return goTo({ ...transaction, needsReboot, failure }, stepAfter(step, needsReboot));
}

/** Returns the names of the releases that a new system leaves behind: the agent has installed them, and no longer wants them. */
export function leftBehind({ manifest, installed, wanted }: Transaction): readonly string[] {
  if (manifest.kind !== "system" || wanted === undefined) return [];
  return Object.keys(installed).filter((name) => installed[name]?.isUnattended && !wanted.includes(name));
}

function installedAfter(transaction: Transaction): Installed {
  const { manifest, sha256, installed, isUnattended, package: main } = transaction;
  const gone = leftBehind(transaction);
  const others = Object.entries(installed)
    // A `system` artifact includes its own agent, so drop the record of the `trivet` package, which would be out of date.
    .filter(([name]) => manifest.kind !== "system" || name !== "trivet")
    .map(([name, release]) => [name, gone.includes(name) ? asRemoved(release) : release]);
  const own = {
    ...releaseAfter(installed[manifest.name], manifest, sha256),
    isUnattended,
    ...(main && { package: main }),
  };
  return { ...Object.fromEntries(others), [manifest.name]: own };
}

/** Returns the state from which to continue after the installer has restarted or the box has rebooted. */
export function resume(transaction: Transaction, bootId: string): Transaction {
  const { step, attempt } = transaction;
  if (step === "download-enter" || step === "download") {
    const reason = "the installer was interrupted while receiving the artifact";
    return fail(transaction, reason, transaction.isUnattended ? "postponed" : "aborted");
  }
  if (attempt >= ATTEMPTS_MAX)
    return fail(transaction, `the installer stopped during this step, after ${attempt} attempts`);
  if (bootId === transaction.bootId) return transaction;
  const started = { ...transaction, bootId, boots: transaction.boots + 1 };
  const isUndoable = STEPS[step].onFailure === "roll back";
  if (isUndoable && started.boots > BOOTS_MAX)
    return fail(started, `the box rebooted ${started.boots} times during the installation`);
  if (step === "reboot" || step === "reboot-back") return goTo(started, stepAfter(step, false));
  return started;
}

/** Returns the state after the current step has failed. `ifUnchanged` is the result to record if the box has not been changed yet. */
function fail(
  transaction: Transaction,
  reason: string,
  ifUnchanged: Failure["result"] = "aborted",
): Transaction {
  const { step, needsReboot, boots, failure } = transaction;
  const failed = (result: Failure["result"], why = reason): Transaction => ({
    ...transaction,
    failure: { result, step, reason: why },
  });
  if (step === "rollback" || step === "reboot-back")
    return goTo(failed("broken", `${reason}; original failure: ${failure?.reason}`), "failure");
  switch (STEPS[step].onFailure) {
    case "abort":
      return goTo(failed(ifUnchanged), "failure");
    case "roll back":
      if (transaction.manifest.kind === PATCHES) return goTo(failed("not rolled back"), "failure");
      // If the box never booted into the new version, the rollback needs no reboot.
      return goTo({ ...failed("rolled back"), needsReboot: needsReboot && boots > 0 }, "rollback");
    case "go on":
      return goTo(transaction, stepAfter(step, needsReboot));
  }
}

function goTo(transaction: Transaction, step: Step): Transaction {
  return { ...transaction, step, attempt: 0 };
}

function stepAfter(step: Step, needsReboot: boolean): Step {
  if (needsReboot && step === "install-leave") return "reboot-enter";
  if (needsReboot && step === "rollback") return "rollback-reboot";
  return STEPS[step].next;
}

/** True if a hook's failure in this phase does not affect the installation. */
export function mayFail(phase: Phase): boolean {
  return phase !== "rollback" && STEPS[phase].onFailure === "go on";
}

/** The disk space that an installation must leave free for the running agent, which stops writing when less than 64 MiB is free. */
export const LEFT_FREE_BYTES = 128 * 1024 * 1024;
