import { existsSync, statSync } from "node:fs";
import { hostname } from "node:os";
import { join } from "node:path";
import { ConfigError } from "../core/config/config-error.ts";
import { loadSettings, type RemoteSettings, type SettingsFound } from "../core/config/load-settings.ts";
import { type Machine, SETTINGS, type Setting, type Settings } from "../core/config/settings.ts";
import { readNodeRecord } from "../core/membership/data/node-record.ts";
import { KEYS_FILE } from "../core/security/keys/cluster-keys.ts";
import { type JoinToken, parseJoinToken } from "../core/security/keys/join-tokens.ts";
import { readStoredSettings, type StoredSettings, settingsAtStart } from "../core/startup/live-settings.ts";
import { parseCertificates } from "../core/tls/server-trust.ts";
import { namesWithBackup } from "../platform/files/atomic-file.ts";
import { isOpenToOthers } from "../platform/files/directory.ts";
import { NodeDirectory } from "../platform/files/node-directory.ts";
import { readSmallFile } from "../platform/files/read-small-file.ts";
import { decodeUtf8 } from "../platform/text/text.ts";
import { isTrivetError, messageOf } from "../platform/trivet-error.ts";
import type { FlagSpec, ParsedArguments } from "./command.ts";

export const SETTING_FLAGS: readonly FlagSpec[] = [
  { name: "config", placeholder: "FILE", doc: "YAML file that can contain any of the settings below" },
  ...Object.values(SETTINGS).map(toFlag),
];

interface AgentSettings {
  readonly settings: Settings;
  /** The key from the configured key file. Null if no key file is configured, or if the file is unusable (see `faults`). */
  readonly clusterKey: ReturnType<typeof readClusterKey> | null;
  readonly token: JoinToken | null;
  /** Errors from reading the key file or token. A node with stored cluster keys needs neither, so the errors are listed, not thrown. */
  readonly faults: readonly ConfigError[];
  readonly sources: SettingsFound["sources"];
  /** Reloads the settings with new values from the fleet. Throws a `ConfigError` if the values are invalid. */
  readonly withRemote: (remote: RemoteSettings) => SettingsFound;
  readonly stored: StoredSettings;
}

/** Loads the agent's settings from its arguments, environment and files. Throws a `ConfigError`. */
export async function agentSettings(args: ParsedArguments, env: NodeJS.ProcessEnv): Promise<AgentSettings> {
  const flags = Object.fromEntries(
    SETTING_FLAGS.filter(({ name }) => args.has(name)).map(({ name, isList }) => [
      name,
      isList ? args.list(name) : args.text(name),
    ]),
  );
  const readFile = (path: string): string => decodeUtf8(readSmallFile(path));
  const machine = { hostname: hostname(), hasKeys, ...servicePaths(env) };
  type Known = Pick<Machine, "cluster" | "brokers" | "isNetworked">;
  const load = (known: Known, remote: RemoteSettings = {}): SettingsFound =>
    loadSettings({ remote, flags, env, readFile, machine: { ...machine, ...known } });
  const { settings: first } = load({});
  const faults: ConfigError[] = [];
  const unlessHasKeys = <T>(read: () => T): T | null => {
    try {
      return read();
    } catch (error) {
      if (!(error instanceof ConfigError && hasKeys(first.data))) throw error;
      faults.push(error);
      return null;
    }
  };
  const token = unlessHasKeys(() => readJoinToken(first));
  // A node without keys has not joined a cluster yet, so its token determines the cluster.
  const invited = hasKeys(first.data) ? undefined : token?.cluster;
  const cluster = invited ?? (await storedClusterName(first.data)) ?? token?.cluster;
  const isGivenKey = first.key !== null || token !== null || hasKeys(first.data);
  const known = {
    ...(cluster && { cluster }),
    isNetworked: machine.runtimeDirectory !== undefined && isGivenKey,
  };
  const { settings: own } = load(known);
  // Use the token's brokers only if the token is for this cluster. It may be left over from another cluster.
  const all = token?.cluster === own.cluster ? { ...known, brokers: token.brokers } : known;
  const withRemote = (remote: RemoteSettings): SettingsFound => load(all, remote);
  const stored = await readStoredSettings(own.data);
  const { settings, sources } = withStoredRemote(withRemote, settingsAtStart(stored));
  if (token !== null && !hasKeys(settings.data) && token.cluster !== settings.cluster)
    throw otherCluster(token, settings);
  const { key } = settings;
  return {
    settings,
    clusterKey: key === null ? null : unlessHasKeys(() => readClusterKey(key)),
    token,
    faults,
    sources,
    withRemote,
    stored,
  };
}

/** Applies the stored fleet settings, or ignores them if they conflict with the local settings, so that the agent still starts. */
function withStoredRemote(withRemote: AgentSettings["withRemote"], stored: RemoteSettings): SettingsFound {
  try {
    return withRemote(stored);
  } catch (error) {
    if (!(error instanceof ConfigError)) throw error;
    return withRemote({});
  }
}

function toFlag(setting: Setting<unknown>): FlagSpec {
  const { name, kind, doc } = setting;
  const shown = (kind.format ?? formatDefault)(setting.defaultOf({ hostname: "" }));
  const suffix = name === "name" || shown === "" ? "" : ` (default ${shown})`;
  return { name, placeholder: kind.placeholder, isList: kind.isList === true, doc: `${doc}${suffix}` };
}

