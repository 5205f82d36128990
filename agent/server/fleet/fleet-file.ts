import { existsSync, readFileSync } from "node:fs";
import { setTimeout as delay } from "node:timers/promises";
import { UsageError } from "../../cli/command.ts";
import { didYouMean } from "../../core/config/config-error.ts";
import { lockDirectory } from "../../core/membership/data/instance-lock.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { FleetDocument } from "../../protocol/documents/fleet-document.ts";
import type { ReplacedKey } from "../../protocol/documents/rekey-command.ts";
import { idOfKey, parseTrustedKey } from "../../protocol/keys/signature.ts";
import type { Grant } from "../../protocol/tunnel/grant.ts";

/** The contents of `fleet.json`, the operator's list of sites in the working directory. It contains no private keys or passwords. */
export interface Fleet {
  readonly fleet: string;
  /** True if the broker and the web server run with the files in `server/`, which the commands then keep current. */
  readonly hasServer: boolean;
  /** The default broker URL of the sites, without a login. */
  readonly broker: string;
  /** The CA certificates for the broker, as PEM. Null selects Node's built-in list. */
  readonly authorities: string | null;
  /** The URL of the OCI registry that has the apps. Its path is the prefix of the repositories. Null if the fleet has none. */
  readonly registry: string | null;
  /** The URL of the directory from which the sites download packages. Null with `hasServer`, or if each command must be told. */
  readonly updates: string | null;
  /** The public keys that sign documents, as PEM. The last key is current, and the earlier keys are revoked. */
  readonly operators: readonly string[];
  /** The public key that signs grants and orders, as PEM. */
  readonly grantKey: string;
  /** The public half of the artifact key that the fleet began with, as PEM. `successions` leads from it to the current one. */
  readonly firstArtifactKey: string;
  /** The successions of the grant key and the artifact key. Each fleet-wide document carries them. Absent if there are none. */
  readonly successions?: NonNullable<FleetDocument["successions"]>;
  /** The grants that have been issued, oldest first. */
  readonly grants: readonly IssuedGrant[];
  /** Keyed by site id. */
  readonly sites: Readonly<Record<string, EnrolledSite>>;
}

export interface IssuedGrant extends Omit<Grant, "fleet"> {
  /** As in the signed grant. */
  readonly signatures: readonly string[];
  readonly isRevoked?: true;
}

interface EnrolledSite {
  /** The public key that verifies the site's reports, as PEM. */
  readonly key: string;
  /** The number of boxes at the site, without spare ones. Absent if that is `DEFAULT_BOXES`. */
  readonly boxes?: number;
  /** The site's earlier keys, oldest first. Absent if it has had none. */
  readonly replaced?: readonly ReplacedKey[];
  /** Absent if the site uses the fleet's default broker. */
  readonly broker?: string;
  /** The names of the `site create` flags that the site needs to connect. Their values may be secret, so they are not stored. */
  readonly flags?: readonly string[];
}

export const FLEET_FILE = "fleet.json";
const LOCK_FILE = ".fleet.lock";
const LOCK_TIMEOUT_MS = 300_000;
const LOCK_RETRY_MS = 50;

export function readFleet(): Fleet | null {
  if (!existsSync(FLEET_FILE)) return null;
  try {
    return JSON.parse(readFileSync(FLEET_FILE, "utf8"));
  } catch (error) {
    throw new UsageError(`Cannot read ${FLEET_FILE}: ${messageOf(error)}`);
  }
}

export function knownFleet(): Fleet {
  const fleet = readFleet();
  if (fleet !== null) return fleet;
  throw new UsageError(
    `No ${FLEET_FILE} in this directory. Change to the fleet's directory, or create a fleet with trivet fleet init`,
  );
}

/** Returns `site`. Throws a `UsageError` if the fleet has no such site. */
export function knownSite({ sites }: Fleet, site: string): string {
  if (Object.hasOwn(sites, site)) return site;
  throw new UsageError(`${FLEET_FILE} has no site ${site}${didYouMean(site, Object.keys(sites))}`);
}

/** Returns `sites` without empty names. Throws a `UsageError` if the fleet lacks one of them. */
export function knownSites(fleet: Fleet, sites: readonly string[]): readonly string[] {
  return sites.filter(Boolean).map((site) => knownSite(fleet, site));
}

/** The ids of the operator's keys. The last one is current, and the others are revoked. */
export function keyIdsOf({ operators }: Fleet): readonly string[] {
  return operators.map((pem) => idOfKey(parseTrustedKey(pem, FLEET_FILE)));
}

export async function writeFleet(fleet: Fleet): Promise<void> {
  await replaceFileAt(FLEET_FILE, toText(fleet));
}

/**
 * Holds a lock on the working directory while `act` runs. The kernel releases the lock if the process is killed. Rejects with
 * `command-failed` if it cannot get the lock within `LOCK_TIMEOUT_MS`.
 */
export async function exclusively<T>(act: () => Promise<T>): Promise<T> {
  const lock = await lockFleet();
  try {
    return await act();
  } finally {
    await lock.release();
  }
}

async function lockFleet(): ReturnType<typeof lockDirectory> {
  const endMs = performance.now() + LOCK_TIMEOUT_MS;
  while (performance.now() < endMs) {
    try {
      return await lockDirectory(".", { program: "command", flag: "cd" }, LOCK_FILE);
    } catch (error) {
      if (!isTrivetError(error, "data-locked")) throw error;
    }
    await delay(LOCK_RETRY_MS);
  }
  throw new TrivetError(
    "command-failed",
    "Another command is still running in this directory. Nothing was changed. Try again later.",
  );
}

export function toText(value: object): string {
  return `${JSON.stringify(value, null, 2)}\n`;
}
