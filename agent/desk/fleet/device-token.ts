import { type ParsedArguments, parseChoice, printNote, printResult, UsageError } from "../../cli/command.ts";
import { readDeviceFlags } from "../../cli/device-flags.ts";
import { hashAccessToken, newAccessToken, parseTokenName } from "../../core/security/access-tokens.ts";
import { DEVICE_ROLES } from "../../protocol/documents/fleet-document.ts";
import { DOCUMENT_FILE, editDocument } from "./directory/document-file.ts";

/** Creates a token for MQTT devices, writes its hash into a document file, and prints the token. With a password, there is no token. */
export async function createDeviceToken(args: ParsedArguments): Promise<void> {
  const name = args.operand;
  const path = args.text("document") ?? DOCUMENT_FILE;
  const token = newAccessToken(name);
  if (parseTokenName(token) !== name)
    throw new UsageError("The token's name must be 1 to 63 letters, digits, dots, dashes or underscores");
  const { passwordHash, ...share } = await readDeviceFlags(args);
  const entry = {
    hash: passwordHash ?? hashAccessToken(token),
    role: parseChoice(args, "role", DEVICE_ROLES) ?? "reader",
    topics: (args.text("topics") ?? "").split(","),
    ...share,
  };
  await editDocument(path, (document) => {
    if (document.tokens && Object.hasOwn(document.tokens, name))
      throw new UsageError(
        `${path} already has a token ${name}. To replace that token, delete it there first`,
      );
    return { ...document, tokens: { ...document.tokens, [name]: entry } };
  });
  const added = `Added ${name} to ${path}. It works once you have published that file.`;
  if (passwordHash !== undefined) return printResult(args, { name }, added);
  printNote(added);
  printResult(args, { name, token }, token);
}
