import { readFile } from "node:fs/promises";
import { join } from "node:path";
import type { RemoteSettings, SettingsFound } from "../config/load-settings.ts";
import { SETTINGS, type Setting, type Settings } from "../config/settings.ts";
import { replaceWholeFile } from "../platform/files/atomic-file.ts";
import type { Directory } from "../platform/files/directory.ts";
import { parseJsonObject } from "../platform/text.ts";

/** In the data directory: what the operator of the fleet wanted last, since the next start needs it before the store is open. */
const FILE = "fleet-settings.json";

/** Empty if there are none, or the file is damaged: the store has them, too. */
export async function readRemoteSettings(dataPath: string): Promise<RemoteSettings> {
  const text = await readFile(join(dataPath, FILE), "utf8").catch(() => "");
  return (parseJsonObject(text) ?? {}) as RemoteSettings;
}

export interface SettingShown {
  readonly name: string;
  /** As in the settings file; what lets others in is not shown. */
  readonly value: unknown;
  /** See `SettingsFound`. */
  readonly source: string;
}

/** The settings of a running agent, some of which its fleet may change. */
export class LiveSettings {
  /** Whoever goes by one of them reads it from here each time. */
  readonly settings: Settings;
  readonly #withRemote: (remote: RemoteSettings) => SettingsFound;
  sources: SettingsFound["sources"];
  /** The settings of the fleet that the box sets itself, by name: each with its flag, variable or file. */
  overridden: ReadonlyMap<string, string> = new Map();
  /** False until this process has applied the documents of a fleet. */
  isFollowing = false;

  /** `withRemote`: the same settings with others of the fleet; throws a `ConfigError` if these do not fit the box's own. */
  constructor({ settings, sources }: SettingsFound, withRemote: (remote: RemoteSettings) => SettingsFound) {
    this.settings = settings;
    this.sources = sources;
    this.#withRemote = withRemote;
  }

  /**
   * Changes what may change while the agent runs, and keeps all of it in `directory` for the next start. Resolves with the names of those that
   * wait for it. Rejects with a `ConfigError`: then nothing is changed.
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

  /** All of them, for people. */
  describe(): readonly SettingShown[] {
    return TABLE.map(([key, { name, fileKey = name }]) => {
      const value = key === "peers" ? this.settings.peers.map(({ url }) => url) : this.settings[key];
      const shown = key === "token" && value !== null ? "(secret)" : value;
      return { name: fileKey, value: shown, source: this.sources.get(key) ?? "default" };
    });
  }
}

const TABLE = Object.entries(SETTINGS) as readonly (readonly [keyof Settings, Setting<unknown>])[];
