import {
  type Command,
  type CommandGroup,
  JSON_FLAG,
  type ParsedArguments,
  printResult,
  type TopLevel,
} from "./cli/command.ts";
import type { HelpSection } from "./cli/help-text.ts";
import { VERSION } from "./platform/version.ts";

interface Entry {
  readonly summary: string;
  /** Loading all commands would take longer than most of them run, and an agent would keep them for years. */
  readonly load: () => Promise<TopLevel<Command> | TopLevel<CommandGroup>>;
}

interface Section extends HelpSection {
  readonly commands: Readonly<Record<string, Entry>>;
}

const versionCommand: TopLevel<Command> = {
  name: "version",
  flags: [JSON_FLAG],
  run: async (args) => {
    printResult(args, { version: VERSION }, `trivet ${VERSION}`);
  },
};

/** All commands, in the order in which the help lists them. */
export const SECTIONS: readonly Section[] = [
  {
    title: "Everyday",
    commands: {
      status: {
        summary: "show the state of the cluster, as one node sees it",
        load: async () => (await import("./cli/commands/status.ts")).statusCommand,
      },
      doctor: {
        summary: "check this box and its network, and say what to fix",
        load: async () => (await import("./cli/doctor/doctor.ts")).doctorCommand,
      },
      logs: {
        summary: "print or search the log of a box's agent",
        load: async () => (await import("./cli/commands/logs.ts")).logsCommand,
      },
      node: {
        summary: "list, inspect, restart or remove nodes, or transfer leadership",
        load: async () => (await import("./cli/commands/node.ts")).nodeCommand,
      },
      score: {
        summary: "show how suitable this box is for storing data, and how to improve it",
        load: async () => (await import("./cli/commands/score.ts")).scoreCommand,
      },
      config: {
        summary: "print or validate an agent's settings, or show the cluster's time zone",
        load: async () => (await import("./cli/commands/config.ts")).configCommand,
      },
      agent: {
        summary: "run this box's agent",
        load: async () => (await import("./cli/commands/agent.ts")).agentCommand,
      },
      dev: {
        summary: "run a local development cluster, one process per node",
        load: async () => (await import("./cli/dev/dev.ts")).devCommand,
      },
      version: {
        summary: "print the version",
        load: async () => versionCommand,
      },
      completion: {
        summary: "print a shell script that completes commands and flags",
        load: async () => (await import("./cli/help-text.ts")).completionCommand(loadVisibleCommands),
      },
    },
  },
  {
    title: "Data",
    commands: {
      sql: {
        summary: "run SQL on the cluster, from the command line, standard input or a prompt",
        load: async () => (await import("./cli/commands/sql.ts")).sqlCommand,
      },
      import: {
        summary: "load a CSV file into a table",
        load: async () => (await import("./cli/commands/import.ts")).importCommand,
      },
      capture: {
        summary: "put a table's changes into the stream",
        load: async () => (await import("./cli/commands/capture.ts")).captureCommand,
      },
      backup: {
        summary: "make, list, check and prune backups",
        load: async () => (await import("./desk/commands/backup.ts")).backupCommand,
      },
      restore: {
        summary: "replace the SQL tables, an app's volumes or all data with a backup",
        load: async () => (await import("./cli/commands/restore.ts")).restoreCommand,
      },
      recover: {
        summary: "recover from a lost quorum by removing the lost voters",
        load: async () => (await import("./cli/commands/recovery.ts")).recoverCommand,
      },
    },
  },
  {
    title: "Kubernetes",
    commands: {
      kubectl: {
        summary: "run kubectl against this box's API server (needs root), or against a site's",
        load: async () => (await import("./cli/commands/kubernetes.ts")).kubectlCommand,
      },
      kubeconfig: {
        summary: "print a kubeconfig with a new client certificate (run as root on a box)",
        load: async () => (await import("./cli/commands/kubernetes.ts")).kubeconfigCommand,
      },
      image: {
        summary: "load container images into Kubernetes without a registry",
        load: async () => (await import("./cli/commands/kubernetes.ts")).imageCommand,
      },
      volume: {
        summary: "list the apps' volumes, and decide about lost ones and old copies",
        load: async () => (await import("./cli/commands/volume.ts")).volumeCommand,
      },
      addon: {
        summary: "list, enable or disable Kubernetes add-ons",
        load: async () => (await import("./cli/commands/addon.ts")).addonCommand,
      },
    },
  },
  {
    title: "Fleet",
    commands: {
      app: {
        summary: "deploy, watch and roll back the apps that run in the sites' Kubernetes",
        load: async () => (await import("./desk/commands/app.ts")).appCommand,
      },
      table: {
        summary: "publish SQL tables that head office owns, such as a price list",
        load: async () => (await import("./desk/commands/table.ts")).tableCommand,
      },
      fleet: {
        summary: "create a fleet of sites, configure them, and collect their health and data",
        load: async () => (await import("./desk/commands/fleet.ts")).fleetCommand,
      },
      site: {
        summary: "add sites to a fleet, connect to one, or replace its credentials",
        load: async () => (await import("./desk/commands/site.ts")).siteCommand,
      },
      card: {
        summary: "prepare a freshly flashed card, so that its box sets itself up at the first boot",
        load: async () => (await import("./desk/commands/card.ts")).cardCommand,
      },
      rollout: {
        summary: "publish a change to the fleet's document in steps, or undo it",
        load: async () => (await import("./desk/commands/rollout.ts")).rolloutCommand,
      },
      update: {
        summary: "pack and sign software, and install it on a fleet or on this box",
        load: async () => (await import("./desk/commands/update.ts")).updateCommand,
      },
    },
  },
  {
    title: "Security",
    commands: {
      key: {
        summary: "create keys and certificates, and manage the cluster key and the recovery key",
        load: async () => (await import("./cli/commands/key.ts")).keyCommand,
      },
      token: {
        summary: "manage the tokens that let in people, programs, devices and new nodes",
        load: async () => (await import("./cli/commands/token.ts")).tokenCommand(createDeviceToken),
      },
      grant: {
        summary: "manage who has remote access to sites",
        load: async () => (await import("./desk/commands/grant.ts")).grantCommand,
      },
    },
  },
  {
    title: "Run by systemd and hooks",
    isHidden: true,
    commands: {
      installer: {
        summary: "run firmware hooks for signed artifacts, as root; systemd starts it",
        load: async () => (await import("./cli/commands/installer.ts")).installerCommand,
      },
      "kubernetes-host": {
        summary: "run the agent's root helper for Kubernetes (started by systemd)",
        load: async () => (await import("./cli/commands/kubernetes.ts")).kubernetesHostCommand,
      },
      hook: {
        summary: "check that an update has broken nothing on this box (run by its hooks)",
        load: async () => (await import("./cli/commands/hook.ts")).hookCommand,
      },
    },
  },
];

interface LoadedSection extends Omit<Section, "commands"> {
  readonly commands: CommandGroup["subcommands"];
}

export function loadSections(): Promise<readonly LoadedSection[]> {
  return Array.fromAsync(SECTIONS, async (section) => ({
    ...section,
    commands: await Array.fromAsync(Object.values(section.commands), loadEntry),
  }));
}

/** Resolves with only the command called `name`, or with all commands if there is no such command. */
export async function loadCommands(name = ""): Promise<CommandGroup["subcommands"]> {
  const entries = new Map(SECTIONS.flatMap(({ commands }) => Object.entries(commands)));
  const entry = entries.get(name);
  if (entry !== undefined) return [await loadEntry(entry)];
  return (await loadSections()).flatMap(({ commands }) => commands);
}

async function loadEntry({ summary, load }: Entry): Promise<Command | CommandGroup> {
  return { ...(await load()), summary };
}

async function loadVisibleCommands(): Promise<CommandGroup["subcommands"]> {
  return (await loadSections()).flatMap(({ commands, isHidden }) => (isHidden ? [] : commands));
}

async function createDeviceToken(args: ParsedArguments): Promise<void> {
  return (await import("./desk/commands/device-token.ts")).createDeviceToken(args);
}
