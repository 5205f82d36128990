import type { RecordStore } from "../../../core/datastore/json-record.ts";
import type { Context } from "../../../platform/async/context.ts";
import { isTrivetError, messageOf } from "../../../platform/trivet-error.ts";
import { EVIDENCE_LENGTH_MAX } from "../../../protocol/apps/app-report.ts";
import { REPORT_DELAY_MS } from "../../kubernetes/node/reconciler.ts";
import type { Revision } from "./app-record.ts";
import { changeState, type SiteApp } from "./app-state.ts";
import { diagnose, findCondition } from "./conditions.ts";

interface ErrorRecorderOptions extends Pick<Context, "clock" | "logger"> {
  readonly objects: RecordStore;
}

/** Records a controller's errors in the apps' state, so that head office sees why the site makes no progress. */
export class ErrorRecorder {
  readonly #options: ErrorRecorderOptions;
  readonly #describe: (error: unknown) => string;
  readonly #failingSinceMs = new Map<string, number>();

  /** `describe` returns the `Diagnosis.reason` for an error that does not pass. */
  constructor(options: ErrorRecorderOptions, describe: (error: unknown) => string) {
    this.#options = options;
    this.#describe = describe;
  }

  /** Runs `work`, and rejects like it. An error that keeps coming back sets the condition `Retrying`, until `work` succeeds. */
  async watch({ name, state }: SiteApp, work: () => Promise<void>): Promise<void> {
    const { objects, clock } = this.#options;
    try {
      await work();
      if (this.#failingSinceMs.delete(name) || findCondition(state, "Retrying"))
        await changeState(objects, name, () => ({ clear: ["Retrying"] }));
    } catch (error) {
      // `failed` means that the goal has changed.
      if (isTrivetError(error, "failed")) return;
      const sinceMs = this.#failingSinceMs.get(name) ?? clock.nowMs();
      this.#failingSinceMs.set(name, sinceMs);
      const evidence = `Message:\n  ${messageOf(error)}`.slice(0, EVIDENCE_LENGTH_MAX);
      if (clock.nowMs() >= sinceMs + REPORT_DELAY_MS)
        await changeState(objects, name, (now) =>
          findCondition(now, "Retrying")
            ? {}
            : { set: [{ type: "Retrying", reason: this.#describe(error), evidence }] },
        );
      throw error;
    }
  }

  /**
   * Runs `attempt`, which resolves with false if the revision has to wait. Records `release-failed` as the condition `Stalled`, and
   * `value-missing` as `Waiting`. Resolves with true if the revision has become ready or has failed.
   */
  async install(app: string, revision: Revision, attempt: () => Promise<boolean>): Promise<boolean> {
    const { objects, logger, clock } = this.#options;
    const fields = { app, release: revision.release.number };
    try {
      if (!(await attempt())) return false;
      logger.log("info", "Installed a release.", fields);
    } catch (error) {
      if (!isTrivetError(error, "release-failed", "value-missing")) throw error;
      const diagnosis = diagnose(error);
      const { reason } = diagnosis;
      if (error.code === "value-missing") {
        await changeState(objects, app, () => ({ set: [{ type: "Waiting", revision, reason }] }));
        return false;
      }
      logger.log("warn", "A release has failed.", { ...fields, reason });
      await changeState(objects, app, () => ({
        set: [
          { type: "Stalled", revision, ...diagnosis },
          { type: "LastFailure", release: fields.release, atMs: clock.wallMs(), ...diagnosis },
        ],
      }));
    }
    return true;
  }
}
