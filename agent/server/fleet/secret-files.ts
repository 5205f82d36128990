import type { KeyObject } from "node:crypto";
import { existsSync } from "node:fs";
import { type FlagSpec, UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { parseSigningKey } from "../../protocol/keys/signature.ts";

/** The private part of a fleet's directory. `trivet fleet init` creates it, and later commands find their keys and passwords in it. */
export const SECRETS = "secrets";

/** The broker users of head office. A second login as the same user ends the first, so commands that run for long have their own. */
export const OFFICE_USERS = ["operator", "rollout", "collector"] as const;
export type OfficeUser = (typeof OFFICE_USERS)[number];

export function secretPath(name: string): string {
  return `${SECRETS}/${name}`;
}

/** A flag that names a private key. Its default is a file in `secrets/`. */
export interface KeyFlag extends FlagSpec {
  readonly defaultPath: string;
  /** Throws a `UsageError` if the file is missing or unreadable, and `refused` if it has no Ed25519 key. */
  read(path?: string): KeyObject;
}

export function keyFlag(name: string, file: string, what: string): KeyFlag {
  const defaultPath = secretPath(file);
  const read = (given?: string): KeyObject => {
    if (given === undefined && !existsSync(defaultPath))
      throw new UsageError(`There is no ${defaultPath} in this directory. Pass ${what} with --${name} FILE`);
    const path = given ?? defaultPath;
    return parseSigningKey(readTextFile(path), path);
  };
  return { name, placeholder: "FILE", doc: `${what} (default ${defaultPath})`, defaultPath, read };
}
export const COLLECTOR_KEY = keyFlag("key", "collector.key", "the collector's key");

/** Holds the `USER:PASSWORD` with which the sites download from an operator's own registry. */
export const REGISTRY_LOGIN_FILE = secretPath("registry.login");

export function passwordPath(user: string): string {
  return secretPath(`${user}.password`);
}

/** Throws a `UsageError` unless the file has exactly one line. */
export function readPassword(path: string): string {
  const password = readTextFile(path).replace(/\r?\n$/, "");
  // Reject control characters, and also a byte order mark, which would become part of the password.
  if (/^[^\p{Cc}\uFEFF]+$/u.test(password)) return password;
  throw new UsageError(`${path} must contain the password on one line, without a byte order mark`);
}
