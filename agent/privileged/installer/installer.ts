import { createWriteStream } from "node:fs";
import { mkdir, rm } from "node:fs/promises";
import { join } from "node:path";
import { pipeline } from "node:stream/promises";
import { pauseAtMost } from "../../platform/clock.ts";
import { type Directory, syncDirectory } from "../../platform/files/directory.ts";
import { diskSpaceAt } from "../../platform/files/disk-space.ts";
import { invariant } from "../../platform/invariant.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { Manifest, OpenArtifact } from "../../protocol/artifacts/artifact.ts";
import { checkOrder } from "../../protocol/artifacts/artifact-policy.ts";
import {
  advance,
  begin,
  type InstallRequest,
  isPhase,
  LEFT_FREE_BYTES,
  newTransaction,
  type Outcome,
  resume,
  type Step,
  type Transaction,
} from "../../services/update/transaction.ts";
import { findMainPackage } from "./debian-package.ts";
import { checkHooks, findHooks, type HookOptions, runPhase } from "./hooks.ts";
import { readTransaction, reserveSpace, saveProgram, writeTransaction } from "./transaction-file.ts";

export interface Box {
  readonly bootId: string;
  /** Requests a reboot, and resolves before it happens. */
  reboot(): Promise<void>;
}

interface Options extends HookOptions {
  /** Holds the record of the installation. It must be on the same file system as `places.files`. */
  readonly directory: Directory;
  /** The directory of the installed Trivet program and its hooks. See `saveProgram`. */
  readonly program: string;
  readonly box: Box;
  readonly retryMs: number;
  /** Stops the installer after the current step. If that step does not succeed, it is retried after the next start. */
  readonly signal: AbortSignal;
  /** Called after a disk failure. The process must exit, so that a new one can resume from the stored state. */
  onFailed(error: unknown): void;
}

/** Installs one artifact at a time (see `Transaction`). An installation survives restarts of the installer and reboots. */
export class Installer {
  readonly #options: Options;
  #transaction: Transaction | null;
  #isRunning = false;

  private constructor(options: Options, transaction: Transaction | null) {
    this.#options = options;
    this.#transaction = transaction;
  }

  /** Opens the installer and resumes any interrupted installation. */
  static async open(options: Options): Promise<Installer> {
    const { directory, box, logger } = options;
    const found = await readTransaction(directory, logger);
    const installer = new Installer(options, found);
    if (found !== null && found.step !== "end") {
      await installer.#save(resume(found, box.bootId));
      void installer.#finish();
    }
    return installer;
  }

  /** The current installation, or else the last one. Null if there has been none. */
  get transaction(): Transaction | null {
    return this.#transaction;
  }

  /** False if the process can exit without interrupting a hook. */
  get isRunning(): boolean {
    return this.#isRunning;
  }

  /**
   * Starts installing an artifact whose signature has been verified. Resolves once its files are stored or the transaction has failed. The
   * remaining steps run in the background. If it rejects with `installation-running`, `refused` or `no-space`, nothing has changed.
   */
  async install(artifact: OpenArtifact, request: InstallRequest): Promise<Transaction> {
    const { directory, program, logger } = this.#options;
    this.#claim(request, artifact.manifest);
    try {
      await reserveSpace(directory);
      await saveProgram(directory, program);
      await this.#checkHooks(artifact.manifest);
    } catch (error) {
      this.#transaction = await readTransaction(directory, logger);
      throw error;
    }
    this.#isRunning = true;
    try {
      await this.#runTo("download");
      await this.#download(artifact);
    } catch (error) {
      this.#options.onFailed(error);
      throw error;
    }
    void this.#finish();
    return this.#current();
  }

