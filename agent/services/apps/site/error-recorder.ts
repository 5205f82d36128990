import type { RecordStore } from "../../../core/datastore/json-record.ts";
import type { Context } from "../../../platform/async/context.ts";
import { isTrivetError, messageOf } from "../../../platform/trivet-error.ts";
import { EVIDENCE_LENGTH_MAX, REASON_LENGTH_MAX } from "../../../protocol/apps/app-report.ts";
import { REPORT_DELAY_MS } from "../../kubernetes/node/reconciler.ts";
import { changeState, type Revision, type SiteApp } from "./app-state.ts";

interface ErrorRecorderOptions extends Pick<Context, "clock" | "logger"> {
  readonly objects: RecordStore;
}

/** Records a controller's errors in the apps' state, so that head office sees why the site makes no progress. */
export class ErrorRecorder {
  readonly #options: ErrorRecorderOptions;
  readonly #describe: (error: unknown) => string;
  readonly #failingSinceMs = new Map<string, number>();

  /** `describe` returns the `Trouble.reason` for an error that does not pass. */
  constructor(options: ErrorRecorderOptions, describe: (error: unknown) => string) {
    this.#options = options;
    this.#describe = describe;
  }

  /** Runs `work`, and rejects like it. An error that keeps coming back becomes the app's `obstacle`, until `work` succeeds. */
  async watch({ name, state }: SiteApp, work: () => Promise<void>): Promise<void> {
    const { objects, clock } = this.#options;
    try {
      await work();
      if (this.#failingSinceMs.delete(name) || state.obstacle !== null)
        await changeState(objects, name, () => ({ obstacle: null }));
    } catch (error) {
      // `failed` means that the goal has changed.
      if (isTrivetError(error, "failed")) return;
      const sinceMs = this.#failingSinceMs.get(name) ?? clock.nowMs();
      this.#failingSinceMs.set(name, sinceMs);
      const evidence = `Message:\n  ${messageOf(error)}`.slice(0, EVIDENCE_LENGTH_MAX);
      if (clock.nowMs() >= sinceMs + REPORT_DELAY_MS)
        await changeState(objects, name, ({ obstacle }) => ({
          obstacle: obstacle ?? { reason: this.#describe(error), evidence },
        }));
      throw error;
    }
  }

  /**
   * Runs `attempt`, which resolves with false if the revision has to wait. Records `release-failed` as the app's `failure`, and
   * `value-missing` as its `wait`. Resolves with true if the revision has become ready or has failed.
   */
  async install(app: string, revision: Revision, attempt: () => Promise<boolean>): Promise<boolean> {
    const { objects, logger, clock } = this.#options;
    const fields = { app, release: revision.release.number };
    try {
      if (!(await attempt())) return false;
      logger.log("info", "Installed a release.", fields);
    } catch (error) {
      if (!isTrivetError(error, "release-failed", "value-missing")) throw error;
      const reason = error.message.slice(0, REASON_LENGTH_MAX);
      if (error.code === "value-missing") {
        await changeState(objects, app, () => ({ wait: { revision, reason } }));
        return false;
      }
      const evidence = typeof error.cause === "string" && {
        evidence: error.cause.slice(0, EVIDENCE_LENGTH_MAX),
      };
      logger.log("warn", "A release has failed.", { ...fields, reason });
      await changeState(objects, app, () => ({
        failure: { revision, reason, ...evidence },
        incident: { release: fields.release, atMs: clock.wallMs(), reason, ...evidence },
      }));
    }
    return true;
  }
}
