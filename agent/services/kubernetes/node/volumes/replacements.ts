import { ObjectMirror } from "../../../../core/datastore/object-mirror.ts";
import type { ObjectsService } from "../../../../core/datastore/objects-service.ts";
import { AGAIN, retry } from "../../../../platform/async/retry.ts";
import { randomHex } from "../../../../platform/random.ts";
import { messageOf } from "../../../../platform/trivet-error.ts";
import type { BackupStore } from "../../../../protocol/backups/backup.ts";
import type { Takeovers } from "../../../failover/lease.ts";
import { volumeOf } from "../../box-layout.ts";
import type { BoxStates } from "../cluster-view.ts";
import type { KubeClient } from "../kube-client.ts";
import { claimsOf, listActivePods } from "../move-pods.ts";
import { type LoopContext, Reconciler } from "../reconciler.ts";
import type { Roster } from "../roster.ts";
import { type ClaimedVolume, readClaimedVolumes, type Source } from "./local-path.ts";
import { pickBackups, pickBox } from "./plan-replacement.ts";
import {
  changeReplacement,
  groupVolumes,
  type Item,
  isSwitching,
  parseReplacement,
  planOf,
  REPLACEMENT_KIND,
  type Replacement,
  withSaved,
} from "./replacement.ts";
import { runReplacement } from "./run-replacement.ts";

const REPLACEMENTS_MAX = 1_000;
const REPEAT_MS = 10_000;
/** A failed download starts again from the beginning, on a link that is paid for by the byte. */
const DOWNLOAD_RETRY_MS_MAX = 3_600_000;
const MIRROR_MS = 10_000;
const MIRROR_POLL_MS = 20;
const OBSTACLE_LENGTH_MAX = 400;

export interface ReplacementsOptions extends LoopContext {
  readonly objects: ObjectsService;
  readonly clusterId: () => string | null;
  readonly takeovers: Takeovers;
  readonly backups: () => BackupStore | null;
}

/** What one round of the reconcile loop knows. */
export interface Round {
  readonly client: KubeClient;
  readonly roster: Roster;
  readonly states: BoxStates;
  readonly volumes: readonly ClaimedVolume[];
  /** The copies that this box should have, but lacks. */
  readonly missing: readonly string[];
  readonly runsControllers: boolean;
}

/** Opens the site's `Replacement`s, and takes them through their steps. */
export class Replacements {
  readonly #options: ReplacementsOptions;
  readonly #mirror: ObjectMirror<Replacement>;
  /** These two report a failure in the replacement itself, where every box can read it. */
  readonly #plans: Reconciler;
  readonly #runs: Reconciler;
  /** The runs on this box, by `planOf`. */
  readonly #running = new Map<string, AbortController>();