  async #finish(): Promise<void> {
    this.#isRunning = true;
    await this.#runTo("end").catch(this.#options.onFailed);
    this.#isRunning = false;
  }

  /** Reserves the installer for this upload. It is synchronous, so that two concurrent uploads cannot both succeed. */
  #claim(request: InstallRequest, manifest: Manifest): void {
    const { box, signal } = this.#options;
    const running = this.#transaction;
    if (signal.aborted)
      throw new TrivetError("stopping", "The installer is shutting down. Try again shortly.");
    if (running !== null && running.step !== "end")
      throw new TrivetError(
        "installation-running",
        `${running.manifest.name} ${running.manifest.version} is being installed (${running.step}). Wait for it to finish: see trivet update status.`,
      );
    const installed = running?.installed ?? {};
    if (request.isUnattended) checkOrder(manifest, installed[manifest.name]);
    this.#transaction = newTransaction(request, manifest, installed, box.bootId);
  }

  async #checkHooks({ name }: Manifest): Promise<void> {
    const { hooks } = this.#options.places;
    await checkHooks(hooks, this.#options.logger);
    if ((await findHooks(hooks, "install")).length > 0) return;
    throw new TrivetError(
      "refused",
      `Cannot install ${name}: this box has no install hook. Add one to ${hooks.at(-1)}/install.`,
    );
  }

  async #download(artifact: OpenArtifact): Promise<void> {
    if (this.#current().step !== "download") return;
    await this.#save(begin(this.#current()));
    const outcome = await this.#storeFiles(artifact).then(
      (): Outcome => ({ kind: "done", needsReboot: false }),
      (error: unknown): Outcome => ({ kind: "failed", reason: messageOf(error) }),
    );
    await this.#save(advance(this.#current(), outcome));
  }

  /** Resolves when all files of the artifact are verified and durable. Rejects with `no-space` or `refused`. */
  async #storeFiles(artifact: OpenArtifact): Promise<void> {
    const { directory, places } = this.#options;
    await rm(places.files, { recursive: true, force: true });
    const bytes = artifact.manifest.files.reduce((sum, file) => sum + file.bytes, 0);
    const free = await diskSpaceAt(directory.path).freeBytes();
    if (free - bytes < LEFT_FREE_BYTES)
      throw new TrivetError(
        "no-space",
        `Not enough disk space: the artifact needs ${bytes} bytes plus a reserve of ${LEFT_FREE_BYTES}, but only ${free} are free.`,
      );
    await mkdir(places.files, { mode: 0o700 });
    for await (const { file, body } of artifact.files())
      await pipeline(body, createWriteStream(join(places.files, file.name), { mode: 0o600, flush: true }));
    await syncDirectory(places.files);
  }

  async #runTo(end: Step): Promise<void> {
    const { clock, logger, retryMs, signal, places } = this.#options;
    while (!signal.aborted) {
      const { step, manifest } = this.#current();
      if (step === "end" || step === end) break;
      const main = step === "commit" && (await findMainPackage(manifest, places.files));
      await this.#save({ ...begin(this.#current()), ...(main && { package: main }) });
      const outcome = await this.#run(this.#current());
      // A hook that was interrupted by a shutdown has not failed.
      if (signal.aborted && outcome.kind !== "done") break;
      const next = advance(this.#current(), outcome);
      if (outcome.kind !== "done") {
        const { name, version } = manifest;
        const { kind, reason } = outcome;
        const fields = { name, version, step, outcome: kind, reason, next: next.step };
        logger.log("warn", "An installation step did not succeed.", fields);
      }
      if (next.step === "end") await rm(places.files, { recursive: true, force: true });
      await this.#save(next);
      if (next.step === step) await pauseAtMost(clock, retryMs, signal);
    }
  }

  async #run(transaction: Transaction): Promise<Outcome> {
    const { step } = transaction;
    try {
      if (isPhase(step)) return await runPhase({ ...transaction, step }, this.#options);
      await this.#options.box.reboot();
      // Normally the reboot ends this process before the step is retried.
      return { kind: "later", reason: "the box has not rebooted yet" };
    } catch (error) {
      return { kind: "failed", reason: messageOf(error) };
    }
  }

  async #save(transaction: Transaction): Promise<void> {
    await writeTransaction(this.#options.directory, transaction);
    this.#transaction = transaction;
  }

  #current(): Transaction {
    invariant(this.#transaction !== null, "an installation is in progress");
    return this.#transaction;
  }
}
