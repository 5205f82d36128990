import { type Command, type CommandGroup, JSON_FLAG, printResult } from "./cli/command.ts";
import { addonCommand } from "./cli/commands/addon.ts";
import { agentCommand } from "./cli/commands/agent.ts";
import { backupCommand } from "./cli/commands/backup.ts";
import { captureCommand } from "./cli/commands/capture.ts";
import { configCommand } from "./cli/commands/config.ts";
import { hookCommand } from "./cli/commands/hook.ts";
import { importCommand } from "./cli/commands/import.ts";
import { installerCommand } from "./cli/commands/installer.ts";
import { keyCommand } from "./cli/commands/key.ts";
import {
  imageCommand,
  kubeconfigCommand,
  kubectlCommand,
  kubernetesHostCommand,
} from "./cli/commands/kubernetes.ts";
import { logsCommand } from "./cli/commands/logs.ts";
import { nodeCommand } from "./cli/commands/node.ts";
import { recoverCommand } from "./cli/commands/recovery.ts";
import { restoreCommand } from "./cli/commands/restore.ts";
import { scoreCommand } from "./cli/commands/score.ts";
import { sqlCommand } from "./cli/commands/sql.ts";
import { statusCommand } from "./cli/commands/status.ts";
import { tokenCommand } from "./cli/commands/token.ts";
import { volumeCommand } from "./cli/commands/volume.ts";
import { devCommand } from "./cli/dev/dev.ts";
import { doctorCommand } from "./cli/doctor/doctor.ts";
import { completionCommand, type HelpSection } from "./cli/help-text.ts";
import type { DESK } from "./desk/commands/desk.ts";
import { VERSION } from "./platform/version.ts";

type Desk = typeof DESK;

interface Section extends Omit<HelpSection, "commands"> {
  /** A function stands for a command that needs head office's code. */
  readonly commands: readonly (Command | CommandGroup | ((desk: Desk) => Command | CommandGroup))[];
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
    commands: [
      statusCommand,
      doctorCommand,
      logsCommand,
      nodeCommand,
      scoreCommand,
      configCommand,
      agentCommand,
      devCommand,
      versionCommand,
      (desk) =>
        completionCommand(() =>
          sectionsWith(desk).flatMap(({ commands, isHidden }) => (isHidden ? [] : commands)),
        ),
    ],
  },
  {
    title: "Data",
    commands: [
      sqlCommand,
      importCommand,
      captureCommand,
      (desk) => desk.withDeskCommands(backupCommand),
      restoreCommand,
      recoverCommand,
    ],
  },
  {
    title: "Kubernetes",
    commands: [kubectlCommand, kubeconfigCommand, imageCommand, volumeCommand, addonCommand],
  },
  {
    title: "Fleet",
    commands: [
      (desk) => desk.app,
      (desk) => desk.table,
      (desk) => desk.fleet,
      (desk) => desk.site,
      (desk) => desk.card,
      (desk) => desk.rollout,
      (desk) => desk.update,
    ],
  },
  {
    title: "Security",
    commands: [
      keyCommand,
      tokenCommand(async (args) => (await loadDesk()).createDeviceToken(args)),
      (desk) => desk.grant,
    ],
  },
  {
    title: "Run by systemd and hooks",
    isHidden: true,
    commands: [installerCommand, kubernetesHostCommand, hookCommand],
  },
];

export async function loadSections(): Promise<readonly HelpSection[]> {
  return sectionsWith(await loadDesk());
}

/** Resolves with all commands, or with only the one called `name` if that can do without head office's code. */
export async function loadCommands(name?: string): Promise<CommandGroup["subcommands"]> {
  for (const entry of SECTIONS.flatMap(({ commands }) => commands))
    if (typeof entry !== "function" && entry.name === name) return [entry];
  return (await loadSections()).flatMap(({ commands }) => commands);
}

async function loadDesk(): Promise<Desk> {
  return (await import("./desk/commands/desk.ts")).DESK;
}

function sectionsWith(desk: Desk): readonly HelpSection[] {
  return SECTIONS.map((section) => ({
    ...section,
    commands: section.commands.map((entry) => (typeof entry === "function" ? entry(desk) : entry)),
  }));
}