  constructor(options: ReplacementsOptions) {
    this.#options = options;
    this.#mirror = new ObjectMirror({
      ...options,
      kind: REPLACEMENT_KIND,
      limit: REPLACEMENTS_MAX,
      read: parseReplacement,
    });
    this.#mirror.onChanged(options.onChange);
    this.#plans = new Reconciler(options, options.onChange);
    this.#runs = new Reconciler(options, options.onChange, DOWNLOAD_RETRY_MS_MAX);
  }

  get all(): readonly Replacement[] {
    return [...(this.#mirror.all?.values() ?? [])];
  }

  get isKnown(): boolean {
    return this.#mirror.all !== null;
  }

  reconcile(round: Round): void {
    const { nodeId, reconciler, backups } = this.#options;
    const all = this.all;
    for (const [plan, run] of this.#running) if (!all.some((each) => planOf(each) === plan)) run.abort();
    if (!this.isKnown || backups()?.isRestoring) return;
    const lost = round.volumes.filter((volume) => {
      const cause = this.#causeOf(volume, round);
      return cause !== null && (cause === "missing" || round.runsControllers) && !this.#covering([volume]);
    });
    if (lost.length > 0)
      reconciler.ensure("look after the lost volumes", lost, () => this.#open(round), REPEAT_MS);
    for (const replacement of all) {
      const { name, items } = replacement;
      const attempt = (work: () => Promise<unknown>) => () =>
        work().catch((error) => this.#noteFailure(replacement, error));
      const isPlaced = replacement.nodeId !== null && !this.#isGone(replacement.nodeId, round);
      if (round.runsControllers && this.#isObsolete(replacement, round))
        reconciler.ensure(
          `drop the restore of ${items[0]?.claim}`,
          replacement,
          () => this.#dropIfObsolete(replacement, round),
          REPEAT_MS,
        );
      else if (round.runsControllers && !isPlaced)
        this.#plans.ensure(
          `plan ${name}`,
          [planOf(replacement), [...roomsOf(round).keys()]],
          attempt(() => this.#plan(replacement, round)),
          REPEAT_MS,
        );
      else if (replacement.nodeId === nodeId)
        this.#runs.ensure(
          `run ${name}`,
          planOf(replacement),
          attempt(() => this.#run(replacement, round)),
          REPEAT_MS,
        );
    }
    this.#plans.sweep();
    this.#runs.sweep();
  }

  /**
   * Opens or changes the replacements that give each claim the source that `choose` returns. For null, it leaves the claim alone.
   * Resolves once this box's mirror has them. Rejects as `KubeClient` and `ObjectsService` do.
   */
  async request(client: KubeClient, choose: (volume: ClaimedVolume) => Source | null): Promise<void> {
    for (const group of await this.#readGroups(client)) {
      const wanted = group.flatMap((volume) => {
        const source = choose(volume);
        return source ? this.#itemFor(volume, source) : [];
      });
      if (wanted.length === 0) continue;
      const name = this.#covering(group)?.name ?? group[0]?.name ?? "";
      await changeReplacement(this.#options.objects, name, (now) => {
        const kept = now?.items.filter(({ claim }) => !wanted.some((item) => item.claim === claim)) ?? [];
        const items = wanted.map((item) => ({
          ...now?.items.find(({ claim }) => claim === item.claim),
          ...item,
        }));
        return { name, cause: "request", items: [...kept, ...items], nodeId: null, obstacle: null };
      });
      await this.#untilMirrored(name);
    }
  }

  /** Keeps the volume's present copy in use, and those that were to be replaced with it. Rejects as `ObjectsService` does. */
  async cancel({ nodeId, copy }: ClaimedVolume): Promise<void> {
    const replacement = this.all.find(({ items }) => items.some(({ from }) => from === copy));
    if (replacement === undefined) return;
    const turnBack = (item: Item): Item => ({
      ...item,
      to: item.from,
      source: { kind: "copy", nodeId, copy: item.from },
    });
    // Once the switch has begun, only its last step brings the PersistentVolumes back.
    await changeReplacement(this.#options.objects, replacement.name, (now) =>
      now && isSwitching(now)
        ? { ...now, cause: "request", items: now.items.map(turnBack), nodeId: null, obstacle: null }
        : null,
    );
  }

  /** Reads the API server and not the mirrors, which lag after a replacement and after a restore of Kubernetes' objects. */
  async readVolumes(client: KubeClient): Promise<readonly ClaimedVolume[]> {
    return withSaved(await readClaimedVolumes(client), this.all);
  }

  async #readGroups(client: KubeClient): Promise<readonly (readonly ClaimedVolume[])[]> {
    return groupVolumes(await this.readVolumes(client), (await listActivePods(client)).map(claimsOf));
  }

  async #untilMirrored(name: string): Promise<void> {
    const { scope, clock } = this.#options;
    const endMs = clock.nowMs() + MIRROR_MS;
    await retry(scope, MIRROR_POLL_MS, async () =>
      this.#mirror.all?.has(name) || clock.nowMs() > endMs ? null : AGAIN,
    );
  }

  #causeOf(
    { nodeId, copy, restoreAfterMs }: ClaimedVolume,
    { roster, missing }: Round,
  ): Replacement["cause"] | null {
    if (!(nodeId in roster.boxes)) return "removed";
    if (missing.includes(copy)) return "missing";
    const outage = this.#options.takeovers.outageOf(nodeId);
    return outage?.waitMs === 0 && outage.ageMs >= (restoreAfterMs ?? Infinity) ? "outage" : null;
  }

  #isGone(nodeId: string, { roster }: Round): boolean {
    return !(nodeId in roster.boxes) || this.#options.takeovers.outageOf(nodeId)?.waitMs === 0;
  }

  /** True if a volume has been deleted or changed by other means, or if the cause is over. */
  #isObsolete(replacement: Replacement, { volumes, roster }: Round): boolean {
    const { cause, items } = replacement;
    const isOver = ({ from }: Item): boolean => {
      const volume = volumes.find(({ copy }) => copy === from);
      if (volume === undefined) return true;
      if (cause === "request" || cause === "missing" || !(volume.nodeId in roster.boxes)) return false;
      return (
        cause === "removed" ||
        volume.restoreAfterMs === null ||
        this.#options.takeovers.outageOf(volume.nodeId) === null
      );
    };
    return !isSwitching(replacement) && items.some(isOver);
  }

  #covering(volumes: readonly ClaimedVolume[]): Replacement | undefined {
    return this.all.find(({ items }) =>
      items.some((item) => volumes.some(({ claim }) => claim === item.claim)),
    );
  }

  #itemFor({ name, claim, copy }: ClaimedVolume, source: Source | null): Item {
    const to = source?.kind === "copy" ? source.copy : `${name}-${randomHex(this.#options.random, 4)}`;
    return { claim, from: copy, to, source };
  }

  async #open(round: Round): Promise<void> {
    const { objects, logger } = this.#options;
    for (const group of await this.#readGroups(round.client)) {
      const lost = group.filter((volume) => this.#causeOf(volume, round) !== null);
      const cause = lost[0] && this.#causeOf(lost[0], round);
      // If one of a pod's volumes must wait for its box, moving the others would only lose data.
      if (!cause || this.#covering(group) || (cause === "outage" && lost.length < group.length)) continue;
      const name = group[0]?.name ?? "";
      const items = lost.map((volume) => this.#itemFor(volume, null));
      await changeReplacement(
        objects,
        name,
        (now) => now ?? { name, cause, items, nodeId: null, obstacle: null },
      );
      logger.log("warn", "A volume is lost. Restoring it from a backup.", {
        claims: items.map(({ claim }) => claim).join(" "),
        cause,
      });
    }
  }

  async #plan(replacement: Replacement, round: Round): Promise<void> {
    const { backups, random } = this.#options;
    // A box that was given up on may keep a copy that it has made, so the next box makes one with another name.
    const afresh = (item: Item): Item => {
      const { source, from } = item;
      if (source?.kind === "copy" && source.nodeId in round.roster.boxes) return item;
      const to = `${volumeOf(from)}-${randomHex(random, 4)}`;
      return { ...item, to, source: source?.kind === "copy" ? null : source };
    };
    const items = await pickBackups(replacement.items.map(afresh), round.volumes, backups());
    const nodeId = await pickBox(
      { ...replacement, items },
      { ...this.#options, ...round, rooms: roomsOf(round) },
    );
    await this.#change(replacement, (now) => ({
      ...now,
      nodeId,
      obstacle: null,
      items: items.map((item, nth) => ({ ...now.items[nth], to: item.to, source: item.source }) as Item),
    }));
  }

  async #run(replacement: Replacement, { client, roster }: Round): Promise<void> {
    const plan = planOf(replacement);
    const run = new AbortController();
    const signal = AbortSignal.any([run.signal, client.signal]);
    this.#running.set(plan, run);
    await runReplacement(replacement, {
      ...this.#options,
      client,
      roster,
      signal,
      store: this.#options.backups(),
    }).finally(() => this.#running.delete(plan));
  }

  async #dropIfObsolete(replacement: Replacement, round: Round): Promise<void> {
    // The mirror lags after a restore of Kubernetes' objects.
    const volumes = await this.readVolumes(round.client);
    if (this.#isObsolete(replacement, { ...round, volumes }))
      await this.#change(replacement, (now) => (isSwitching(now) ? now : null));
  }

  async #noteFailure(replacement: Replacement, error: unknown): Promise<never> {
    const obstacle = messageOf(error).slice(0, OBSTACLE_LENGTH_MAX);
    await this.#change(replacement, (now) => ({ ...now, obstacle }));
    throw error;
  }

  /** Does nothing if another box or a person has changed the plan meanwhile. */
  #change(known: Replacement, change: (now: Replacement) => Replacement | null): Promise<Replacement | null> {
    return changeReplacement(this.#options.objects, known.name, (now) =>
      now && planOf(now) === planOf(known) ? change(now) : now,
    );
  }
}

function roomsOf({ states }: Round): ReadonlyMap<string, number> {
  return new Map(
    [...states].flatMap(([nodeId, { isReady, roomBytes }]) =>
      isReady ? [[nodeId, roomBytes] as const] : [],
    ),
  );
}
