import type { Timer } from "../../platform/clock.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { packEntries } from "../data/packed-entries.ts";
import type { PinnedState, SnapshotFileName } from "../data/snapshot.ts";
import type { CommandResult, LogPosition, StoreEntry } from "../data/types.ts";
import type { ScrubbedSlice } from "../engine/page-guard.ts";
import type { Answer, Question } from "../worker-protocol.ts";
import type { WorkerKeeper } from "./worker-keeper.ts";

/** Work for the worker, as the proxy keeps it until it is answered. */
export type StoreJob =
  | ApplyJob
  | QuestionJob
  | CheckpointJob
  | PinJob
  | UnpinJob
  | ScrubJob
  | AcceptDamageJob
  | CloseJob;

interface Settling<Answer> {
  readonly resolve: (answer: Answer) => void;
  readonly reject: (error: Error) => void;
}

/** A slice of an `apply` call. */
export interface ApplyJob extends Settling<readonly CommandResult[]> {
  readonly kind: "apply";
  readonly entries: readonly StoreEntry[];
  /** Of the first entries; the rest is not answered yet. */
  readonly results: CommandResult[];
  /** A new worker gets again what an old one has answered: nobody waits for it. */
  readonly isReplay: boolean;
}

export interface QuestionJob extends Settling<Answer> {
  readonly kind: "question";
  readonly question: Question;
  readonly deadline: Timer;
  /** Its number with the worker; 0 while it waits. */
  sentAs: number;
  /** True once its promise is settled: it is not sent, or not sent again. */
  isSettled: boolean;
}

interface CheckpointJob extends Settling<LogPosition> {
  readonly kind: "checkpoint";
  readonly vacuumPages: number;
}

interface PinJob extends Settling<PinnedState> {
  readonly kind: "pin";
}

interface UnpinJob extends Settling<void> {
  readonly kind: "unpin";
}

interface ScrubJob extends Settling<ScrubbedSlice> {
  readonly kind: "scrub";
  readonly name: SnapshotFileName;
  readonly page: number;
}

interface AcceptDamageJob extends Settling<void> {
  readonly kind: "accept-damage";
}

interface CloseJob extends Settling<void> {
  readonly kind: "close";
}

/** Sends what is still to be done of `job`, under the number `id`. */
export function sendJob(worker: WorkerKeeper, id: number, job: StoreJob): void {
  switch (job.kind) {
    case "apply": {
      const entries = packEntries(job.entries.slice(job.results.length));
      worker.send({ kind: "apply", job: id, entries }, [entries.contents.buffer]);
      break;
    }
    case "question":
      job.sentAs = id;
      worker.send({ job: id, ...job.question });
      break;
    case "scrub":
      worker.send({ kind: job.kind, job: id, name: job.name, page: job.page });
      break;
    case "checkpoint":
      worker.send({ kind: job.kind, job: id, vacuumPages: job.vacuumPages });
      break;
    case "pin":
    case "unpin":
    case "accept-damage":
    case "close":
      worker.send({ kind: job.kind, job: id });
      break;
  }
}

/** Settles the promise of a question unless it has been settled. */
export function settleQuestion(job: QuestionJob, settle: () => void): void {
  if (job.isSettled) return;
  job.isSettled = true;
  job.deadline.cancel();
  settle();
}

export function rejectJob(job: StoreJob, error: Error): void {
  if (job.kind === "question") settleQuestion(job, () => job.reject(error));
  else job.reject(error);
}

/** SQLite, or its thread, could not carry it out, for `reason`. */
export function rejectBroken(job: QuestionJob, reason: string): void {
  rejectJob(job, couldNotRun(job.question, reason));
}

/** It was running when its time had passed. */
export function ranTooLong({ kind }: Question, timeoutMs: number): TrivetError {
  const limit = `${Math.round(timeoutMs)} ms`;
  return kind !== "dryRun"
    ? new TrivetError(
        "query-timeout",
        `The query timed out after ${limit}. Simplify it, or increase the timeout.`,
      )
    : new TrivetError(
        "too-expensive",
        `The write timed out after ${limit} and was not applied. Simplify it, or split it into smaller writes.`,
      );
}

/** It had not begun when its time had passed. */
export function waitedTooLong({ kind }: Question, timeoutMs: number): TrivetError {
  const limit = `${Math.round(timeoutMs)} ms`;
  return kind !== "dryRun"
    ? new TrivetError(
        "query-timeout",
        `The query timed out after ${limit} in the queue. Try again, or increase the timeout.`,
      )
    : new TrivetError(
        "store-busy",
        `The write timed out after ${limit} waiting to start and was not applied. Try again later.`,
      );
}

/** It was running when writes had waited for `patienceMs` behind it. */
export function heldUpWrites({ kind }: Question, patienceMs: number): TrivetError {
  const reason = `was cancelled after blocking other writes for ${Math.round(patienceMs)} ms`;
  return kind !== "dryRun"
    ? new TrivetError(
        "query-timeout",
        `The query ${reason}. Simplify it, or retry when there are fewer writes.`,
      )
    : new TrivetError(
        "too-expensive",
        `The write was not applied: it ${reason}. Simplify it, or split it into smaller writes.`,
      );
}

/** SQLite, or its thread, could not carry it out. */
function couldNotRun({ kind }: Question, reason: string): TrivetError {
  const subject = kind !== "dryRun" ? "query" : "write";
  return new TrivetError(
    "query-failed",
    `The ${subject} failed: ${reason}. Nothing was changed. Simplify the SQL, or check this node's memory and disk.`,
  );
}
