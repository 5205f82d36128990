import type { RecordStore } from "../../core/datastore/json-record.ts";
import type { Context } from "../../platform/async/context.ts";
import { Backoff } from "../../platform/async/retry.ts";
import { errorTraits } from "../../platform/errors.ts";
import { randomHex } from "../../platform/random.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";
import { PATCHES } from "../../protocol/artifacts/artifact.ts";
import type { Installed } from "../../protocol/artifacts/artifact-policy.ts";
import {
  findFailure,
  type Release,
  readState,
  type SiteState,
  type UpdateLock,
  withFailure,
  writeState,
} from "./site-state.ts";
import { ID_BYTES, type InstallRequest, type Transaction } from "./transaction.ts";

/**
 * The update lock lets only one box of a site install at a time. A box takes it by compare-and-swap on the `SiteState`, as in Zincati's
 * FleetLock. No leader is involved. A box keeps nothing about the lock in memory, because the installation restarts the agent.
 *
 * 1. A box starts the installer only after it has set the lock's step to `installing`. That write changes the revision, so an earlier write
 *    that would release the lock, such as one from the agent's previous process, fails if it is still in flight.
 * 2. A box releases the lock only when the installer reports that the installation has ended or has never begun.
 * 3. The lock never expires, because the update may have broken the box that holds it. Another box frees the lock only after the holder has
 *    been removed from the cluster, and then records a failure.
 */

export interface Candidate extends Pick<UpdateLock, "release" | "drain"> {
  /** The artifact's file. */
  readonly path: string;
}

export interface InstallerTransaction extends Pick<Transaction, "id" | "installed" | "step" | "failure"> {
  readonly manifest: Pick<Transaction["manifest"], "name">;
}

/** Does the work while this box holds the lock. It must keep its transaction on disk. See `InstallerClient` and `Restarts`. */
export interface UpdateInstaller {
  /** Resolves with the current installation, or else the last one, or null. */
  transaction(): Promise<InstallerTransaction | null>;
  /** Starts an installation, which continues in the background. Only an error whose outcome is `refused` counts as a failure. */
  install(path: string, request: Pick<InstallRequest, "id" | "sha256">): Promise<unknown>;
}

export interface UpdateLockerOptions extends Pick<Context, "clock" | "random" | "logger"> {
  readonly nodeId: string;
  readonly nodeName: string;
  readonly objects: RecordStore;
  readonly installer: UpdateInstaller;
  /** True for the releases of `installer`. A lock for any other release belongs to another instance of `UpdateLocker` on this box. */
  readonly isOwn: (release: Release) => boolean;
  /** The releases that this box wants and has verified, in the order of installation. */
  readonly candidates: () => readonly Candidate[];
  /** False while other boxes should go first. */
  readonly isNext: () => boolean;
  /** Why this box must not restart now, or null. */
  readonly obstacle: () => string | null;
  /** Moves the vote and the pods off this box, where necessary. A rejection postpones the installation. */
  readonly prepare: (lock: UpdateLock) => Promise<void>;
  readonly isMember: (nodeId: string) => Promise<boolean>;
}

/** The backoff range for retrying a postponed installation. Each attempt at patches drains the box, which may never reach a mirror. */
const POSTPONE_MS = { min: 60_000, max: 1_800_000, patchesMax: 86_400_000 };

type Outcome =
  { readonly kind: "done" | "cancelled" } | { readonly kind: "failed" | "postponed"; readonly why: string };
const REMOVED: Outcome = { kind: "failed", why: "the box was removed from the cluster during its turn" };
type Stored = Awaited<ReturnType<typeof readState>>;

export class UpdateLocker {
  /** The installed releases, as last reported by the installer. */
  installed: Installed = {};
  readonly #options: UpdateLockerOptions;
  readonly #backoff: Backoff;
  /** `patches` is the hash of the postponed release if that is of this kind. Their long wait must not hold back any other release. */
  #postponed: { why: string; untilMs: number; patches: string | null } | null = null;

  constructor(options: UpdateLockerOptions) {
    this.#options = options;
    this.#backoff = new Backoff(POSTPONE_MS.min, POSTPONE_MS.patchesMax, options.random);
  }

