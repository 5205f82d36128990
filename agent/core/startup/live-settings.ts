import { createHash } from "node:crypto";
import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { isDeepStrictEqual } from "node:util";
import { Semaphore } from "../../platform/async/semaphore.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { replaceWholeFile } from "../../platform/files/atomic-file.ts";
import type { Directory } from "../../platform/files/directory.ts";
import { invariant } from "../../platform/invariant.ts";
import { ListenError } from "../../platform/listen.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import type { RemoteSettings, SettingsFound } from "../config/load-settings.ts";
import { SETTINGS, type Setting, type Settings } from "../config/settings.ts";

/**
 * A fleet's settings are of two kinds. A `live` setting applies at once. A `restart` setting, such as a listener's address, applies at a
 * start, and may keep the agent from starting at all. No one could correct that from afar, so new values get a trial, as a new system does
 * in a boot loader: the agent starts with them at most `TRIAL_STARTS` times, and returns to the previous values unless the trial is passed.
 */

/** Caches the fleet's settings in the data directory, because the next start needs them before the store is open. */
const FILE = "fleet-settings.json";
/** More than one, so that a power cut does not count against the settings. */
const TRIAL_STARTS = 3;

export interface StoredSettings {
  /** The fleet's newest `live` settings, and the `restart` settings that are known to work on this box. */
  readonly remote: RemoteSettings;
  /** The current trial, or else the last one. */
  readonly trial: Trial | null;
  /** False until the box has had all settings of a fleet in effect. */
  readonly isSetUp: boolean;
}

/** The fleet's settings that need a restart. */
export interface PendingSettings {
  readonly names: readonly string[];
  /** All settings as they would be after the restart. */
  readonly settings: Settings;
  /** All of the fleet's `restart` settings, and a hash of their values that is equal on all boxes with the same values. */
  readonly remote: RemoteSettings;
  readonly sha256: string;
}

export interface Trial {
  readonly id: string;
  /** The `restart` settings on trial. */
  readonly remote: RemoteSettings;
  /** The parts of the box that were already broken, and so say nothing about the new settings. */
  readonly excused: readonly string[];
  readonly startsLeft: number;
  /** Null while the trial lasts. `failure` is null if it was passed. */
  readonly outcome: { readonly failure: string | null } | null;
}

const NOTHING_STORED: StoredSettings = { remote: {}, trial: null, isSetUp: false };

/** Resolves with no settings if the file is missing or corrupt. That is safe, because the store also has them. */
export async function readStoredSettings(dataPath: string): Promise<StoredSettings> {
  const text = await readFile(join(dataPath, FILE), "utf8").catch(() => "");
  return { ...NOTHING_STORED, ...parseJsonObject(text) };
}

/** Returns the fleet's settings with which the agent starts. */
export function settingsAtStart({ remote, trial }: StoredSettings): RemoteSettings {
  const isDue = trial?.outcome === null && trial.startsLeft > 0;
  return isDue ? withRestartSettings(remote, trial.remote) : remote;
}

export interface SettingShown {
  readonly name: string;
  /** The value in the format of the settings file. Secrets are masked. */
  readonly value: unknown;
  /** The origin of the value, such as a flag, a file or the fleet. See `SettingsFound`. */
  readonly source: string;
}

/** The settings of a running agent, some of which its fleet may change. Methods that save reject if the disk fails. */
export class LiveSettings {
  /** This object is updated in place, so read a setting each time it is used. */
  readonly settings: Settings;
  sources: SettingsFound["sources"];
  /** The fleet settings that this box overrides, by name. Each value names the overriding flag, variable or file. */
  overridden: ReadonlyMap<string, string> = new Map();
  /** False until this process has applied the documents of a fleet. */
  isFollowing = false;
  /** True while this process runs with settings that have not passed their trial. */
  isOnTrial = false;
  /** Null if no setting needs a restart. */
  pending: PendingSettings | null = null;
  readonly #withRemote: (remote: RemoteSettings) => SettingsFound;
  readonly #saving = new Semaphore(1);
  #stored: StoredSettings;
  #directory: Directory | null = null;

  /** `withRemote` recomputes the settings with new fleet values. It throws a `ConfigError` if those conflict with the local settings. */
  constructor(
    { settings, sources }: SettingsFound,
    withRemote: (remote: RemoteSettings) => SettingsFound,
    stored = NOTHING_STORED,
  ) {
    this.settings = settings;
    this.sources = sources;
    this.#withRemote = withRemote;
    this.#stored = stored;
  }

  get trial(): Trial | null {
    return this.#stored.trial;
  }

  /** See `StoredSettings`. */
  get isSetUp(): boolean {
    return this.#stored.isSetUp;
  }

  /** Counts this start against the trial, if there is one. Call it once this process has locked `directory`, and before any other method. */
  async open(directory: Directory): Promise<void> {
    this.#directory = directory;
    const { trial } = this;
    if (trial?.outcome !== null) return;
    if (trial.startsLeft <= 0) return this.endTrial(`the agent stopped ${TRIAL_STARTS} times`);
    await this.#save((stored) => ({ ...stored, trial: { ...trial, startsLeft: trial.startsLeft - 1 } }));
    this.isOnTrial = true;
  }

