import { createReadStream } from "node:fs";
import type { Settings } from "../../core/config/settings.ts";
import type { Task } from "../../platform/async/scope.ts";
import { errorTraits } from "../../platform/errors.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { hashFile, type Manifest, openArtifact, verifyFiles } from "../../protocol/artifacts/artifact.ts";
import { checkArtifact, readTrust } from "../../protocol/artifacts/artifact-policy.ts";
import type { WebContext } from "../../protocol/link/web.ts";
import type { ArtifactCache } from "./artifact-cache.ts";
import type { Release, Wanted } from "./site-state.ts";

/** An artifact that is on this box, and whose signature and checksums are valid. */
export interface Staged {
  readonly release: Release;
  readonly manifest: Manifest;
  readonly path: string;
}

export interface Job {
  readonly wanted: Wanted;
  readonly cancel: AbortController;
  staged?: Staged;
  /** Why the last attempt failed. `failed` means that the operator must act, and `pending` that the cause may be temporary. */
  fault?: {
    readonly is: "failed" | "pending";
    readonly why: string;
    readonly waitMs: number;
    readonly dueMs: number;
  };
}

interface StagingOptions extends WebContext {
  readonly cache: ArtifactCache;
  readonly settings: Pick<Settings, "artifactKeys">;
  /** Returns the fleet's successions of the artifact key, which the installer may not have stored yet. */
  readonly successions: () => readonly string[];
}

const RETRY_MS = 60_000;
const DAY_MS = 86_400_000;
/** A `failed` job is retried too, since the operator may replace the file. Its delay grows faster, since a retry may be a full download. */
const BACKOFF = { pending: { factor: 2, maxMs: 3_600_000 }, failed: { factor: 10, maxMs: DAY_MS } };

/** Fetches and verifies the artifacts that this box needs, one at a time. */
export class Staging {
  readonly #options: StagingOptions;
  readonly #task: Task;
  #jobs: readonly Job[] = [];
  /** The hashes of the files to keep. Null until `want` is called. */
  #kept: readonly string[] | null = null;

  constructor(options: StagingOptions) {
    this.#options = options;
    this.#task = options.scope.every(RETRY_MS, () => this.#run());
  }

  /** Stages `needed`, and deletes all files not listed in `kept`. That list includes installed artifacts, which other boxes may need. */
  want(needed: readonly Wanted[], kept: readonly string[]): void {
    const isNew = kept.join() !== this.#kept?.join() || needed.some((wanted) => !this.jobOf(wanted));
    const jobs = needed.map((wanted) => this.jobOf(wanted) ?? { wanted, cancel: new AbortController() });
    for (const job of this.#jobs) if (!jobs.includes(job)) job.cancel.abort();
    this.#jobs = jobs;
    this.#kept = kept;
    if (isNew) this.#task.wake();
  }

  /** Returns the job for an entry. An entry that has changed no longer matches its job, so it gets a new job that starts at once. */
  jobOf(wanted: Wanted): Job | undefined {
    const fields = ["name", "from", "sha256", "bytes", "attempt"] as const;
    return this.#jobs.find((job) => fields.every((field) => job.wanted[field] === wanted[field]));
  }

  /** Resolves with true if the staged file still has the right hash. If the file has been damaged or deleted, it is fetched again. */
  async isIntact(wanted: Wanted): Promise<boolean> {
    const job = this.jobOf(wanted);
    if (job?.staged && (await hashFile(job.staged.path).catch(() => null)) === wanted.sha256) return true;
    delete job?.staged;
    this.#task.wake();
    return false;
  }

  async #run(): Promise<void> {
    const { cache, scope, clock, logger } = this.#options;
    if (this.#kept === null) return;
    await cache
      .keep(this.#kept)
      .catch((reason: unknown) => logger.log("warn", "Cannot delete old artifacts.", { reason }));
    for (const job of this.#jobs) {
      const signal = AbortSignal.any([scope.signal, job.cancel.signal]);
      if (job.staged || clock.nowMs() < (job.fault?.dueMs ?? 0) || signal.aborted) continue;
      try {
        job.staged = await this.#stage(job.wanted, signal);
      } catch (reason) {
        if (!signal.aborted) logger.log("warn", "Cannot fetch an update.", { name: job.wanted.name, reason });
        const is =
          isTrivetError(reason) && errorTraits(reason.code).outcome === "refused" ? "failed" : "pending";
        const waitMs = Math.min(
          job.fault ? job.fault.waitMs * BACKOFF[is].factor : RETRY_MS / 2,
          BACKOFF[is].maxMs,
        );
        job.fault = { is, why: messageOf(reason), waitMs, dueMs: clock.nowMs() + waitMs };
      }
    }
  }

  async #stage(wanted: Wanted, signal: AbortSignal): Promise<Staged> {
    const { cache, settings, access, successions, logger } = this.#options;
    const path = await cache.fetch(wanted, { access: access(), signal });
    const file = createReadStream(path);
    try {
      const artifact = await openArtifact(file);
      const { manifest } = artifact;
      const { name, version, number } = manifest;
      await checkArtifact(artifact, await readTrust(settings.artifactKeys, logger, successions()));
      if (name !== wanted.name)
        throw new TrivetError("refused", `The artifact is named ${name}, not ${wanted.name}.`);
      await verifyFiles(artifact);
      return { release: { ...wanted, version, number }, manifest, path };
    } finally {
      file.destroy();
    }
  }
}
