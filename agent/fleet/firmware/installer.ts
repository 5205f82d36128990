import { type Clock, pauseAtMost } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { Manifest, OpenArtifact } from "../artifact.ts";
import { checkHooks, findHooks, type HookPlaces, runPhase } from "./hooks.ts";
import {
  advance,
  begin,
  isPhase,
  newTransaction,
  type Outcome,
  resume,
  type Step,
  type Transaction,
} from "./transaction.ts";
import type { StagedFiles, TransactionFile } from "./transaction-file.ts";

/** The installer's interface to the machine. */
export interface Box {
  readonly bootId: string;
  /** Requests a reboot, and resolves before it happens. */
  reboot(): Promise<void>;
}

interface Options {
  readonly file: TransactionFile;
  readonly places: HookPlaces;
  readonly staged: StagedFiles;
  readonly box: Box;
  readonly hookTimeoutMs: number;
  readonly retryMs: number;
  readonly clock: Clock;
  readonly logger: Logger;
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
    const { file, box } = options;
    const found = await file.read();
    const installer = new Installer(options, found);
    if (found !== null && found.step !== "end") {
      await installer.#keep(resume(found, box.bootId));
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
   * Starts installing an artifact whose signature has been verified. Resolves once its files are stored or the transaction has failed, and
   * continues in the background. Rejects without changing anything with `installation-running`, `hook-unusable`, `no-install-hook` or
   * `no-space`.
   */
  async take(artifact: OpenArtifact, id: string): Promise<Transaction> {
    this.#reserve(id, artifact.manifest);
    try {
      await this.#checkHooks(artifact.manifest);
      await this.#options.file.reserve();
    } catch (error) {
      this.#transaction = await this.#options.file.read();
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

  /** Claims the installer synchronously, so that one of two concurrent uploads is rejected. */
  #reserve(id: string, manifest: Manifest): void {
    const { box, signal } = this.#options;
    const running = this.#transaction;
    if (signal.aborted)
      throw new TrivetError("stopping", "The installer is shutting down. Try again shortly.");
    if (running !== null && running.step !== "end")
      throw new TrivetError(
        "installation-running",
        `${running.manifest.name} ${running.manifest.version} is being installed (${running.step}). Wait for it to finish: see trivet firmware status.`,
      );
    this.#transaction = newTransaction(id, manifest, box.bootId);
  }

  async #checkHooks({ name }: Manifest): Promise<void> {
    const { hooks } = this.#options.places;
    await checkHooks(hooks, this.#options.logger);
    if ((await findHooks(hooks, "install")).length > 0) return;
    throw new TrivetError(
      "no-install-hook",
      `Cannot install ${name}: this box has no install hook. Add one to ${hooks.at(-1)}/install.`,
    );
  }

  async #download(artifact: OpenArtifact): Promise<void> {
    const { staged } = this.#options;
    if (this.#current().step !== "download") return;
    await this.#keep(begin(this.#current()));
    const outcome = await staged.take(artifact).then(
      (): Outcome => ({ kind: "done", needsReboot: false }),
      (error: unknown): Outcome => ({ kind: "failed", reason: messageOf(error) }),
    );
    await this.#keep(advance(this.#current(), outcome));
  }

  async #runTo(end: Step): Promise<void> {
    const { clock, logger, retryMs, signal, staged } = this.#options;
    while (!signal.aborted) {
      const { step, manifest } = this.#current();
      if (step === "end" || step === end) break;
      await this.#keep(begin(this.#current()));
      const outcome = await this.#run(this.#current());
      // A hook that was interrupted by a shutdown has not failed.
      if (signal.aborted && outcome.kind !== "done") break;
      const next = advance(this.#current(), outcome);
      if (outcome.kind !== "done") {
        const { name, version } = manifest;
        logger.log("warn", "An installation step did not succeed.", {
          ...{ name, version, step, outcome: outcome.kind, reason: outcome.reason, next: next.step },
        });
      }
      if (next.step === "end") await staged.remove();
      await this.#keep(next);
      if (next.step === step) await pauseAtMost(clock, retryMs, signal);
    }
  }

  async #run(transaction: Transaction): Promise<Outcome> {
    const { places, box, hookTimeoutMs: timeoutMs, clock, logger } = this.#options;
    const { step } = transaction;
    try {
      if (isPhase(step))
        return await runPhase({ ...transaction, step }, { places, timeoutMs, clock, logger });
      await box.reboot();
      // Normally the reboot ends this process before the step is retried.
      return { kind: "later", reason: "the box has not rebooted yet" };
    } catch (error) {
      return { kind: "failed", reason: messageOf(error) };
    }
  }

  async #keep(transaction: Transaction): Promise<void> {
    await this.#options.file.write(transaction);
    this.#transaction = transaction;
  }

  #current(): Transaction {
    if (this.#transaction === null) throw new Error("no installation is in progress");
    return this.#transaction;
  }
}
