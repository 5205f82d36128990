import { formatDefault } from "../../agent/cli/agent-settings.ts";
import { SETTINGS, type Setting, variableOf } from "../../agent/core/config/settings.ts";
import { byTopic, code, codeBlock, joinPage, sentence, type Topic } from "./markdown.ts";
import type { ReferencePage } from "./page.ts";

const INTRODUCTION = [
  `This page lists every setting of the agent, the program that runs on each box: first the [common ones](#common-settings), and then the
[advanced ones](#advanced). All settings are optional. On an installed box, put yours into \`/etc/trivet/trivet.yaml\`, and run \`systemctl restart trivet\`:`,
  codeBlock("yaml", ["name: shop-17", "cluster: shop", "labels: { domain: cabinet-2 }"]),
  "A setting can come from five places. The first place that has a value wins:",
  `1. A flag of \`trivet agent\`, such as \`--log-level debug\`.
2. An environment variable, such as \`TRIVET_LOG_LEVEL=debug\`. An empty variable counts as not set.
3. The YAML file that \`--config\` or \`TRIVET_CONFIG\` names.
4. The documents of a [fleet](../fleet.md), with which you configure many sites from one place. Each entry below says whether a fleet can
    change the setting.
5. The default. Where an entry mentions a "systemd default", that value applies when the agent runs as \`trivet.service\`.`,
  `\`trivet config check\` validates settings without starting an agent, and \`trivet config show --origin\` prints the settings of a running agent
and where each value comes from.`,
  "Write durations as `500ms`, `60s`, `1m30s`, `12h` or `7d`, and sizes as a number of bytes. To give a setting several values, write a\nYAML list, repeat the flag, or separate the values with commas in the variable.",
];

/** The settings that most users need, in the order in which the page shows them. The others follow under "Advanced". */
const COMMON: readonly Setting<unknown>[] = [
  SETTINGS.name,
  SETTINGS.cluster,
  SETTINGS.data,
  SETTINGS.labels,
  SETTINGS.timeZone,
  SETTINGS.logLevel,
  SETTINGS.key,
  SETTINGS.tokenFile,
  SETTINGS.mqtt,
  SETTINGS.peers,
  SETTINGS.voter,
  SETTINGS.http,
  SETTINGS.https,
  SETTINGS.siteAddress,
  SETTINGS.deviceMqtt,
  SETTINGS.capture,
  SETTINGS.backupDirectory,
  SETTINGS.backupTo,
  SETTINGS.backupPassword,
  SETTINGS.kubernetes,
  SETTINGS.addons,
  SETTINGS.siteFile,
  SETTINGS.remoteAccess,
  SETTINGS.updateWindow,
  SETTINGS.updateChannel,
];
const ADVANCED = Object.values<Setting<unknown>>(SETTINGS).filter((setting) => !COMMON.includes(setting));

const TOPICS: readonly Topic[] = [
  { title: "Joining a cluster", names: /^(?:token|peer-|mqtt-|discovery|bootstrap-|certificate-)/ },
  { title: "Elections", names: /heartbeat|^election-/ },
  { title: "The HTTP API", names: /^(?:http|socket|request-|query-|body-)/ },
  { title: "Storage and the stream", names: /^(?:log-retain|disk-|stream-)/ },
  { title: "Backups", names: /^backup-/ },
  { title: "Metrics", names: /^metrics-/ },
  { title: "Kubernetes", names: /^(?:kubernetes-|dns-)/ },
  { title: "The etcd API", names: /^etcd/ },
  { title: "MQTT devices", names: /^device-/ },
  { title: "Fleet and remote access", names: /^(?:fleet-|tunnel-|app-dir|restart-)/ },
  { title: "Updates", names: /^(?:update-|upgrade-|artifact-|installer-)/ },
];

const FROM_FLEET = {
  live: "A fleet can change it, and the change needs no restart.",
  restart: "A fleet can change it, and the change takes effect when the agent restarts.",
  never: "A fleet cannot change it.",
};

const MIB = 1024 * 1024;

export const SETTINGS_PAGE: ReferencePage = {
  path: "docs/reference/settings.md",
  render: () =>
    joinPage("Settings", [
      ...INTRODUCTION,
      "## Common settings",
      ...COMMON.flatMap((setting) => describe(setting, "###")),
      "## Advanced",
      "Most sites never change these settings.",
      ...byTopic(
        TOPICS,
        ADVANCED,
        (settings) => settings.flatMap((setting) => describe(setting, "####")),
        "###",
      ),
    ]),
};

function describe(setting: Setting<unknown>, heading: string): readonly string[] {
  const { name, fileKey = name, kind, doc, remote = "never", isSecret } = setting;
  const facts = [
    `Default: ${describeDefault(setting)}.`,
    sentence(kind.allowed),
    `Flag: ${code(`--${name} ${kind.placeholder}`)}. Variable: ${code(variableOf(name))}.`,
    FROM_FLEET[remote],
    ...(isSecret ? ["The value is a secret, so `trivet config show` hides it."] : []),
  ];
  return [`${heading} ${fileKey}`, sentence(doc), facts.map((fact) => `- ${fact}`).join("\n")];
}

function describeDefault({ name, kind, defaultOf }: Setting<unknown>): string {
  if (name === "name") return "the host name";
  const value = defaultOf({ hostname: "" });
  const shown = (kind.format ?? formatDefault)(value);
  if (shown === "") return "not set";
  if (kind.placeholder !== "BYTES" || typeof value !== "number") return code(shown);
  return `${code(shown)} (${value < MIB ? `${value / 1024} KiB` : `${value / MIB} MiB`})`;
}