  /**
   * Applies and saves the `live` settings, and updates `pending`. If the agent `restartsItself`, the `restart` settings wait for
   * `beginTrial`. Otherwise they are saved for the next start. If the settings are invalid, rejects with a `ConfigError` and changes nothing.
   */
  async follow(remote: RemoteSettings, restartsItself: boolean): Promise<void> {
    const { settings, sources } = this.#withRemote(remote);
    const names = TABLE.flatMap(([key, { name, remote: kind }]) =>
      kind === "restart" && !isDeepStrictEqual(settings[key], this.settings[key]) ? [name] : [],
    );
    await this.#save((stored) => {
      const isUntried = restartsItself && (names.length > 0 || this.isOnTrial);
      if (isUntried) return { ...stored, remote: withRestartSettings(remote, stored.remote) };
      return { ...stored, remote, isSetUp: stored.isSetUp || Object.keys(remote).length > 0 };
    });
    const live = TABLE.filter(([, setting]) => setting.remote === "live").map(([key]) => key);
    Object.assign(this.settings, Object.fromEntries(live.map((key) => [key, settings[key]])));
    this.sources = new Map([...this.sources, ...live.map((key) => [key, sources.get(key) ?? ""] as const)]);
    this.overridden = new Map(
      TABLE.flatMap(([key, { name, fileKey = name }]) => {
        const source = sources.get(key) ?? "";
        return (remote[fileKey]?.origin ?? source) === source ? [] : [[fileKey, source] as const];
      }),
    );
    this.pending = names.length > 0 ? { names, settings, ...hashRestartSettings(remote) } : null;
    this.isFollowing = true;
  }

  /** Makes the next start try the `remote` settings of `pending`. */
  beginTrial({ id, remote, excused }: Pick<Trial, "id" | "remote" | "excused">): Promise<void> {
    const trial = { id, remote, excused, startsLeft: TRIAL_STARTS, outcome: null };
    return this.#save((stored) => ({ ...stored, trial }));
  }

  /** Keeps the settings on trial if `failure` is null. Otherwise the next start has the previous ones, and the caller must restart. */
  async endTrial(failure: string | null): Promise<void> {
    await this.#save((stored) => {
      if (stored.trial?.outcome !== null) return stored;
      const trial = { ...stored.trial, outcome: { failure } };
      if (failure !== null) return { ...stored, trial };
      return { remote: withRestartSettings(stored.remote, trial.remote), trial, isSetUp: true };
    });
    if (this.trial?.outcome?.failure === null) this.isOnTrial = false;
  }

  /**
   * Call this if the agent fails. Resolves with true if the next start may have other settings, and never rejects. A failure ends a trial.
   * A listener that has passed its trial is dropped if it cannot listen any more, for example because another program has taken its port.
   */
  async fallBack(error: unknown): Promise<boolean> {
    const [key, setting] =
      TABLE.find(([, { name }]) => error instanceof ListenError && error.flag === `--${name}`) ?? [];
    const name = setting?.fileKey ?? setting?.name ?? "";
    const isFleets = key !== undefined && this.sources.get(key) === this.#stored.remote[name]?.origin;
    if (!this.isOnTrial && !isFleets) return false;
    const saving = this.isOnTrial
      ? this.endTrial(messageOf(error))
      : this.#save(({ remote: { [name]: _, ...remote }, ...stored }) => ({ ...stored, remote }));
    // If the disk has failed too, the next start tries again.
    await saving.catch(() => undefined);
    return true;
  }

  describe(): readonly SettingShown[] {
    return TABLE.map(([key, { name, fileKey = name, isSecret }]) => {
      const value = key === "peers" ? this.settings.peers.map(({ url }) => url) : this.settings[key];
      const shown = isSecret && value !== null && value !== "off" ? "(secret)" : value;
      return { name: fileKey, value: shown, source: this.sources.get(key) ?? "default" };
    });
  }

  #save(change: (stored: StoredSettings) => StoredSettings): Promise<void> {
    return this.#saving.run(async () => {
      invariant(this.#directory !== null, "the settings are saved only after `open`");
      const next = change(this.#stored);
      await replaceWholeFile(this.#directory, FILE, Buffer.from(JSON.stringify(next)));
      this.#stored = next;
    });
  }
}

const TABLE = Object.entries(SETTINGS) as readonly (readonly [keyof Settings, Setting<unknown>])[];

function needsRestart(key: string): boolean {
  return TABLE.some(([, { name, fileKey = name, remote }]) => fileKey === key && remote === "restart");
}

function hashRestartSettings(all: RemoteSettings): Pick<PendingSettings, "remote" | "sha256"> {
  const remote = withRestartSettings({}, all);
  const values = Object.keys(remote)
    .sort()
    .map((name) => [name, remote[name]?.value]);
  return { remote, sha256: createHash("sha256").update(JSON.stringify(values)).digest("hex") };
}

/** Returns `remote` with the `restart` settings of `other` in place of its own. */
function withRestartSettings(remote: RemoteSettings, other: RemoteSettings): RemoteSettings {
  return Object.fromEntries([
    ...Object.entries(remote).filter(([key]) => !needsRestart(key)),
    ...Object.entries(other).filter(([key]) => needsRestart(key)),
  ]);
}
