import { type CommandGroup, JSON_FLAG, printResult } from "./cli/command.ts";
import { addonCommand } from "./cli/commands/addon.ts";
import { agentCommand } from "./cli/commands/agent.ts";
import { captureCommand } from "./cli/commands/capture.ts";
import { configCommand } from "./cli/commands/config.ts";
import { firmwareCommand } from "./cli/commands/firmware.ts";
import { installerCommand } from "./cli/commands/installer.ts";
import { authorityCommand, keyCommand } from "./cli/commands/keys.ts";
import {
  imageCommand,
  kubeconfigCommand,
  kubectlCommand,
  kubernetesHostCommand,
  recoveryKeyCommand,
} from "./cli/commands/kubernetes.ts";
import { hardwareCommand, logsCommand, restartCommand } from "./cli/commands/maintenance.ts";
import { leaveCommand, nodesCommand, removeCommand, transferCommand } from "./cli/commands/nodes.ts";
import { backupCommand, recoverCommand, restoreCommand } from "./cli/commands/recovery.ts";
import { scoreCommand } from "./cli/commands/score.ts";
import { importCommand, sqlCommand, timeZoneCommand } from "./cli/commands/sql.ts";
import { statusCommand } from "./cli/commands/status.ts";
import { accessCommand, tokenCommand } from "./cli/commands/tokens.ts";
import { devCommand } from "./cli/dev/dev.ts";
import { doctorCommand } from "./cli/doctor/doctor.ts";
import { completionCommand } from "./cli/help-text.ts";
import { artifactCommand } from "./head-office/commands/artifact.ts";
import { cardCommand } from "./head-office/commands/card.ts";
import { channelCommand } from "./head-office/commands/channel.ts";
import { fleetCommand } from "./head-office/commands/fleet.ts";
import { VERSION } from "./platform/version.ts";

const OTHER_COMMANDS: CommandGroup["subcommands"] = [
  agentCommand,
  devCommand,
  statusCommand,
  doctorCommand,
  logsCommand,
  scoreCommand,
  hardwareCommand,
  nodesCommand,
  sqlCommand,
  importCommand,
  captureCommand,
  timeZoneCommand,
  backupCommand,
  restoreCommand,
  restartCommand,
  transferCommand,
  leaveCommand,
  removeCommand,
  recoverCommand,
  keyCommand,
  tokenCommand,
  accessCommand,
  authorityCommand,
  artifactCommand,
  firmwareCommand,
  channelCommand,
  fleetCommand,
  cardCommand,
  kubectlCommand,
  kubeconfigCommand,
  imageCommand,
  addonCommand,
  recoveryKeyCommand,
  installerCommand,
  kubernetesHostCommand,
  configCommand,
  {
    name: "version",
    summary: "print the version",
    flags: [JSON_FLAG],
    run: async (args) => {
      printResult(args, { version: VERSION }, `trivet ${VERSION}`);
    },
  },
];
/** All commands, in the order in which the help lists them. */
export const COMMANDS: CommandGroup["subcommands"] = [...OTHER_COMMANDS, completionCommand(OTHER_COMMANDS)];
