import { FAILSAFE_SCHEMA, YAMLException } from "js-yaml";
import { isOverlapping } from "./address-range.ts";
import { ConfigError, type ConfigProblem, didYouMean } from "./config-error.ts";
import { parseYaml } from "./parse-yaml.ts";
import { isLoopbackHost } from "./setting-kind.ts";
import { type Machine, SETTINGS, type Setting, type Settings, variableOf } from "./settings.ts";

export interface SettingsInput {
  /** The command-line flags, keyed by name without the leading dashes. `config` names the YAML file. */
  readonly flags: Readonly<Record<string, string | readonly string[] | undefined>>;
  readonly env: Readonly<Record<string, string | undefined>>;
  /** Throws the same errors as `fs.readFileSync`. */
  readonly readFile: (path: string) => string;
  readonly machine: Machine;
  /** Settings from the fleet operator. Local settings take precedence over them. */
  readonly remote?: RemoteSettings;
}

/** Settings from the fleet, under the same keys as in the YAML file. `origin` names the part of the documents that set the value. */
export type RemoteSettings = Readonly<Record<string, { readonly value: unknown; readonly origin: string }>>;

export interface SettingsFound {
  readonly settings: Settings;
  /** The source of each key of `Settings`: `--http`, `TRIVET_HTTP`, `http in /etc/trivet.yaml`, `fleet rule` or `default`. */
  readonly sources: ReadonlyMap<string, string>;
}

interface RawValue {
  readonly source: string;
  readonly value: unknown;
}

/**
 * Reads, merges and validates all settings. The precedence is: flag, `TRIVET_*` variable, YAML file, fleet, default. An empty
 * variable counts as unset. Throws a `ConfigError` that lists every problem.
 */
export function loadSettings(input: SettingsInput): SettingsFound {
  const problems: ConfigProblem[] = [];
  const { remote = {} } = input;
  const path = textFlag(input.flags["config"]) ?? (input.env["TRIVET_CONFIG"] || undefined);
  const file = path === undefined ? {} : readSettingsFile(path, input.readFile, problems);

  const find = ({ name, fileKey = name }: Setting<unknown>): RawValue | undefined => {
    const flag = input.flags[name];
    if (flag !== undefined) return { source: `--${name}`, value: flag };
    const variable = variableOf(name);
    if (input.env[variable]) return { source: variable, value: input.env[variable] };
    if (Object.hasOwn(file, fileKey)) return { source: `${fileKey} in ${path}`, value: file[fileKey] };
    const sent = remote[fileKey];
    return sent && { source: sent.origin, value: sent.value };
  };

  const known: readonly Setting<unknown>[] = Object.values(SETTINGS);
  const names = known.map(({ name, fileKey = name }) => fileKey);
  for (const key of Object.keys(file).filter((key) => !names.includes(key))) {
    const allowed = `there is no such setting${didYouMean(key, names)}`;
    problems.push({ setting: key, source: `${path}`, found: `the key ${quote(key)}`, allowed });
  }

  const sources = new Map<string, string>();
  const entries = Object.entries(SETTINGS).map(([key, setting]: [string, Setting<unknown>]) => {
    const { name, kind, defaultOf, isSecret } = setting;
    const raw = find(setting);
    sources.set(key, raw?.source ?? "default");
    if (!raw) return [key, defaultOf(input.machine)] as const;
    const value = kind.parse(raw.value);
    if (value === undefined) {
      const found = isSecret ? `an invalid value for ${name}` : quote(raw.value);
      problems.push({ setting: name, source: raw.source, found, allowed: kind.allowed });
    }
    return [key, value] as const;
  });
  if (problems.length > 0) throw new ConfigError(problems);

  // The cast is safe, because every value came from its setting's `parse` or default, and both are typed in the table.
  const settings = Object.fromEntries(entries) as Settings;
  const hasKeys = input.machine.hasKeys?.(settings.data) === true;
  const conflicts = findConflicts(settings, hasKeys, (key) => {
    const source = sources.get(key) ?? "default";
    return source === "default" ? `${SETTINGS[key].name} (default)` : source;
  });
  if (conflicts.length > 0) throw new ConfigError(conflicts);
  return { settings, sources };
}

