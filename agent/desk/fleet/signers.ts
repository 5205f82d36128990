import type { KeyObject } from "node:crypto";
import { UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { FleetDocument } from "../../protocol/documents/fleet-document.ts";
import { formatVersion } from "../../protocol/documents/format-version.ts";
import { idOfKey, parseSigningKey, parseTrustedKey } from "../../protocol/keys/signature.ts";
import { describeSites } from "../../server/fleet/describe-sites.ts";
import type { PolledSite } from "../../server/fleet/fleet-broker.ts";
import { type Fleet, keyIdsOf } from "../../server/fleet/fleet-file.ts";
import { FLEET_KEY } from "./directory/secrets.ts";

/** Document versions are roughly Unix times in seconds. No real clock exceeds this limit, but an attacker with a stolen key might. */
const PLAUSIBLE_VERSION_MAX = 2 ** 40;

export interface SignerFiles {
  /** The fleet's key, unless that is the one in `secrets/`. */
  readonly keyFile: string | undefined;
  readonly newKeyFile?: string | undefined;
}

export interface Signers {
  readonly key: KeyObject;
  /** The key that replaces `key`, or null without `--new-key`. */
  readonly newKey: KeyObject | null;
  /** True for the first document signed with `newKey`. That document revokes all earlier keys. */
  readonly isRotation: boolean;
}

/** Reads the keys. Throws a `UsageError` if sites would refuse `wanted` with these signatures. */
export function readSigners(files: SignerFiles, fleet: Fleet, wanted: FleetDocument): Signers {
  const key = FLEET_KEY.read(files.keyFile);
  const path = files.newKeyFile;
  const newKey = path === undefined ? null : parseSigningKey(readTextFile(path), path);
  const idOf = (pem: string): string => idOfKey(parseTrustedKey(pem, "fleet.json"));
  const known = keyIdsOf(fleet);
  const id = idOfKey(newKey ?? key);
  const isRotation = id !== known.at(-1);
  if (isRotation && newKey === null)
    throw new UsageError(
      `${files.keyFile ?? FLEET_KEY.defaultPath} is not the fleet's current key (the last entry of \`operators\` in fleet.json). Pass that key with --key, or move it to ${FLEET_KEY.defaultPath}`,
    );
  if (isRotation && known.includes(id))
    throw new UsageError(
      `--new-key: ${path} has been revoked. Create a new key with trivet key create --signing FILE`,
    );
  if (isRotation && wanted.site !== undefined)
    throw new UsageError(
      "--new-key: publish the fleet-wide document first, because it delivers the new key to the sites",
    );
  if (newKey === null && wanted.keys?.some((pem) => idOf(pem) !== id))
    throw new UsageError(
      "`keys` in the document does not match --key. Remove `keys`, and use --new-key to rotate the key",
    );
  return { key, newKey, isRotation };
}

/** Whether `version` is too high to be a timestamp. A key rotation resets a version that high to the current time. */
export function isImplausible(version: number): boolean {
  return version > PLAUSIBLE_VERSION_MAX;
}

/**
 * Returns the version for a new document: the time in seconds, raised if necessary to exceed both `inFile` and `published`. `published` is
 * the highest version signed with the current key. Throws `conflict` if no higher version exists.
 *
 * `inFile` is ignored if it is implausibly high. During a key rotation, so is `published`.
 */
export function nextVersion(inFile: number, published: number, isRotation: boolean): number {
  const highest = Math.max(
    isImplausible(inFile) ? 0 : inFile,
    isRotation && isImplausible(published) ? 0 : published,
  );
  if (highest < Number.MAX_SAFE_INTEGER) return Math.max(Math.floor(Date.now() / 1_000), highest + 1);
  throw new TrivetError(
    "conflict",
    `The published version, ${highest}, is the highest possible. If you did not publish it, your key was stolen.\nTo reset the version, run trivet key create --signing new.key, then publish the fleet-wide document with --new-key new.key.`,
  );
}

/**
 * Throws `conflict` if a site's report shows that the site would refuse this version or these signatures. Raising the version to match the
 * report would be unsafe, because a single site could then exhaust the fleet's version numbers.
 */
export function assertAcceptable(
  { site, version }: Pick<FleetDocument, "site" | "version">,
  { key, newKey }: Signers,
  polled: readonly (readonly [string, PolledSite])[],
): void {
  const reports = polled.flatMap(([id, { report }]) => (report === null ? [] : [[id, report] as const]));
  const name = site === undefined ? "fleet" : "site";
  const old = idOfKey(key);
  const current = idOfKey(newKey ?? key);
  const refusal = (sites: typeof reports, why: string): TrivetError =>
    new TrivetError(
      "conflict",
      `Nothing was published, because ${describeSites(sites.map(([id]) => id))} would reject ${why}. To ignore these sites, use --skip.`,
    );
  // Find the sites that trust neither key. Check only for the fleet-wide document, because that document delivers new keys to the sites.
  const unaware = reports.filter(
    ([, { trusts }]) =>
      name === "fleet" && trusts.length > 0 && !trusts.includes(old) && !trusts.includes(current),
  );
  if (unaware.length > 0)
    throw refusal(
      unaware,
      "a document signed with this key.\nAlso sign with the old key: --key OLD --new-key CURRENT",
    );
  // Find the sites that already have this version or a higher one. A version does not count if the key that signed it has been revoked.
  const ahead = reports.filter(
    ([, { seen, trusts, problems }]) =>
      Number(seen[name]) >= version &&
      trusts.includes(current) &&
      !problems.some(({ id, subject }) => id === "a-signing-key-is-revoked" && subject === name),
  );
  const highest = ahead.reduce((most, [, { seen }]) => Math.max(most, Number(seen[name])), 0);
  const remedy = isImplausible(highest)
    ? "If you did not publish that version, your key was stolen: publish with --new-key"
    : `Set \`version: ${highest}\` in the file and publish with --replace`;
  if (ahead.length > 0)
    throw refusal(
      ahead,
      `version ${formatVersion(version)} (the highest version reported is ${formatVersion(highest)}).\n${remedy}`,
    );
}
