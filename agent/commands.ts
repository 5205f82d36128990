import { type Command, type CommandGroup, JSON_FLAG, printResult } from "./cli/command.ts";
import { addonCommand } from "./cli/commands/addon.ts";
import { agentCommand } from "./cli/commands/agent.ts";
import { captureCommand } from "./cli/commands/capture.ts";
import { configCommand } from "./cli/commands/config.ts";
import { installerCommand } from "./cli/commands/installer.ts";
import { authorityCommand, keyCommand } from "./cli/commands/key.ts";
import {
  imageCommand,
  kubeconfigCommand,
  kubectlCommand,
  kubernetesHostCommand,
  recoveryKeyCommand,
} from "./cli/commands/kubernetes.ts";
import { logsCommand, restartCommand } from "./cli/commands/logs.ts";
import { nodeCommand } from "./cli/commands/node.ts";
import { backupCommand, recoverCommand, restoreCommand } from "./cli/commands/recovery.ts";
import { scoreCommand } from "./cli/commands/score.ts";
import { importCommand, sqlCommand } from "./cli/commands/sql.ts";
import { statusCommand } from "./cli/commands/status.ts";
import { accessCommand, tokenCommand } from "./cli/commands/token.ts";
import { firmwareCommand } from "./cli/commands/update.ts";
import { devCommand } from "./cli/dev/dev.ts";
import { doctorCommand } from "./cli/doctor/doctor.ts";
import { completionCommand, type HelpSection } from "./cli/help-text.ts";
import { cardCommand } from "./head-office/commands/card.ts";
import { fleetCommand } from "./head-office/commands/fleet.ts";
import { artifactCommand } from "./head-office/commands/update.ts";
import { channelCommand } from "./head-office/commands/update-publish.ts";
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
      restartCommand,
      scoreCommand,
      configCommand,
      agentCommand,
      devCommand,
      versionCommand,
      completionCommand(() => COMMANDS),
    ],
  },
  {
    title: "Data",
    commands: [sqlCommand, importCommand, captureCommand, backupCommand, restoreCommand, recoverCommand],
  },
  { title: "Kubernetes", commands: [kubectlCommand, kubeconfigCommand, imageCommand, addonCommand] },
  { title: "Fleet", commands: [fleetCommand, cardCommand, artifactCommand, channelCommand, firmwareCommand] },
  {
    title: "Security",
    commands: [keyCommand, tokenCommand, accessCommand, authorityCommand, recoveryKeyCommand],
  },
  { title: "Started by systemd", isHidden: true, commands: [installerCommand, kubernetesHostCommand] },
];

export const COMMANDS: CommandGroup["subcommands"] = SECTIONS.flatMap(({ commands }) => commands);