export function formatDefault(value: unknown): string {
  if (Array.isArray(value)) return value.join(",");
  if (typeof value === "object" && value !== null) return Object.values(value).join(":");
  return String(value ?? "");
}

/** Whether the data directory contains cluster keys. If so, the node needs neither a key file nor a token. */
function hasKeys(dataPath: string): boolean {
  return namesWithBackup(join(dataPath, KEYS_FILE)).some((path) => existsSync(path));
}

function otherCluster(token: JoinToken, { cluster }: Settings): ConfigError {
  const allowed = `the join token is for cluster ${token.cluster}. Omit --cluster`;
  return new ConfigError([{ setting: "cluster", source: "--cluster", found: cluster, allowed }]);
}

/** Returns the paths that systemd passes to the service: its `LoadCredential=` files and first `RuntimeDirectory=` (systemd.exec(5)). */
function servicePaths(env: NodeJS.ProcessEnv) {
  const credential = (name: string): string | undefined => {
    const path = join(env["CREDENTIALS_DIRECTORY"] ?? "", name);
    return env["CREDENTIALS_DIRECTORY"] && existsSync(path) ? path : undefined;
  };
  return {
    keyCredential: credential("trivet-key"),
    tokenCredential: credential("trivet-token"),
    siteCredential: credential("trivet-site"),
    runtimeDirectory: env["RUNTIME_DIRECTORY"]?.split(":")[0] || undefined,
  };
}

/** Reads the cluster key from a file. Throws a `ConfigError`, which never includes the file's contents. */
export function readClusterKey(path: string): { readonly key: Uint8Array; readonly isOpenToOthers: boolean } {
  const fail = (found: string, allowed: string, source = path): never => {
    throw new ConfigError([{ setting: "key", source, found, allowed }]);
  };
  try {
    const text = readSmallFile(path).toString("latin1");
    const key = parseClusterKey(text);
    const allowed = "a cluster key must be 32 bytes, in hex or base64. Generate one with `trivet key create`";
    if (key === undefined) return fail(`an invalid key (${text.trim().length} characters)`, allowed);
    return { key, isOpenToOthers: isOpenToOthers(statSync(path).mode) };
  } catch (error) {
    if (error instanceof ConfigError) throw error;
    // The error must not echo a key that was pasted in place of the path.
    if (/[\da-f]{64}$|[\w+/-]{43}=$/i.test(path))
      return fail("what looks like a cluster key", "it must be the path of a file with the key", "key");
    return fail(`an error (${messageOf(error)})`, "it must be a readable file with the cluster key");
  }
}

/** Returns null if no token is configured. Throws a `ConfigError`, which never includes the token. */
function readJoinToken({ token, tokenFile }: Pick<Settings, "token" | "tokenFile">): JoinToken | null {
  if (token === null && tokenFile === null) return null;
  const [setting, source] = token === null ? ["token-file", `${tokenFile}`] : ["token", "--token"];
  const fail = (found: string): never => {
    const allowed = "it must be a join token from `trivet token create --join`";
    throw new ConfigError([{ setting, source, found, allowed }]);
  };
  let text = token ?? "";
  try {
    if (token === null && tokenFile !== null) text = readSmallFile(tokenFile).toString("latin1");
  } catch (error) {
    return fail(`an error (${messageOf(error)})`);
  }
  return parseJoinToken(text) ?? fail(`an invalid token (${text.trim().length} characters)`);
}

/** Returns the cluster name stored in the data directory, or undefined if there is none. Read errors are left for the agent to report. */
export async function storedClusterName(dataPath: string): Promise<string | undefined> {
  if (!existsSync(dataPath)) return undefined;
  try {
    const record = await readNodeRecord(await NodeDirectory.open(dataPath));
    return record?.clusterId == null ? undefined : (record.clusterName ?? undefined);
  } catch (error) {
    if (isTrivetError(error) || (error instanceof Error && "code" in error)) return undefined;
    throw error;
  }
}

/** Returns the PEM certificates in a file, without any other blocks. Throws a `ConfigError` if there are none or one is corrupt. */
export function readAuthorities(path: string): string {
  try {
    const certificates = parseCertificates(readSmallFile(path).toString("latin1"));
    if (certificates === null) throw new Error("missing or corrupt certificate");
    return certificates.join("");
  } catch (error) {
    const allowed = "it must be a readable file with PEM certificates";
    throw new ConfigError([
      { setting: "peer-ca", source: path, found: `an error (${messageOf(error)})`, allowed },
    ]);
  }
}

export const CLUSTER_KEY_BYTES = 32;
const HEX = /^[0-9a-f]{64}$/i;
const BASE64 = /^[A-Za-z0-9+/]{43}=?$/;

/** Parses a key file: 32 bytes in hex or base64 (RFC 4648, 4). Returns undefined for anything else. */
export function parseClusterKey(text: string): Uint8Array | undefined {
  const word = text.trim();
  if (HEX.test(word)) return Buffer.from(word, "hex");
  return BASE64.test(word) ? Buffer.from(word, "base64") : undefined;
}