/** Checks the constraints that involve more than one setting. */
function findConflicts(
  settings: Settings,
  hasKeys: boolean,
  sourceOf: (key: keyof Settings) => string,
): ConfigProblem[] {
  const problems: ConfigProblem[] = [];
  const report = (key: keyof Settings, found: string, allowed: string): void => {
    problems.push({ setting: SETTINGS[key].name, source: sourceOf(key), found, allowed });
  };

  const electionMsMin = 3 * settings.heartbeatMs;
  if (settings.electionTimeoutMs < electionMsMin) {
    const allowed = `the value must be at least 3 heartbeat intervals (3 x ${settings.heartbeatMs} = ${electionMsMin} milliseconds)`;
    report("electionTimeoutMs", `${settings.electionTimeoutMs}`, allowed);
  }
  if (settings.electionTimeoutMsMax < settings.electionTimeoutMs) {
    const allowed = `the value must be at least the election timeout (${settings.electionTimeoutMs} milliseconds)`;
    report("electionTimeoutMsMax", `${settings.electionTimeoutMsMax}`, allowed);
  }
  for (const key of ["requestTimeoutMs", "queryTimeoutMs"] as const) {
    if (settings[key] <= settings.requestTimeoutMsMax) continue;
    report(key, `${settings[key]}`, `request-timeout-max-ms allows at most ${settings.requestTimeoutMsMax}`);
  }
  const { kubernetesClusterCidr: pods, kubernetesServiceCidr: services } = settings;
  if (isOverlapping(pods, services)) {
    const allowed = `the range must not overlap that of the pods, ${pods} from ${sourceOf("kubernetesClusterCidr")}`;
    report("kubernetesServiceCidr", quote(services), allowed);
  }

  // The local network is not trusted, so traffic that is neither encrypted nor authenticated must stay on this machine.
  const needsLoopback =
    "the address must be loopback (127.0.0.1, [::1], localhost). For network access, use --https";
  if (!isLoopbackHost(settings.http.host)) report("http", quote(settings.http.host), needsLoopback);
  if ((settings.httpsCert === null) !== (settings.httpsKey === null))
    report("httpsCert", "only one file", "https-cert and https-key must be set together");
  if (settings.key !== null || settings.token !== null || settings.tokenFile !== null || hasKeys)
    return problems;

  // The agent will use a provisional key, which no other node or client knows.
  const getKey = "Create one with `trivet key create` and pass it with --key, or use a join token";
  const needsKey = `only loopback addresses (127.0.0.1, [::1], localhost) are allowed without a cluster key. ${getKey}`;
  for (const key of ["mqtt", "https", "etcd", "deviceMqtt"] as const) {
    const host = settings[key]?.host;
    if (host && !isLoopbackHost(host)) report(key, quote(host), needsKey);
  }
  if (settings.https !== null && settings.httpsCert === null && isLoopbackHost(settings.https.host))
    report("https", quote(settings.https.host), `https needs either https-cert or a cluster key. ${getKey}`);
  const isAlone = `nodes can meet only if they share a cluster key. ${getKey}`;
  const [peer] = settings.peers;
  if (peer) report("peers", quote(peer.url), isAlone);
  if (settings.bootstrapExpect > 1) report("bootstrapExpect", `${settings.bootstrapExpect}`, isAlone);
  return problems;
}

function textFlag(flag: string | readonly string[] | undefined): string | undefined {
  return typeof flag === "string" ? flag : flag?.at(-1);
}

const QUOTE_LENGTH_MAX = 100;

/** Quotes a value for messages and logs. Hides any text before an @, which may be a password. Also hides secret keys from `age-keygen`. */
function quote(found: unknown): string {
  const text = (JSON.stringify(found) ?? String(found))
    .replace(/[^"]*@/g, "...@")
    .replace(/(SECRET-KEY-)\w+/, "$1...");
  return text.length <= QUOTE_LENGTH_MAX ? text : `${text.slice(0, QUOTE_LENGTH_MAX)}...`;
}

const FILE_LENGTH_MAX = 256 * 1024;

/** Reads a YAML mapping of setting names to values. Scalars stay strings, so 08 does not become 8. Errors are added to `problems`. */
function readSettingsFile(
  path: string,
  readFile: (path: string) => string,
  problems: ConfigProblem[],
): Readonly<Record<string, unknown>> {
  const fail = (found: string, allowed: string): Readonly<Record<string, unknown>> => {
    problems.push({ setting: "config", source: path, found, allowed });
    return {};
  };

  let text: string;
  try {
    text = readFile(path);
  } catch (error) {
    return fail(describeError(error), "the config file must be a readable YAML file");
  }
  if (text.length > FILE_LENGTH_MAX) {
    return fail(`${text.length} characters`, `the config file is limited to ${FILE_LENGTH_MAX} characters`);
  }

  let documents: readonly unknown[];
  try {
    documents = parseYaml(text, { maxAliases: 0, schema: FAILSAFE_SCHEMA }).documents;
  } catch (error) {
    return fail(describeError(error), "the config file must be valid YAML 1.2, without aliases");
  }
  if (documents.length > 1)
    return fail(`${documents.length} YAML documents`, "the config file must contain only one document");
  const [value = ""] = documents;
  if (value === "") return {};
  if (typeof value !== "object" || value === null || Array.isArray(value)) {
    return fail(
      "a list or a single value",
      'the config file must map setting names to values, such as "name: shop-1"',
    );
  }
  return Object.fromEntries(Object.entries(value as object));
}

function describeError(error: unknown): string {
  if (!(error instanceof YAMLException)) return error instanceof Error ? error.message : String(error);
  const { reason, mark } = error;
  return mark === undefined ? reason : `${reason} (line ${mark.line + 1}, column ${mark.column + 1})`;
}
