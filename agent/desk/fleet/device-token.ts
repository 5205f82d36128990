import { type Output, printNote, UsageError } from "../../cli/command.ts";
import { hashAccessToken, newAccessToken, parseTokenName } from "../../core/security/access-tokens.ts";
import type { DEVICE_ROLES } from "../../protocol/documents/fleet-document.ts";
import { editDocument } from "./directory/document-file.ts";

export interface DeviceTokenRequest {
  readonly name: string;
  /** The document's file. */
  readonly path: string;
  readonly role: (typeof DEVICE_ROLES)[number];
  readonly topics: readonly string[];
  readonly share?: number;
  readonly passwordHash?: string;
}

/** Creates a token for MQTT devices, and writes its hash into a document file. The output is the token. With a password, there is none. */
export async function addDeviceToken(request: DeviceTokenRequest): Promise<Output> {
  const { name, path, role, topics, share, passwordHash } = request;
  const token = newAccessToken(name);
  if (parseTokenName(token) !== name)
    throw new UsageError("The token's name must be 1 to 63 letters, digits, dots, dashes or underscores");
  const entry = {
    hash: passwordHash ?? hashAccessToken(token),
    role,
    topics,
    ...(share !== undefined && { share }),
  };
  await editDocument(path, (document) => {
    if (document.tokens && Object.hasOwn(document.tokens, name))
      throw new UsageError(
        `${path} already has a token ${name}. To replace that token, delete it there first`,
      );
    return { ...document, tokens: { ...document.tokens, [name]: entry } };
  });
  const added = `Added ${name} to ${path}. It works once you have published that file.`;
  if (passwordHash !== undefined) return { result: { name }, text: added };
  printNote(added);
  return { result: { name, token }, text: token };
}
