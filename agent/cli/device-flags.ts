import { DEFAULT_SHARE, parseTokenName } from "../core/security/access-tokens.ts";
import { hashPassword } from "../core/security/passwords.ts";
import { type FlagSpec, type ParsedArguments, UsageError } from "./command.ts";
import { readTextFile } from "./read-text-file.ts";

const PASSWORD_LENGTH_MIN = 8;

/** The flags of `trivet token create` that describe a token for MQTT devices. */
export const DEVICE_FLAGS: readonly FlagSpec[] = [
  {
    name: "topics",
    placeholder: "FILTER,...",
    doc: "make the token one for MQTT devices: it works only on these topics, and not for the API",
  },
  {
    name: "share",
    placeholder: "PERCENT",
    doc: `the part of each MQTT limit that the token's clients may use together (default ${DEFAULT_SHARE})`,
  },
  {
    name: "password-file",
    placeholder: "FILE",
    doc: "instead of making a token, let MQTT devices log in with NAME as the user name and the password in this file",
  },
];

/** Throws a `UsageError` if a flag is invalid. */
export async function readDeviceFlags(
  args: ParsedArguments,
): Promise<{ readonly share?: number; readonly passwordHash?: string }> {
  const share = args.text("share");
  const path = args.text("password-file");
  if (share !== undefined && !/^(?:[1-9]\d?|100)$/.test(share))
    throw new UsageError("--share must be a whole number from 1 to 100");
  if (path !== undefined && !args.has("topics"))
    throw new UsageError("--password-file needs --topics, because a password works only for MQTT");
  return {
    ...(share !== undefined && { share: Number(share) }),
    ...(path !== undefined && { passwordHash: await hashPassword(readPassword(path)) }),
  };
}

function readPassword(path: string): Buffer {
  const password = readTextFile(path).replace(/\r?\n$/, "");
  if (password.length < PASSWORD_LENGTH_MIN || /[\r\n]/.test(password) || parseTokenName(password))
    throw new UsageError(
      `${path} must have one line with a password of at least ${PASSWORD_LENGTH_MIN} characters, which is not a token`,
    );
  return Buffer.from(password);
}
