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
import { appCommand } from "./desk/commands/app.ts";
import { withDeskCommands } from "./desk/commands/backup.ts";
import { cardCommand } from "./desk/commands/card.ts";
import { createDeviceToken } from "./desk/commands/device-token.ts";
import { fleetCommand } from "./desk/commands/fleet.ts";
import { grantCommand } from "./desk/commands/grant.ts";
import { rolloutCommand } from "./desk/commands/rollout.ts";
import { siteCommand } from "./desk/commands/site.ts";
import { tableCommand } from "./desk/commands/table.ts";
import { updateCommand } from "./desk/commands/update.ts";
import { VERSION } from "./platform/version.ts";

const versionCommand: Command = {
  name: "version",
  summary: "print the version",
  flags: [JSON_FLAG],
  run: async (args) => {
    printResult(args, { version: VERSION }, `trivet ${VERSION}`);
  },
};

/** All commands, in the order in which the help lists them. */
export const SECTIONS: readonly HelpSection[] = [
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
      completionCommand(() => SECTIONS.flatMap(({ commands, isHidden }) => (isHidden ? [] : commands))),
    ],
  },
  {
    title: "Data",
    commands: [
      sqlCommand,
      importCommand,
      captureCommand,
      withDeskCommands(backupCommand),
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
      appCommand,
      tableCommand,
      fleetCommand,
      siteCommand,
      cardCommand,
      rolloutCommand,
      updateCommand,
    ],
  },
  {
    title: "Security",
    commands: [keyCommand, tokenCommand(createDeviceToken), grantCommand],
  },
  {
    title: "Run by systemd and hooks",
    isHidden: true,
    commands: [installerCommand, kubernetesHostCommand, hookCommand],
  },
];

export const COMMANDS: CommandGroup["subcommands"] = SECTIONS.flatMap(({ commands }) => commands);