  /** Why the last attempt was postponed. Null once the next attempt is due. */
  get postponement(): string | null {
    const { clock, candidates } = this.#options;
    if (this.#postponed === null) return null;
    const { why, untilMs, patches } = this.#postponed;
    const isOvertaken = patches !== null && candidates().some(({ release }) => release.sha256 !== patches);
    return clock.nowMs() < untilMs && !isOvertaken ? why : null;
  }

  /** Updates `installed`, and resolves with the installer's latest transaction. Passes on the installer's errors. */
  async askInstaller(): Promise<InstallerTransaction | null> {
    const transaction = await this.#options.installer.transaction();
    this.installed = transaction?.installed ?? {};
    return transaction;
  }

  /** Performs the next step of the lock protocol. Call it repeatedly, but never concurrently. Passes on store and installer errors. */
  async advance(): Promise<void> {
    const { nodeId, objects, isMember } = this.#options;
    const stored = await readState(objects);
    const lock = stored.state.turn;
    if (lock === null) await this.#acquire(stored);
    else if (lock.nodeId === nodeId) await this.#hold(stored, lock);
    else if (!(await isMember(lock.nodeId))) await this.#unlock(stored, lock, REMOVED);
  }

  async #acquire({ state, revision }: Stored): Promise<void> {
    const { nodeId, nodeName: node, objects, isNext, obstacle, random } = this.#options;
    const transaction = await this.askInstaller();
    if (transaction && transaction.step !== "end")
      return this.#postpone(`${transaction.manifest.name} is being installed by hand`);
    const [next] = this.#wanted(state);
    if (next === undefined || !isNext() || (this.postponement ?? obstacle()) !== null) return;
    const { release, drain } = next;
    const id = randomHex(random, ID_BYTES);
    const lock: UpdateLock = { id, nodeId, node, release, drain, step: "preparing" };
    await writeState(objects, { ...state, turn: lock }, revision);
  }

  async #hold(stored: Stored, lock: UpdateLock): Promise<void> {
    if (!this.#options.isOwn(lock.release)) return;
    const transaction = await this.askInstaller();
    if (transaction?.id === lock.id) {
      if (transaction.step === "end") await this.#unlock(stored, lock, outcomeOf(transaction));
      return;
    }
    const { name, version, sha256 } = lock.release;
    const candidate = this.#wanted(stored.state).find(({ release }) => release.sha256 === sha256);
    if (candidate === undefined) return this.#unlock(stored, lock, { kind: "cancelled" });
    const { objects, installer, obstacle, prepare, logger } = this.#options;
    // Check for obstacles again after `prepare`, because draining the box can take minutes.
    const why = this.postponement ?? obstacle() ?? (await prepare(lock).then(obstacle, messageOf));
    if (why !== null) return this.#unlock(stored, lock, { kind: "postponed", why });
    const state = { ...stored.state, turn: { ...lock, step: "installing" } } as const;
    const revision = await writeState(objects, state, stored.revision);
    logger.log("info", "Installing an update.", { name, version });
    try {
      await installer.install(candidate.path, { id: lock.id, sha256 });
    } catch (error) {
      // Only a refusal proves that the installation has not begun. After any other error, keep the lock until `advance` asks the installer.
      const isRefused = isTrivetError(error) && errorTraits(error.code).outcome === "refused";
      if (!isRefused) return this.#postpone(messageOf(error));
      await this.#unlock({ state, revision }, lock, { kind: "failed", why: messageOf(error) });
    }
  }

  #wanted(state: SiteState): readonly Candidate[] {
    const isDue = (release: Release): boolean =>
      this.installed[release.name]?.sha256 !== release.sha256 && findFailure(state, release) === undefined;
    return this.#options.candidates().filter(({ release }) => isDue(release));
  }

  async #unlock({ state, revision }: Stored, { release, node }: UpdateLock, outcome: Outcome): Promise<void> {
    const { objects, logger } = this.#options;
    if (outcome.kind !== "postponed") this.#backoff.reset();
    else if (this.postponement === null) this.#postpone(outcome.why, release);
    const next = outcome.kind === "failed" ? withFailure(state, { release, node, why: outcome.why }) : state;
    await writeState(objects, { ...next, turn: null }, revision);
    const fields = { box: node, name: release.name, version: release.version, ...outcome };
    logger.log(outcome.kind === "failed" ? "warn" : "info", "The update turn has ended.", fields);
  }

  #postpone(why: string, release?: Release): void {
    const patches = release?.name === PATCHES ? release.sha256 : null;
    const waitMs = this.#backoff.nextMs(patches === null ? POSTPONE_MS.max : POSTPONE_MS.patchesMax);
    this.#postponed = { why, untilMs: this.#options.clock.nowMs() + waitMs, patches };
  }
}

function outcomeOf({ failure }: InstallerTransaction): Outcome {
  if (failure === null) return { kind: "done" };
  const { result, step, reason } = failure;
  if (result === "postponed") return { kind: "postponed", why: reason };
  return { kind: "failed", why: `${result} because the ${step} step failed: ${reason}` };
}
