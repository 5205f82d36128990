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
  type Turn,
  withFailure,
  writeState,
} from "./site-state.ts";
import { ID_BYTES, type InstallRequest, type Transaction } from "./transaction.ts";

/**
 * The turn lets only one box of a site install at a time. A box takes it by compare-and-swap on the `SiteState`, as in Zincati's FleetLock.
 * No leader is involved. A box keeps nothing about its turn in memory, because the installation restarts the agent.
 *
 * 1. A box starts the installer only after it has set its turn's step to `installing`. That write changes the revision, so an earlier write
 *    that would give the turn back, such as one from the agent's previous process, fails if it is still in flight.
 * 2. A box gives the turn back only when the installer reports that the installation has ended or has never begun.
 * 3. A turn never expires, because the update may have broken the box that holds it. Another box frees the turn only after the holder has
 *    been removed from the cluster, and then records a failure.
 */

export interface Candidate extends Pick<Turn, "release" | "drain"> {
  /** The artifact's file. */
  readonly path: string;
}

export interface TurnTransaction extends Pick<Transaction, "id" | "installed" | "step" | "failure"> {
  readonly manifest: Pick<Transaction["manifest"], "name">;
}

/** What does the work in a turn. It must keep its transaction on disk. See `InstallerClient` and `Restarts`. */
export interface TurnInstaller {
  /** Resolves with the current installation, or else the last one, or null. */
  transaction(): Promise<TurnTransaction | null>;
  /** Starts an installation, which continues in the background. Only an error whose outcome is `refused` counts as a failure. */
  install(path: string, request: Pick<InstallRequest, "id" | "sha256">): Promise<unknown>;
}

export interface TurnOptions extends Pick<Context, "clock" | "random" | "logger"> {
  readonly nodeId: string;
  readonly nodeName: string;
  readonly objects: RecordStore;
  readonly installer: TurnInstaller;
  /** True for the releases of `installer`. A turn for any other release belongs to another instance of `Turns` on this box. */
  readonly isOwn: (release: Release) => boolean;
  /** The releases that this box wants and has verified, in the order of installation. */
  readonly candidates: () => readonly Candidate[];
  /** False while other boxes should go first. */
  readonly isNext: () => boolean;
  /** Why this box must not restart now, or null. */
  readonly obstacle: () => string | null;
  /** Moves the vote and the pods off this box, where necessary. A rejection postpones the installation. */
  readonly prepare: (turn: Turn) => Promise<void>;
  readonly isMember: (nodeId: string) => Promise<boolean>;
}

/** The backoff range for retrying a postponed installation. Each attempt at patches drains the box, which may never reach a mirror. */
const POSTPONE_MS = { min: 60_000, max: 1_800_000, patchesMax: 86_400_000 };

type Outcome =
  { readonly kind: "done" | "cancelled" } | { readonly kind: "failed" | "postponed"; readonly why: string };
const REMOVED: Outcome = { kind: "failed", why: "the box was removed from the cluster during its turn" };
type Stored = Awaited<ReturnType<typeof readState>>;

export class Turns {
  /** The installed releases, as last reported by the installer. */
  installed: Installed = {};
  readonly #options: TurnOptions;
  readonly #backoff: Backoff;
  /** `patches` is the hash of the postponed release if that is of this kind. Their long wait must not hold back any other release. */
  #postponed: { why: string; untilMs: number; patches: string | null } | null = null;

  constructor(options: TurnOptions) {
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
  async askInstaller(): Promise<TurnTransaction | null> {
    const transaction = await this.#options.installer.transaction();
    this.installed = transaction?.installed ?? {};
    return transaction;
  }

  /** Performs the next step of the turn protocol. Call it repeatedly, but never concurrently. Passes on store and installer errors. */
  async advance(): Promise<void> {
    const { nodeId, objects, isMember } = this.#options;
    const stored = await readState(objects);
    const { turn } = stored.state;
    if (turn === null) await this.#take(stored);
    else if (turn.nodeId === nodeId) await this.#hold(stored, turn);
    else if (!(await isMember(turn.nodeId))) await this.#giveBack(stored, turn, REMOVED);
  }

  async #take({ state, revision }: Stored): Promise<void> {
    const { nodeId, nodeName: node, objects, isNext, obstacle, random } = this.#options;
    const transaction = await this.askInstaller();
    if (transaction && transaction.step !== "end")
      return this.#postpone(`${transaction.manifest.name} is being installed by hand`);
    const [next] = this.#wanted(state);
    if (next === undefined || !isNext() || (this.postponement ?? obstacle()) !== null) return;
    const { release, drain } = next;
    const id = randomHex(random, ID_BYTES);
    const turn: Turn = { id, nodeId, node, release, drain, step: "preparing" };
    await writeState(objects, { ...state, turn }, revision);
  }

  async #hold(stored: Stored, turn: Turn): Promise<void> {
    if (!this.#options.isOwn(turn.release)) return;
    const transaction = await this.askInstaller();
    if (transaction?.id === turn.id) {
      if (transaction.step === "end") await this.#giveBack(stored, turn, outcomeOf(transaction));
      return;
    }
    const { name, version, sha256 } = turn.release;
    const candidate = this.#wanted(stored.state).find(({ release }) => release.sha256 === sha256);
    if (candidate === undefined) return this.#giveBack(stored, turn, { kind: "cancelled" });
    const { objects, installer, obstacle, prepare, logger } = this.#options;
    // Check for obstacles again after `prepare`, because draining the box can take minutes.
    const why = this.postponement ?? obstacle() ?? (await prepare(turn).then(obstacle, messageOf));
    if (why !== null) return this.#giveBack(stored, turn, { kind: "postponed", why });
    const state = { ...stored.state, turn: { ...turn, step: "installing" } } as const;
    const revision = await writeState(objects, state, stored.revision);
    logger.log("info", "Installing an update.", { name, version });
    try {
      await installer.install(candidate.path, { id: turn.id, sha256 });
    } catch (error) {
      // Only a refusal proves that the installation has not begun. After any other error, keep the turn until `advance` asks the installer.
      const isRefused = isTrivetError(error) && errorTraits(error.code).outcome === "refused";
      if (!isRefused) return this.#postpone(messageOf(error));
      await this.#giveBack({ state, revision }, turn, { kind: "failed", why: messageOf(error) });
    }
  }

  #wanted(state: SiteState): readonly Candidate[] {
    const isDue = (release: Release): boolean =>
      this.installed[release.name]?.sha256 !== release.sha256 && findFailure(state, release) === undefined;
    return this.#options.candidates().filter(({ release }) => isDue(release));
  }

  async #giveBack({ state, revision }: Stored, { release, node }: Turn, outcome: Outcome): Promise<void> {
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

function outcomeOf({ failure }: TurnTransaction): Outcome {
  if (failure === null) return { kind: "done" };
  const { result, step, reason } = failure;
  if (result === "postponed") return { kind: "postponed", why: reason };
  return { kind: "failed", why: `${result} because the ${step} step failed: ${reason}` };
}
