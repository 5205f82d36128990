import { type ParsedArguments, parseChoice } from "../../cli/command.ts";
import { readDeviceFlags } from "../../cli/device-flags.ts";
import { DEVICE_ROLES } from "../../protocol/documents/fleet-document.ts";
import { exclusively } from "../../server/fleet/fleet-file.ts";
import { addDeviceToken, type DeviceTokenRequest } from "../fleet/device-token.ts";
import { DOCUMENT_FILE } from "../fleet/directory/document-file.ts";
import { printOutput } from "./handler.ts";

/** Runs `trivet token create --device`. */
export async function createDeviceToken(args: ParsedArguments): Promise<void> {
  const request = await parseDeviceToken(args);
  printOutput(args, await exclusively(() => addDeviceToken(request)));
}

async function parseDeviceToken(args: ParsedArguments): Promise<DeviceTokenRequest> {
  return {
    ...(await readDeviceFlags(args)),
    name: args.operand,
    path: args.text("document") ?? DOCUMENT_FILE,
    role: parseChoice(args, "role", DEVICE_ROLES) ?? "reader",
    topics: (args.text("topics") ?? "").split(","),
  };
}
