import { existsSync, readFileSync } from "node:fs";
import { setTimeout as delay } from "node:timers/promises";
import { didYouMean } from "../../config/config-error.ts";
import { idOfKey, parseTrustedKey } from "../../fleet/signature.ts";
import { InstanceLock } from "../../membership/data/instance-lock.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { UsageError } from "../command.ts";

/** The operator's list of sites, in the working directory: nothing in it is secret. */
export interface Fleet {
  readonly fleet: string;
  /** Of the sites, without a login. */
  readonly broker: string;
  /** Who signs the certificate of the broker, PEM; null: the authorities that Node knows. */
  readonly authorities: string | null;
  /** Who signs documents, PEM. The last key counts; those before it are revoked. */
  readonly operators: readonly string[];
  /** By id. */
  readonly sites: Readonly<Record<string, EnrolledSite>>;
}

interface EnrolledSite {
  /** The public key that signs its reports, PEM. */
  readonly key: string;
  /** Absent if it is the broker of the fleet. */
  readonly broker?: string;
  /** The flags of `enrol` that the site needs in order to connect. Their values may be secret. */
  readonly flags?: readonly string[];
}

const FILE = "fleet.json";
const LOCK_FILE = ".fleet.lock";
const [LOCK_TIMEOUT_MS, LOCK_RETRY_MS] = [300_000, 50];

/** Null if there is none. */
export function readFleet(): Fleet | null {
  if (!existsSync(FILE)) return null;
  try {
    return JSON.parse(readFileSync(FILE, "utf8"));
  } catch (error) {
    throw new UsageError(`Cannot read ${FILE}: ${messageOf(error)}`);
  }
}

export function knownFleet(): Fleet {
  const fleet = readFleet();
  if (fleet !== null) return fleet;
  throw new UsageError(
    `No ${FILE} in this directory. Change to the fleet's directory, or create a fleet with trivet fleet enrol`,
  );
}

/** Returns `site`. Throws a `UsageError` if the fleet has none of that id. */
export function knownSite({ sites }: Fleet, site: string): string {
  if (Object.hasOwn(sites, site)) return site;
  throw new UsageError(`${FILE} has no site ${site}${didYouMean(site, Object.keys(sites))}`);
}

/** The ids of the operator's keys. The last one is current, and the others are revoked. */
export function keyIdsOf({ operators }: Fleet): readonly string[] {
  return operators.map((pem) => idOfKey(parseTrustedKey(pem, FILE)));
}

export async function writeFleet(fleet: Fleet): Promise<void> {
  await replaceFileAt(FILE, toText(fleet));
}

/**
 * Runs a command that changes files in the operator's folder, after any other such command there has ended. The kernel releases the lock
 * of a process that is killed. Rejects with `command-failed` after a while.
 */
export async function exclusively<T>(command: () => Promise<T>): Promise<T> {
  for (
    const endMs = performance.now() + LOCK_TIMEOUT_MS;
    performance.now() < endMs;
    await delay(LOCK_RETRY_MS)
  ) {
    const lock = await InstanceLock.take(".", { program: "command", flag: "cd" }, LOCK_FILE).catch(
      (error: unknown) => {
        if (!isTrivetError(error, "data-locked")) throw error;
      },
    );
    if (lock) return command().finally(() => lock.release());
  }
  throw new TrivetError(
    "command-failed",
    "Another trivet fleet command is still running in this directory. Nothing was changed. Try again later.",
  );
}

/** What this public key (PEM) has signed counts from now on, and nothing else: here, and for sites that are enrolled later. */
export async function trustOperator(fleet: Fleet, pem: string): Promise<void> {
  if (fleet.operators.includes(pem)) return;
  await writeFleet({ ...fleet, operators: [...fleet.operators, pem] });
}

export function toText(value: object): string {
  return `${JSON.stringify(value, null, 2)}\n`;
}
