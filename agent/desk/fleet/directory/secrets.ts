import { type KeyObject, randomBytes } from "node:crypto";
import { existsSync } from "node:fs";
import { appendFile } from "node:fs/promises";
import { UsageError } from "../../../cli/command.ts";
import { readTextFile } from "../../../cli/read-text-file.ts";
import { parseSealingKeys } from "../../../protocol/keys/sealing.ts";
import { type KeyFlag, keyFlag, secretPath } from "../../../server/fleet/secret-files.ts";

export const SECRET_MODE = 0o600;
const PASSWORD_BYTES = 24;

/** On the fleet's own server, each running `trivet app` command takes one of these users, which `mosquitto.acl` lists. They have the password of `rollout`. */
export const APP_USERS = Array.from({ length: 8 }, (_, nth) => `rollout-${nth + 1}`);

/** Returns the paths of a site's secrets. `credentials` is the site file, with the site's identity and its login for the broker. */
export function sitePaths(
  site: string,
): Readonly<Record<"credentials" | "clusterKey" | "consolePassword", string>> {
  return {
    credentials: secretPath(`${site}.site`),
    clusterKey: secretPath(`${site}.cluster-key`),
    consolePassword: secretPath(`${site}.console-password`),
  };
}

export const FLEET_KEY = keyFlag("key", "fleet.key", "the key that signs the fleet's documents");
export const GRANT_KEY = keyFlag("grant-key", "grant.key", "the key that signs grants and orders");
/** The key of the person at this desk, and the file with that person's grant. */
export const OWN_KEY = secretPath("operator.key");
export const OWN_GRANT = secretPath("operator.grant");

/** Returns the flag for the key that signs software. Its name is `key` unless the command also takes the fleet's key. */
export function artifactKeyFlag(name: "key" | "artifact-key" = "key"): KeyFlag {
  return keyFlag(name, "artifact.key", "the key that signs artifacts");
}

/** Has the present sealing key, followed by all earlier ones. */
export const SEALING_KEY = secretPath("sealing.key");

/** Throws a `UsageError` if the file is missing or empty. */
export function readSealingKeys(): readonly [KeyObject, ...KeyObject[]] {
  const [current, ...earlier] = parseSealingKeys(readTextFile(SEALING_KEY));
  if (current === undefined) throw new UsageError(`${SEALING_KEY} has no key. Restore it from your backup`);
  return [current, ...earlier];
}

export function newPassword(): string {
  return randomBytes(PASSWORD_BYTES).toString("base64url");
}

/** Adds the site's present cluster key to the list of those that the site has replaced, or has been ordered to replace. */
export async function retireClusterKey(site: string): Promise<void> {
  const path = sitePaths(site).clusterKey;
  const key = readTextFile(path).trim();
  if (!isRetiredKey(site, key))
    await appendFile(`${path}.old`, `${key}\n`, { mode: SECRET_MODE, flush: true });
}

/** True if `retireClusterKey` has listed this key, which is in hex. */
export function isRetiredKey(site: string, key: string): boolean {
  const path = `${sitePaths(site).clusterKey}.old`;
  return existsSync(path) && readTextFile(path).includes(key);
}
