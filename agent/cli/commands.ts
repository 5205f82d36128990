import { VERSION } from "../platform/version.ts";
import { type CommandGroup, JSON_FLAG, printResult } from "./command.ts";
import { addonCommand } from "./commands/addon.ts";
import { agentCommand } from "./commands/agent.ts";
import { artifactCommand } from "./commands/artifact.ts";
import { captureCommand } from "./commands/capture.ts";
import { channelCommand } from "./commands/channel.ts";
import { configCommand } from "./commands/config.ts";
import { firmwareCommand } from "./commands/firmware.ts";
import { fleetCommand } from "./commands/fleet.ts";
import { installerCommand } from "./commands/installer.ts";
import { authorityCommand, keyCommand } from "./commands/keys.ts";
import {
  imageCommand,
  kubeconfigCommand,
  kubectlCommand,
  kubernetesHostCommand,
  recoveryKeyCommand,
} from "./commands/kubernetes.ts";
import { leaveCommand, nodesCommand, removeCommand, transferCommand } from "./commands/nodes.ts";
import { backupCommand, recoverCommand, restoreCommand } from "./commands/recovery.ts";
import { scoreCommand } from "./commands/score.ts";
import { importCommand, sqlCommand, timeZoneCommand } from "./commands/sql.ts";
import { statusCommand } from "./commands/status.ts";
import { accessCommand, tokenCommand } from "./commands/tokens.ts";
import { devCommand } from "./dev/dev.ts";
import { doctorCommand } from "./doctor/doctor.ts";
import { completionCommand } from "./help-text.ts";

const OTHER_COMMANDS: CommandGroup["subcommands"] = [
  agentCommand,
  devCommand,
  statusCommand,
  doctorCommand,
  scoreCommand,
  nodesCommand,
  sqlCommand,
  importCommand,
  captureCommand,
  timeZoneCommand,
  backupCommand,
  restoreCommand,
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
