import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { parseJsonObject } from "../../platform/codec.ts";
import { replaceWholeFile } from "../../platform/files/atomic-file.ts";
import type { Directory } from "../../platform/files/directory.ts";
import type { RemoteSettings, SettingsFound } from "../config/load-settings.ts";
import { SETTINGS, type Setting, type Settings } from "../config/settings.ts";

/** Caches the fleet's settings in the data directory, because the next start needs them before the store is open. */
const FILE = "fleet-settings.json";

/** Resolves with no settings if the file is missing or corrupt. That is safe, because the store also has them. */
export async function readRemoteSettings(dataPath: string): Promise<RemoteSettings> {
  const text = await readFile(join(dataPath, FILE), "utf8").catch(() => "");
  return (parseJsonObject(text) ?? {}) as RemoteSettings;
}

export interface SettingShown {
  readonly name: string;
  /** The value in the format of the settings file. Secrets are masked. */
  readonly value: unknown;
  /** The origin of the value, such as a flag, a file or the fleet. See `SettingsFound`. */
  readonly source: string;
}

/** The settings of a running agent, some of which its fleet may change. */
export class LiveSettings {
  /** This object is updated in place, so read a setting each time it is used. */
  readonly settings: Settings;
  readonly #withRemote: (remote: RemoteSettings) => SettingsFound;
  sources: SettingsFound["sources"];
  /** The fleet settings that this box overrides, by name. Each value names the overriding flag, variable or file. */
  overridden: ReadonlyMap<string, string> = new Map();
  /** False until this process has applied the documents of a fleet. */
  isFollowing = false;

  /** `withRemote` recomputes the settings with new fleet values. It throws a `ConfigError` if those conflict with the local settings. */
  constructor({ settings, sources }: SettingsFound, withRemote: (remote: RemoteSettings) => SettingsFound) {
    this.settings = settings;
    this.sources = sources;
    this.#withRemote = withRemote;
  }

  /**
   * Applies the fleet settings that can change at runtime, and saves every fleet setting in `directory` for the next start. Resolves with
   * the names of the changed settings that need a restart. If the settings are invalid, rejects with a `ConfigError` and changes nothing.
   */
  async follow(remote: RemoteSettings, directory: Directory): Promise<readonly string[]> {
    const { settings, sources } = this.#withRemote(remote);
    await replaceWholeFile(directory, FILE, Buffer.from(JSON.stringify(remote)));
    const live = TABLE.filter(([, setting]) => setting.remote === "live").map(([key]) => key);
    Object.assign(this.settings, Object.fromEntries(live.map((key) => [key, settings[key]])));
    this.sources = new Map([...this.sources, ...live.map((key) => [key, sources.get(key) ?? ""] as const)]);
    this.overridden = new Map(
      TABLE.flatMap(([key, { name, fileKey = name }]) => {
        const source = sources.get(key) ?? "";
        return (remote[fileKey]?.origin ?? source) === source ? [] : [[fileKey, source] as const];
      }),
    );
    this.isFollowing = true;
    const isOther = (key: keyof Settings): boolean => settings[key] !== this.settings[key];
    return TABLE.flatMap(([key, { name, remote }]) => (remote === "restart" && isOther(key) ? [name] : []));
  }

  describe(): readonly SettingShown[] {
    return TABLE.map(([key, { name, fileKey = name, isSecret }]) => {
      const value = key === "peers" ? this.settings.peers.map(({ url }) => url) : this.settings[key];
      const shown = isSecret && value !== null && value !== "off" ? "(secret)" : value;
      return { name: fileKey, value: shown, source: this.sources.get(key) ?? "default" };
    });
  }
}

const TABLE = Object.entries(SETTINGS) as readonly (readonly [keyof Settings, Setting<unknown>])[];
