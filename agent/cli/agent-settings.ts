import { existsSync, readFileSync, statSync } from "node:fs";
import { hostname } from "node:os";
import { join } from "node:path";
import { ConfigError } from "../config/config-error.ts";
import { loadSettings, type RemoteSettings, type SettingsFound } from "../config/load-settings.ts";
import { type Machine, SETTINGS, type Setting, type Settings } from "../config/settings.ts";
import { readNodeRecord } from "../membership/data/node-record.ts";
import { readRemoteSettings } from "../parts/live-settings.ts";
import { namesOfKept } from "../platform/files/atomic-file.ts";
import { isOpenToOthers } from "../platform/files/directory.ts";
import { NodeDirectory } from "../platform/files/node-directory.ts";
import { decodeUtf8 } from "../platform/text.ts";
import { isTrivetError, messageOf } from "../platform/trivet-error.ts";
import { type JoinToken, parseJoinToken } from "../security/keys/join-token.ts";
import { KEYS_FILE } from "../security/keys/kept-keys.ts";
import { parseCertificates } from "../tls/server-trust.ts";
import type { CommandIo, FlagSpec, ParsedArguments } from "./command.ts";

const LIST: readonly string[] = Object.values(SETTINGS)
  .filter(({ kind }) => kind.isList)
  .map(({ name }) => name);

export const SETTING_FLAGS: readonly FlagSpec[] = [
  { name: "config", placeholder: "FILE", doc: "YAML file that can contain any of the settings below" },
  ...Object.values(SETTINGS).map(flagOf),
];

/** What an agent goes by. */
interface AgentSettings {
  readonly settings: Settings;
  /** From the files that the settings name; null if there is none. */
  readonly clusterKey: ReturnType<typeof readClusterKey> | null;
  readonly token: JoinToken | null;
  /** What is wrong with these two, where the node does without, since it has kept the keys of its cluster. */
  readonly faults: readonly ConfigError[];
  readonly sources: SettingsFound["sources"];
  /** The same settings, with others of the fleet. Throws a `ConfigError` if these are not allowed. */
  readonly withRemote: (remote: RemoteSettings) => SettingsFound;
}

/** For an agent with these arguments. Throws a `ConfigError`. */
export async function agentSettings(given: ParsedArguments, env: CommandIo["env"]): Promise<AgentSettings> {
  const names = ["config", ...Object.values(SETTINGS).map(({ name }) => name)];
  const valueGiven = (name: string): string | readonly string[] | undefined =>
    LIST.includes(name) ? given.list(name) : given.text(name);
  const service = serviceOf(env);
  type Known = Pick<Machine, "cluster" | "brokers" | "isNetworked">;
  const load = (known: Known, remote: RemoteSettings = {}): SettingsFound =>
    loadSettings({
      remote,
      flags: Object.fromEntries(names.filter(given.has).map((name) => [name, valueGiven(name)])),
      env,
      readFile: (path) => decodeUtf8(readFileSync(path)),
      machine: { hostname: hostname(), hasKeys, ...service, ...known },
    });
  const { settings: first } = load({});
  const faults: ConfigError[] = [];
  const unlessKept = <T>(read: () => T): T | null => {
    try {
      return read();
    } catch (error) {
      if (!(error instanceof ConfigError && hasKeys(first.data))) throw error;
      faults.push(error);
      return null;
    }
  };
  const token = unlessKept(() => readJoinToken(first));
  // A node without keys has met nobody yet: it goes where its token is from.
  const invited = hasKeys(first.data) ? undefined : token?.cluster;
  const cluster = invited ?? (await keptClusterName(first.data)) ?? token?.cluster;
  const isSealed = first.key !== null || token !== null || hasKeys(first.data);
  const known = {
    ...(cluster && { cluster }),
    isNetworked: service.runtimeDirectory !== undefined && isSealed,
  };
  const { settings: own } = load(known);
  // One that is left over from another cluster is not used, nor are its brokers.
  const all = token?.cluster === own.cluster ? { ...known, brokers: token.brokers } : known;
  const withRemote = (remote: RemoteSettings): SettingsFound => load(all, remote);
  const { settings, sources } = withKept(withRemote, await readRemoteSettings(own.data));
  if (token !== null && !hasKeys(settings.data) && token.cluster !== settings.cluster)
    throw otherCluster(token, settings);
  const { key } = settings;
  return {
    settings,
    clusterKey: key === null ? null : unlessKept(() => readClusterKey(key)),
    token,
    faults,
    sources,
    withRemote,
  };
}

/** Those of the fleet may not fit what the box is started with now: it starts all the same. */
function withKept(withRemote: AgentSettings["withRemote"], kept: RemoteSettings): SettingsFound {
  try {
    return withRemote(kept);
  } catch (error) {
    if (!(error instanceof ConfigError)) throw error;
    return withRemote({});
  }
}

