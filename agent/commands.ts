import {
  type Command,
  type CommandGroup,
  JSON_FLAG,
  type ParsedArguments,
  printResult,
} from "./cli/command.ts";
import type { HelpSection } from "./cli/help-text.ts";
import { VERSION } from "./platform/version.ts";

interface Section extends Omit<HelpSection, "commands"> {
  /** Loads each command, by its name. Loading all of them would take longer than most commands run, and an agent would keep them for years. */
  readonly commands: Readonly<Record<string, () => Promise<Command | CommandGroup>>>;
}

const versionCommand: Command = {
  name: "version",
  summary: "print the version",
  flags: [JSON_FLAG],
  run: async (args) => {
    printResult(args, { version: VERSION }, `trivet ${VERSION}`);
  },
};

/** All commands, in the order in which the help lists them. */
const SECTIONS: readonly Section[] = [
  {
    title: "Everyday",
    commands: {
      status: async () => (await import("./cli/commands/status.ts")).statusCommand,
      doctor: async () => (await import("./cli/doctor/doctor.ts")).doctorCommand,
      logs: async () => (await import("./cli/commands/logs.ts")).logsCommand,
      node: async () => (await import("./cli/commands/node.ts")).nodeCommand,
      score: async () => (await import("./cli/commands/score.ts")).scoreCommand,
      config: async () => (await import("./cli/commands/config.ts")).configCommand,
      agent: async () => (await import("./cli/commands/agent.ts")).agentCommand,
      dev: async () => (await import("./cli/dev/dev.ts")).devCommand,
      version: async () => versionCommand,
      completion: async () => (await import("./cli/help-text.ts")).completionCommand(loadVisibleCommands),
    },
  },
  {
    title: "Data",
    commands: {
      sql: async () => (await import("./cli/commands/sql.ts")).sqlCommand,
      import: async () => (await import("./cli/commands/import.ts")).importCommand,
      capture: async () => (await import("./cli/commands/capture.ts")).captureCommand,
      backup: async () => (await import("./desk/commands/backup.ts")).backupCommand,
      restore: async () => (await import("./cli/commands/restore.ts")).restoreCommand,
      recover: async () => (await import("./cli/commands/recovery.ts")).recoverCommand,
    },
  },
  {
    title: "Kubernetes",
    commands: {
      kubectl: async () => (await import("./cli/commands/kubernetes.ts")).kubectlCommand,
      kubeconfig: async () => (await import("./cli/commands/kubernetes.ts")).kubeconfigCommand,
      image: async () => (await import("./cli/commands/kubernetes.ts")).imageCommand,
      volume: async () => (await import("./cli/commands/volume.ts")).volumeCommand,
      addon: async () => (await import("./cli/commands/addon.ts")).addonCommand,
    },
  },
  {
    title: "Fleet",
    commands: {
      app: async () => (await import("./desk/commands/app.ts")).appCommand,
      table: async () => (await import("./desk/commands/table.ts")).tableCommand,
      fleet: async () => (await import("./desk/commands/fleet.ts")).fleetCommand,
      site: async () => (await import("./desk/commands/site.ts")).siteCommand,
      card: async () => (await import("./desk/commands/card.ts")).cardCommand,
      rollout: async () => (await import("./desk/commands/rollout.ts")).rolloutCommand,
      update: async () => (await import("./desk/commands/update.ts")).updateCommand,
    },
  },
  {
    title: "Security",
    commands: {
      key: async () => (await import("./cli/commands/key.ts")).keyCommand,
      token: async () => (await import("./cli/commands/token.ts")).tokenCommand(createDeviceToken),
      grant: async () => (await import("./desk/commands/grant.ts")).grantCommand,
    },
  },
  {
    title: "Run by systemd and hooks",
    isHidden: true,
    commands: {
      installer: async () => (await import("./cli/commands/installer.ts")).installerCommand,
      "kubernetes-host": async () => (await import("./cli/commands/kubernetes.ts")).kubernetesHostCommand,
      hook: async () => (await import("./cli/commands/hook.ts")).hookCommand,
    },
  },
];

export function loadSections(): Promise<readonly HelpSection[]> {
  return Array.fromAsync(SECTIONS, async (section) => ({
    ...section,
    commands: await Array.fromAsync(Object.values(section.commands), (load) => load()),
  }));
}

/** Resolves with only the command called `name`, or with all commands if there is no such command. */
export async function loadCommands(name = ""): Promise<CommandGroup["subcommands"]> {
  const loaders = new Map(SECTIONS.flatMap(({ commands }) => Object.entries(commands)));
  const load = loaders.get(name);
  if (load !== undefined) return [await load()];
  return (await loadSections()).flatMap(({ commands }) => commands);
}

async function loadVisibleCommands(): Promise<CommandGroup["subcommands"]> {
  return (await loadSections()).flatMap(({ commands, isHidden }) => (isHidden ? [] : commands));
}

async function createDeviceToken(args: ParsedArguments): Promise<void> {
  return (await import("./desk/commands/device-token.ts")).createDeviceToken(args);
}
