import type { KeyObject } from "node:crypto";
import { closeSync, constants, existsSync, openSync } from "node:fs";
import { join } from "node:path";
import { SETTINGS } from "../core/config/settings.ts";
import { IDENTITY_FILE, parseIdentity } from "../core/membership/data/identity.ts";
import { KEYS_FILE, parseStoredKeys } from "../core/security/keys/cluster-keys.ts";
import { operatorToken } from "../core/security/keys/operator-token.ts";
import { systemClock } from "../platform/clock.ts";
import type { ClusterKey, KeyRing } from "../platform/crypto/cluster-key.ts";
import { firstValid, namesWithBackup } from "../platform/files/atomic-file.ts";
import { readSmallFile } from "../platform/files/read-small-file.ts";
import { isTrivetError, messageOf, TrivetError } from "../platform/trivet-error.ts";
import { type ApiAddress, isLoopbackApi, resolveApis } from "./api-flags.ts";
import type { FlagSpec, ParsedArguments } from "./command.ts";

/** The `--data` flag of commands that need read access to the agent's data directory. */
export const DATA_FLAG: FlagSpec = {
  name: "data",
  placeholder: "DIR",
  doc: `the agent's data directory; you need read access (TRIVET_DATA; default ${SETTINGS.data.defaultOf()})`,
};

export function resolveDataPath(args: ParsedArguments, env = process.env): string {
  return args.text("data") ?? (env["TRIVET_DATA"] || SETTINGS.data.defaultOf());
}

/** Reads the cluster keys from a data directory. Throws `no-keys` if there are none or this user may not read them. */
export function readKeyRing(dataPath: string): KeyRing {
  const path = join(dataPath, KEYS_FILE);
  return firstValid(read(path), (bytes) => parseStoredKeys(bytes, path)).ring;
}

/** Returns the key that the local agent currently encrypts with. Throws the same errors as `readKeyRing`. */
export function readActiveKey(args: ParsedArguments): ClusterKey {
  const dataPath = resolveDataPath(args);
  const { keys, inUse } = readKeyRing(dataPath);
  const key = keys.find(({ number }) => number === inUse);
  if (key === undefined) throw new TrivetError("no-keys", `No active cluster key found in ${dataPath}.`);
  return key;
}

/**
 * Prepares `apis` for admin requests. A plain HTTP request to a loopback port gets an operator token if it has no access token. The
 * operator token proves that this user can read the agent's identity key.
 *
 * If that key is unreadable, the request is sent without a token: `trivet dev` needs none, and other agents respond with instructions. But
 * if the directory was given with `--data`, an unreadable key throws `no-keys`.
 */
export function apisForAdmin(
  args: ParsedArguments,
  apis = resolveApis(args),
  dataPath = resolveDataPath(args),
): readonly ApiAddress[] {
  return apis.map((api) => {
    if (api.token !== null || !isLoopbackApi(api) || !api.url.startsWith("http:")) return api;
    const identity = findIdentity(args, dataPath);
    if (identity === null) return api;
    const port = Number(new URL(api.url).port || 80);
    return {
      ...api,
      prove: (request) => operatorToken(identity, { port, ...request }, systemClock.wallMs()),
    };
  });
}

function findIdentity(args: ParsedArguments, dataPath: string): KeyObject | null {
  try {
    return readIdentity(dataPath).privateKey;
  } catch (error) {
    if (isTrivetError(error, "no-keys") && !args.has("data")) return null;
    throw error;
  }
}

/** The identity of the agent that uses `dataPath`. Throws `no-keys` or `cannot-start`. */
export function readIdentity(dataPath: string): ReturnType<typeof parseIdentity> {
  return firstValid(read(join(dataPath, IDENTITY_FILE)), (pem) => parseIdentity(pem, dataPath));
}

/** Reads the file and its backup copy, or whichever of them exists. */
function read(path: string): readonly Buffer[] {
  try {
    const there = namesWithBackup(path).filter((each) => existsSync(each));
    return (there.length > 0 ? there : [path]).map(readWithoutFollowing);
  } catch (error) {
    throw new TrivetError(
      "no-keys",
      `Cannot read the local agent's keys: ${messageOf(error)}.\nRun this as root or the agent's user, and pass the agent's data directory with --data DIR.\nAn agent that was never given a cluster key stores none: start it with --key FILE.`,
      { cause: error },
    );
  }
}

/** Reads a file safely as root. The agent's user could have replaced the file with a symlink, or with a FIFO that blocks forever. */
function readWithoutFollowing(path: string): Buffer {
  const file = openSync(path, constants.O_RDONLY | constants.O_NOFOLLOW | constants.O_NONBLOCK);
  try {
    return readSmallFile(file);
  } finally {
    closeSync(file);
  }
}