function flagOf(setting: Setting<unknown>): FlagSpec {
  const { name, kind, doc } = setting;
  const shown = (kind.format ?? formatDefault)(setting.defaultOf({ hostname: "" }));
  const suffix = name === "name" || shown === "" ? "" : ` (default ${shown})`;
  return { name, placeholder: kind.placeholder, isList: kind.isList, doc: `${doc}${suffix}` };
}

export function formatDefault(value: unknown): string {
  if (Array.isArray(value)) return value.join(",");
  if (typeof value === "object" && value !== null) return Object.values(value).join(":");
  return String(value ?? "");
}

/** True for a data directory with cluster keys: such a node needs neither a key file nor a token. */
function hasKeys(dataPath: string): boolean {
  return namesOfKept(join(dataPath, KEYS_FILE)).some((path) => existsSync(path));
}

function otherCluster(token: JoinToken, { cluster }: Settings): ConfigError {
  const allowed = `the join token is for cluster ${token.cluster}. Omit --cluster`;
  return new ConfigError([{ setting: "cluster", source: "--cluster", found: cluster, allowed }]);
}

/** What systemd passes to this service (systemd.exec(5)): of LoadCredential= what we know, and the first RuntimeDirectory=. */
function serviceOf(
  env: CommandIo["env"],
): Pick<Machine, "keyCredential" | "tokenCredential" | "siteCredential" | "runtimeDirectory"> {
  const credential = (name: string): string | null => {
    const path = join(env["CREDENTIALS_DIRECTORY"] ?? "", name);
    return env["CREDENTIALS_DIRECTORY"] && existsSync(path) ? path : null;
  };
  const [keyCredential, tokenCredential, siteCredential] = ["key", "token", "site"].map((name) =>
    credential(`trivet-${name}`),
  );
  const [runtimeDirectory = ""] = (env["RUNTIME_DIRECTORY"] ?? "").split(":");
  return {
    ...(keyCredential && { keyCredential }),
    ...(tokenCredential && { tokenCredential }),
    ...(siteCredential && { siteCredential }),
    ...(runtimeDirectory && { runtimeDirectory }),
  };
}

/** The cluster key in this file. Throws a `ConfigError` if there is none, which does not show what is there instead. */
export function readClusterKey(path: string): { readonly key: Uint8Array; readonly isOpenToOthers: boolean } {
  const fail = (found: string, allowed: string, source = path): never => {
    throw new ConfigError([{ setting: "key", source, found, allowed }]);
  };
  try {
    const text = readFileSync(path, "latin1");
    const key = parseClusterKey(text);
    const allowed = "a cluster key must be 32 bytes, in hex or base64. Generate one with `trivet key`";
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

/** Null if there is none. Throws a `ConfigError` that does not show what is there instead. */
function readJoinToken({ token, tokenFile }: Pick<Settings, "token" | "tokenFile">): JoinToken | null {
  if (token === null && tokenFile === null) return null;
  const [setting, source] = token === null ? ["token-file", `${tokenFile}`] : ["token", "--token"];
  const fail = (found: string): never => {
    const allowed = "it must be a join token from `trivet token create`";
    throw new ConfigError([{ setting, source, found, allowed }]);
  };
  let text = token ?? "";
  try {
    if (token === null && tokenFile !== null) text = readFileSync(tokenFile, "latin1");
  } catch (error) {
    return fail(`an error (${messageOf(error)})`);
  }
  return parseJoinToken(text) ?? fail(`an invalid token (${text.trim().length} characters)`);
}

/** Of the cluster that the data in this directory belongs to; undefined if there is none, or it cannot be read, which the agent then finds. */
export async function keptClusterName(dataPath: string): Promise<string | undefined> {
  if (!existsSync(dataPath)) return undefined;
  try {
    const record = await readNodeRecord(await NodeDirectory.open(dataPath));
    return record?.clusterId == null ? undefined : (record.clusterName ?? undefined);
  } catch (error) {
    if (isTrivetError(error) || (error instanceof Error && "code" in error)) return undefined;
    throw error;
  }
}

/** The certificates in this file as PEM, without its other blocks. Throws a `ConfigError` if there is none, or one is damaged. */
export function readAuthorities(path: string): string {
  try {
    const certificates = parseCertificates(readFileSync(path, "latin1"));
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

/** The key in the text of a key file; undefined if it is not 32 bytes as 64 hexadecimal digits or as base64 (RFC 4648, 4). */
export function parseClusterKey(text: string): Uint8Array | undefined {
  const word = text.trim();
  if (HEX.test(word)) return Buffer.from(word, "hex");
  return BASE64.test(word) ? Buffer.from(word, "base64") : undefined;
}
