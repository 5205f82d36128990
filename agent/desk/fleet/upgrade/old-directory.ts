import { existsSync } from "node:fs";
import { rm } from "node:fs/promises";
import { writeSigningKey } from "../../../cli/commands/key.ts";
import { readTextFile } from "../../../cli/read-text-file.ts";
import { publicKeyOf } from "../../../platform/crypto/identity-key.ts";
import { encryptFor } from "../../../platform/crypto/wrapped-key.ts";
import { replaceFileAt } from "../../../platform/files/atomic-file.ts";
import { formatUrl } from "../../../platform/listen.ts";
import { parseSigningKey, parseTrustedKey } from "../../../protocol/keys/signature.ts";
import { signGrant } from "../../../protocol/tunnel/grant.ts";
import type { Fleet } from "../../../server/fleet/fleet-file.ts";
import { publicPem } from "../../../server/fleet/with-broker.ts";
import { usersOf } from "../../../server/gate/user-name.ts";
import { APP_USERS, artifactKeyFlag, OWN_GRANT, OWN_KEY, SEALING_KEY } from "../directory/secrets.ts";
import { ACL, PASSWORDS } from "../directory/server.ts";
import { WEB_PORT } from "../directory/server-templates.ts";
import { GRANT_FILE, LOGIN_PURPOSE, readGrantKey } from "../grants.ts";
import { decryptOld } from "./old-encryption.ts";

/** Converts the keys, the grants and the logins in a fleet's directory that commit 53a7e0c1 has written. Each step can be repeated. */

export function isOldFleet(fleet: Fleet): boolean {
  return !Object.hasOwn(fleet, "firstArtifactKey");
}

/** Returns `fleet.json` with the fields that have been added since. Throws a `UsageError` if a key is missing. */
export function completeFleet(fleet: Fleet, host: string, grantKeyFile: string | undefined): Fleet {
  const artifactKey = `${artifactKeyFlag().defaultPath}.pem`;
  const grantKey = readGrantKey(grantKeyFile, fleet);
  // The registry takes the place of the old web server, whose port the operator may have changed.
  const updates = URL.parse(fleet.updates ?? "");
  const registry = updates?.hostname === host ? updates.origin : formatUrl("https", host, WEB_PORT);
  return {
    ...fleet,
    registry: fleet.hasServer ? registry : null,
    firstArtifactKey: publicPem(parseTrustedKey(readTextFile(artifactKey), artifactKey)),
    // Ed25519 is deterministic, so these are the signatures that the people have.
    grants: fleet.grants.map((grant) => {
      const { isRevoked: _, signatures, ...terms } = grant;
      const signed = JSON.parse(signGrant({ ...terms, fleet: fleet.fleet }, grantKey));
      return { ...grant, signatures: signatures ?? signed.signatures };
    }),
  };
}

export async function addSealingKey(): Promise<void> {
  if (existsSync(SEALING_KEY)) return;
  await writeSigningKey(SEALING_KEY);
  await rm(`${SEALING_KEY}.pem`);
}

/** Puts the expiry of each person's grant into the names of that person's users, and adds the users of `trivet app`. No password changes. */
export async function convertLogins({ grants }: Fleet): Promise<void> {
  const lines = readTextFile(PASSWORDS).matchAll(/^([^:\n]+):(.*)$/gm);
  const hashes = new Map(lines.map(([, user = "", hash = ""]) => [user, hash]));
  let acl = readTextFile(ACL);
  for (const grant of new Map(grants.map((each) => [each.name, each])).values())
    for (const [nth, user] of usersOf(grant).entries()) {
      const oldUser = `${grant.name}@${nth + 1}`;
      const hash = hashes.get(oldUser);
      hashes.delete(oldUser);
      if (hash === undefined || grant.isRevoked || hashes.has(user)) continue;
      hashes.set(user, hash);
      acl = acl.replace(`\nuser ${oldUser}\n`, `\nuser ${user}\n`);
    }
  const rollout = hashes.get("rollout");
  if (rollout !== undefined) for (const user of APP_USERS) hashes.getOrInsert(user, rollout);
  // The access list comes first, because the server reloads both files when the passwords change.
  await replaceFileAt(ACL, acl);
  await replaceFileAt(PASSWORDS, Array.from(hashes, ([user, hash]) => `${user}:${hash}\n`).join(""));
}

/** Encrypts the broker's password in this desk's own grant anew. Resolves with false if there was nothing to do. */
export async function convertOwnGrant(): Promise<boolean> {
  if (!existsSync(OWN_GRANT) || !existsSync(OWN_KEY)) return false;
  const file = GRANT_FILE.tryDecode(Buffer.from(readTextFile(OWN_GRANT)));
  if (!file?.password) return false;
  const key = parseSigningKey(readTextFile(OWN_KEY), OWN_KEY);
  const plain = decryptOld(key, LOGIN_PURPOSE, Buffer.from(file.password, "base64"));
  if (plain === null) return false;
  const password = encryptFor(publicKeyOf(key), LOGIN_PURPOSE, plain).toString("base64");
  await replaceFileAt(OWN_GRANT, `${GRANT_FILE.encode({ ...file, password })}\n`);
  return true;
}
