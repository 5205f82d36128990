import { generateKeyPairSync } from "node:crypto";
import { existsSync, readFileSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import { didYouMean } from "../../config/config-error.ts";
import { plainName } from "../../config/setting-kind.ts";
import type { Enrolment } from "../../fleet/site/enrolment.ts";
import { replaceFileAt } from "../../platform/atomic-file.ts";
import { messageOf } from "../../platform/trivet-error.ts";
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
  /** By its id, the key that each signs its reports with, PEM. */
  readonly sites: Readonly<Record<string, { readonly key: string }>>;
}

const FILE = "fleet.json";

/** Null if there is none. */
export function readFleet(): Fleet | null {
  if (!existsSync(FILE)) return null;
  try {
    return JSON.parse(readFileSync(FILE, "utf8"));
  } catch (error) {
    throw new UsageError(`${FILE} cannot be read: ${messageOf(error)}`);
  }
}

export function knownFleet(): Fleet {
  const fleet = readFleet();
  if (fleet !== null) return fleet;
  throw new UsageError(`There is no ${FILE} here: go where it is, or make one with trivet fleet enrol`);
}

/** Returns `site`. Throws a `UsageError` if the fleet has none of that id. */
export function knownSite({ sites }: Fleet, site: string): string {
  if (Object.hasOwn(sites, site)) return site;
  throw new UsageError(`${FILE} has no site ${site}${didYouMean(site, Object.keys(sites))}`);
}

/** What only one site has: how its broker knows it, and its way out. */
export type SiteAccess = Pick<Enrolment, "broker" | "password" | "certificate" | "proxy">;

/** Adds a site to the list, and writes `<site>.site`, which is secret. Never replaces one. */
export async function enrolSite(fleet: Fleet, site: string, access: SiteAccess): Promise<string> {
  if (plainName.parse(site) === undefined) throw new UsageError(`The id of a site: ${plainName.allowed}`);
  const { privateKey, publicKey } = generateKeyPairSync("ed25519", {
    privateKeyEncoding: { type: "pkcs8", format: "pem" },
    publicKeyEncoding: { type: "spki", format: "pem" },
  });
  const { authorities, operators } = fleet;
  const enrolment = {
    fleet: fleet.fleet,
    site,
    authorities,
    ...access,
    // A key that was replaced may be stolen.
    operators: operators.slice(-1),
    identity: privateKey,
  };
  const path = `${site}.site`;
  await writeFile(path, toText(enrolment), { flag: "wx", mode: 0o600 });
  await replaceFileAt(FILE, toText({ ...fleet, sites: { ...fleet.sites, [site]: { key: publicKey } } }));
  return path;
}

/** What this public key (PEM) has signed counts from now on, and nothing else: here, and for sites that are enrolled later. */
export async function trustOperator(fleet: Fleet, pem: string): Promise<void> {
  if (fleet.operators.includes(pem)) return;
  await replaceFileAt(FILE, toText({ ...fleet, operators: [...fleet.operators, pem] }));
}

function toText(value: object): string {
  return `${JSON.stringify(value, null, 2)}\n`;
}
