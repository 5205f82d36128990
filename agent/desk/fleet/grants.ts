import { type KeyObject, randomBytes } from "node:crypto";
import { setTimeout as delay } from "node:timers/promises";
import { EXIT_CODE, type Output, UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { didYouMean } from "../../core/config/config-error.ts";
import { UNIT_MS } from "../../core/config/duration.ts";
import { includesRole } from "../../core/security/access-tokens.ts";
import { publicKeyOf } from "../../platform/crypto/identity-key.ts";
import { decryptWith, encryptFor } from "../../platform/crypto/wrapped-key.ts";
import { json, nullable, object, text } from "../../platform/encoding/codec.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { count } from "../../platform/text/count.ts";
import { drawTable } from "../../platform/text/text-table.ts";
import { isTrivetError, TrivetError, unlessInvalid } from "../../platform/trivet-error.ts";
import { DOCUMENT_BYTES_MAX } from "../../protocol/documents/fleet-document.ts";
import {
  findSigners,
  idOfKey,
  parseSignature,
  parseSigningKey,
  parseTrustedKey,
} from "../../protocol/keys/signature.ts";
import { followSuccessions, isKept, type Trust, type Vouched } from "../../protocol/keys/succession.ts";
import {
  GRANT_ID_BYTES,
  type Grant,
  type ListedPerson,
  openGrant,
  openRevocations,
  signGrant,
  signRevocations,
} from "../../protocol/tunnel/grant.ts";
import { describeSites } from "../../server/fleet/describe-sites.ts";
import type { FleetBroker } from "../../server/fleet/fleet-broker.ts";
import {
  FLEET_FILE,
  type Fleet,
  type IssuedGrant,
  keyIdsOf,
  knownFleet,
  knownSites,
  writeFleet,
} from "../../server/fleet/fleet-file.ts";
import { type Connection, withBroker } from "../../server/fleet/with-broker.ts";
import { recordAtDesk } from "./directory/desk-log.ts";
import { FLEET_KEY, GRANT_KEY, newPassword, OWN_GRANT, OWN_KEY } from "./directory/secrets.ts";
import { assertServerPresent, COPY_SERVER, setPersonLogin } from "./directory/server.ts";

/** A grant must fit into a tunnel's `Hello`, where its quotes are escaped. */
const SITES_BYTES_MAX = 32 * 1024;
/** A revoked admin with a longer list of sites counts as an admin of all sites. Otherwise a few such lists would fill the revocations. */
const ADMIN_SITES_BYTES_MAX = 4 * 1024;
/** Sites report at most once in ten seconds by themselves, so `grant revoke` polls them. A box passes a list on to the others within seconds. */
const CONFIRM = { polls: 4, pauseMs: 2_000 };
const WARNING_MS = 14 * UNIT_MS.d;
export const LOGIN_PURPOSE = ["broker password"] as const;

/** The file that a person gets. It has no secret: `password`, the login for the fleet's own server, is encrypted for that person's key. */
export const GRANT_FILE = json(object({ grant: text, password: nullable(text) }));

export interface GrantRequest {
  readonly name: string;
  /** Undefined for the key at this desk. */
  readonly publicKeyFile: string | undefined;
  readonly grantKeyFile: string | undefined;
  /** If this or `sites` is undefined, it stays as in the person's last grant. */
  readonly role: Grant["role"] | undefined;
  /** Null for all sites. */
  readonly sites: Grant["sites"] | undefined;
  readonly lifeMs: number;
}

export interface RevokeRequest {
  readonly connection: Connection;
  readonly name: string;
  /** The fleet's key, unless that is the one in `secrets/`. */
  readonly keyFile: string | undefined;
  /** True to go ahead although the person has made access tokens. */
  readonly cascades: boolean;
}

/** Signs a grant, and writes it to `NAME.grant`, or to `secrets/` if it is for the key at this desk. */
export async function grant(request: GrantRequest): Promise<Output> {
  const fleet = knownFleet();
  const { name, publicKeyFile } = request;
  const isForOther = publicKeyFile !== undefined;
  const keyPath = publicKeyFile ?? OWN_KEY;
  const key = parseTrustedKey(readTextFile(keyPath), keyPath);
  const own = isForOther ? undefined : fleet.grants.findLast(({ keyId }) => keyId === idOfKey(key));
  if (own !== undefined && own.name !== name)
    throw new UsageError(`${OWN_KEY} is the key of ${own.name}. Pass the public key of ${name} with --key`);
  if (fleet.grants.some((each) => each.name === name && each.keyId !== idOfKey(key) && isValid(each)))
    throw new UsageError(
      `${name} has a grant for another key. Choose another name, or run trivet grant revoke ${name} first`,
    );
  // A renewal must not widen a grant by leaving out a flag.
  const before = fleet.grants.findLast((each) => each.name === name);
  const sites = request.sites === undefined ? (before?.sites ?? null) : checkSites(fleet, request.sites);
  const terms = {
    name,
    sites,
    role: request.role ?? before?.role ?? "reader",
    lifeMs: request.lifeMs,
  };
  // The sites would go on accepting the wider grant.
  if (fleet.grants.some((each) => each.name === name && isValid(each) && !covers(terms, each)))
    throw new UsageError(
      `${name} has a grant that allows more, and a new one does not replace it. Run trivet grant revoke ${name} first`,
    );
  const file = isForOther ? `${name}.grant` : OWN_GRANT;
  const issued = await issueGrant(
    fleet,
    terms,
    { key, grantKey: readGrantKey(request.grantKeyFile, fleet) },
    file,
  );
  const isOutlasted = fleet.grants.some(
    (each) => each.name === name && isValid(each) && each.expiresMs > issued.expiresMs,
  );
  const grants = [...fleet.grants, issued];
  await writeFleet({ ...fleet, grants });
  // The broker refuses an expired login by itself, so this only keeps its files short.
  for (const person of new Set(fleet.hasServer ? fleet.grants.map((each) => each.name) : []))
    if (person !== name && !grants.some((each) => each.name === person && isValid(each)))
      await setPersonLogin(fleet.fleet, person, null);
  const lines = [
    `Wrote ${file}: ${name} is ${issued.role} at ${sites ? describeSites(sites) : "all sites"} until ${formatTime(issued.expiresMs)}.`,
    ...(isForOther
      ? [`Send it and ${FLEET_FILE} to ${name}, who saves it as ${OWN_GRANT}. Neither file has a secret.`]
      : []),
    ...(isOutlasted
      ? [`An earlier grant of ${name} lasts longer. To end it, revoke ${name}, and then grant again.`]
      : []),
    ...(fleet.hasServer ? [COPY_SERVER] : []),
  ];
  return { result: { ...issued, file }, text: lines };
}

/** True if `terms` allow all that `other` does. */
function covers({ role, sites }: Pick<Grant, "role" | "sites">, other: IssuedGrant): boolean {
  if (!includesRole(role, other.role)) return false;
  return sites === null || (other.sites !== null && new Set(sites).isSupersetOf(new Set(other.sites)));
}

function checkSites(fleet: Fleet, wanted: Grant["sites"]): Grant["sites"] {
  if (wanted === null) return null;
  const sites = knownSites(fleet, wanted);
  if (sites.length > 0 && JSON.stringify(sites).length <= SITES_BYTES_MAX) return sites;
  throw new UsageError(
    "--sites must list at least one site, and at most a few thousand. For all sites, pass '*'",
  );
}

/** Signs a grant for the owner of `key`, lets that person log in to the fleet's own server, and writes the grant to `file`. */
export async function issueGrant(
  fleet: Pick<Fleet, "fleet" | "hasServer">,
  { lifeMs, ...terms }: Pick<Grant, "name" | "role" | "sites"> & { readonly lifeMs: number },
  { key, grantKey }: Readonly<Record<"key" | "grantKey", KeyObject>>,
  file: string,
): Promise<IssuedGrant> {
  assertServerPresent(fleet);
  const id = randomBytes(GRANT_ID_BYTES).toString("hex");
  const signedMs = Date.now();
  const issued = { id, ...terms, keyId: idOfKey(key), signedMs, expiresMs: signedMs + lifeMs };
  await recordAtDesk("grant created", issued);
  const plain = fleet.hasServer ? newPassword() : null;
  const password =
    plain && encryptFor(publicKeyOf(key), LOGIN_PURPOSE, Buffer.from(plain)).toString("base64");
  const signed = signGrant({ ...issued, fleet: fleet.fleet }, grantKey);
  await replaceFileAt(file, `${GRANT_FILE.encode({ grant: signed, password })}\n`);
  if (plain !== null)
    await setPersonLogin(fleet.fleet, terms.name, {
      password: plain,
      sites: terms.sites,
      expiresMs: issued.expiresMs,
    });
  return { ...issued, signatures: JSON.parse(signed).signatures };
}

/** Throws a `UsageError` unless `--grant-key` is the key that the sites trust. */
export function readGrantKey(path: string | undefined, fleet: Fleet): KeyObject {
  const key = GRANT_KEY.read(path);
  if (idOfKey(key) === idOfKey(parseTrustedKey(fleet.grantKey, FLEET_FILE))) return key;
  throw new UsageError(`${path ?? GRANT_KEY.defaultPath} is not the \`grantKey\` in ${FLEET_FILE}`);
}

/** The person at this desk. */
export interface Person {
  readonly key: KeyObject;
  readonly grant: Grant;
  /** The grant as the sites must get it. */
  readonly signed: string;
  /** The password of this person's users on the fleet's own server, or null if the fleet has none. */
  readonly password: string | null;
}

/** Reads the key and the grant in `secrets/`. Throws a `UsageError`, or as `openGrant` does. */
export function readPerson(fleet: Fleet): Person {
  const key = parseSigningKey(readTextFile(OWN_KEY), OWN_KEY);
  const file = GRANT_FILE.tryDecode(Buffer.from(readTextFile(OWN_GRANT)));
  if (file === null) throw new UsageError(`${OWN_GRANT} is not a file from trivet grant create`);
  const grantKey = parseTrustedKey(fleet.grantKey, FLEET_FILE);
  const grant = openGrant(
    file.grant,
    grantKey,
    followSuccessions([grantKey], fleet.successions?.grant ?? []).kept,
  );
  if (grant.keyId !== idOfKey(key))
    throw new UsageError(`${OWN_GRANT} is a grant for another key than ${OWN_KEY}`);
  const password = file.password && decryptWith(key, LOGIN_PURPOSE, Buffer.from(file.password, "base64"));
  return { key, grant, signed: file.grant, password: password?.toString() ?? null };
}

/** Returns the signed bytes of each valid grant. Throws a `UsageError` if one in `fleet.json` is not as it was issued. */
export function listValidGrants({ fleet, grants }: Fleet, { keys, kept }: Trust): readonly Vouched[] {
  return grants.filter(isValid).map(({ signatures, ...issued }) => {
    const signed = Buffer.from(JSON.stringify({ ...issued, fleet }));
    const parsed = signatures.flatMap((each) => parseSignature(each) ?? []);
    if (isKept(signed, kept) || findSigners("grant", signed, parsed, keys).length > 0)
      return { name: `${issued.name} (${issued.role})`, signed };
    throw new UsageError(
      `Someone has altered the grant of ${issued.name} in ${FLEET_FILE}. Undo that, or revoke the grant. Nothing was changed`,
    );
  });
}

export function listGrants(): Output {
  const { grants } = knownFleet();
  const rows = grants.map((each) => {
    const state = each.isRevoked ? "revoked" : isValid(each) ? (describeExpiry(each) ?? "valid") : "expired";
    return [each.name, each.role, each.sites?.join(",") ?? "all", formatTime(each.expiresMs), state];
  });
  return { result: grants, text: drawTable(["NAME", "ROLE", "SITES", "EXPIRES", "STATE"], rows) };
}

/** Revokes a person's grants. The exit code is 3 if a site has not confirmed that yet. */
export async function revoke({ connection, name, keyFile, cascades }: RevokeRequest): Promise<Output> {
  const known = knownFleet();
  const key = FLEET_KEY.read(keyFile);
  if (idOfKey(key) !== keyIdsOf(known).at(-1))
    throw new UsageError(`${keyFile ?? FLEET_KEY.defaultPath} is not the fleet's current key`);
  if (!known.grants.some((each) => each.name === name))
    throw new UsageError(
      `${FLEET_FILE} has no grant for ${name}${didYouMean(
        name,
        known.grants.map((each) => each.name),
      )}`,
    );
  assertServerPresent(known);
  const revoked = known.grants.filter((each) => each.name === name);
  if (!cascades) await assertNoTokens(connection, name, revoked);
  await recordAtDesk("grants revoked", { name, grants: revoked.map(({ id }) => id) });
  await writeFleet({
    ...known,
    grants: known.grants.map((each) => (each.name === name ? { ...each, isRevoked: true } : each)),
  });
  if (known.hasServer) await setPersonLogin(known.fleet, name, null);
  const unconfirmed = await withBroker(connection, async (broker) =>
    findUnconfirmed(broker, await publishRevocations(broker, key, name)),
  ).catch((cause: unknown) => {
    if (!isTrivetError(cause)) throw cause;
    throw new TrivetError(
      cause.code,
      `${cause.message}\nThe sites may still accept the grant. Run this command again.`,
      { cause },
    );
  });
  const lines = [
    `Revoked the grants of ${name}, and any kubeconfig for that user.`,
    unconfirmed.length === 0
      ? "All sites have confirmed it."
      : `Not confirmed yet by ${describeSites(unconfirmed)}. A site gets the revocation when it connects.`,
    ...(known.hasServer ? [COPY_SERVER] : []),
    ...(revoked.some(({ role }) => role === "admin") ? listLeftovers(name) : []),
  ];
  return {
    result: { revoked: name, unconfirmed },
    text: lines,
    exitCode: unconfirmed.length === 0 ? EXIT_CODE.done : EXIT_CODE.degraded,
  };
}

/** A person's tokens end with her grants, and tills may use them. A site that is offline counts with its last report. */
async function assertNoTokens(
  connection: Connection,
  name: string,
  grants: readonly IssuedGrant[],
): Promise<void> {
  const ids = new Set(
    grants.filter(({ role, isRevoked }) => role === "admin" && !isRevoked).map(({ id }) => id),
  );
  if (ids.size === 0) return;
  const reports = await withBroker(connection, (broker) => broker.reports()).catch((cause: unknown) => {
    if (!isTrivetError(cause)) throw cause;
    const advice = `Nothing was changed. To revoke ${name} without a check for tokens that tills may use, add --cascade.`;
    throw new TrivetError(cause.code, `${cause.message}\n${advice}`, { cause });
  });
  const sites = [...reports]
    .filter(([, { report }]) => report?.tokenMakers?.some((id) => ids.has(id)))
    .map(([site]) => site);
  if (sites.length === 0) return;
  throw new TrivetError(
    "token-has-descendants",
    `${name} has made access tokens at ${describeSites(sites)}, which would stop working. Nothing was changed. See them with \`trivet --site SITE token list\`. Keep those that you still need with \`trivet --site SITE token adopt NAME\`, and add --cascade to revoke the others too.`,
  );
}

/** An admin can become root on the boxes, and some of what root does is beyond a revocation. */
function listLeftovers(name: string): readonly string[] {
  return [
    `The sites also revoke the tokens that ${name} has made with trivet --site, and every admin kubeconfig where ${name} was an admin.`,
    `They cannot end these, so check the audit trail for grant:${name}:`,
    "- a box that has joined: check trivet --site SITE node list, and remove it with node remove --stolen",
    "- a copy of the cluster key, or an etcd certificate: run trivet --site SITE key rotate",
    "- a token that was made over SSH: look for the maker `operator` in trivet --site SITE token list",
    "- an SSH key: remove it from /root/.ssh/authorized_keys on each box",
    "- a Kubernetes service account or role binding: delete it with kubectl",
  ];
}

/**
 * Publishes the revoked grants, signed with the fleet's `key`, and resolves with the time in the list. That time also reaches sites whose
 * clock is behind, so this is worth doing even if no grant is revoked. `revokedName` is the person who has just been revoked.
 * Rejects as `FleetBroker.publish` does.
 */
export async function publishRevocations(
  broker: FleetBroker,
  key: KeyObject,
  revokedName?: string,
): Promise<number> {
  const { fleet, grants } = broker.fleet;
  const copy = broker.published.revocations;
  // Keep what another desk has revoked, since its fleet.json may be newer.
  const earlier = [await broker.retainedOn(copy.topic), copy.readFile()].flatMap(
    (bytes) => (bytes && unlessInvalid(() => openRevocations(bytes, [key]).content)) ?? [],
  );
  // Sites confirm a list by its time, so that must grow even if this desk's clock is behind another's.
  const signedMs = Math.max(Date.now(), ...earlier.map((each) => each.signedMs + 1));
  const ids = new Set([
    ...earlier.flatMap((each) => each.grants),
    ...grants.flatMap(({ id, isRevoked }) => (isRevoked ? id : [])),
  ]);
  // The list's time shows a site that these have expired. An admin's grant stays, because its tokens outlast it.
  for (const { id, role, expiresMs } of grants) if (expiresMs <= signedMs && role !== "admin") ids.delete(id);
  const sign = (people: readonly ListedPerson[]) =>
    signRevocations({ fleet, signedMs, grants: [...ids], people }, key);
  const roomBytes = DOCUMENT_BYTES_MAX - sign([]).length;
  if (roomBytes < 0)
    throw new TrivetError(
      "too-large",
      "The list of revoked grants is full. A grant leaves it when it expires, unless it is an admin's.",
    );
  const own = grants.filter(({ isRevoked }) => isRevoked).map(listPerson);
  const newest = own.filter(({ name }) => name === revokedName);
  const people = [...newest, ...earlier.flatMap((each) => each.people ?? []), ...own];
  await broker.retain(copy, sign(takeFitting(people, roomBytes)));
  return signedMs;
}

function listPerson({ id, name, role, sites }: IssuedGrant): ListedPerson {
  const adminAt = JSON.stringify(sites).length > ADMIN_SITES_BYTES_MAX ? null : sites;
  return { grant: id, name, adminAt: role === "admin" ? adminAt : [] };
}

/** Returns one entry for each grant, in order, as far as there is room. The others were revoked long ago, and the sites remember them. */
function takeFitting(people: readonly ListedPerson[], roomBytes: number): readonly ListedPerson[] {
  const unique = new Map(people.map((person) => [person.grant, person]));
  let bytes = 0;
  return [...unique.values()].filter((person) => {
    bytes += Buffer.byteLength(`${JSON.stringify(person)},`);
    return bytes <= roomBytes;
  });
}

/** Resolves with the sites whose boxes do not all have the list of that time. */
async function findUnconfirmed(broker: FleetBroker, signedMs: number): Promise<readonly string[]> {
  for (let poll = 1; ; poll++) {
    const behind = [...(await broker.reports())].filter(
      ([, { report }]) => (report?.revokedMs ?? 0) < signedMs,
    );
    if (poll === CONFIRM.polls || !behind.some(([, { isOnline }]) => isOnline))
      return behind.map(([site]) => site);
    await delay(CONFIRM.pauseMs);
  }
}

/** Returns a warning for each person whose last grant is about to expire. */
export function warnOfExpiry(grants: readonly Omit<IssuedGrant, "signatures">[]): readonly string[] {
  const byExpiry = grants.filter(isValid).toSorted((one, other) => one.expiresMs - other.expiresMs);
  return [...new Map(byExpiry.map((each) => [each.name, describeExpiry(each)]))].flatMap(([name, expiry]) =>
    expiry === null
      ? []
      : `Warning: The grant of ${name} ${expiry}. To renew it, run trivet grant create in the fleet's directory.`,
  );
}

/** Returns null unless the grant is in its last two weeks. A grant for a short job gets a warning only in its last third. */
function describeExpiry({ signedMs, expiresMs }: Pick<Grant, "signedMs" | "expiresMs">): string | null {
  const leftMs = expiresMs - Date.now();
  if (leftMs > Math.min(WARNING_MS, (expiresMs - signedMs) / 3)) return null;
  return `expires within ${count(Math.ceil(leftMs / UNIT_MS.d), "day")}`;
}

function isValid({ isRevoked, expiresMs }: Pick<IssuedGrant, "isRevoked" | "expiresMs">): boolean {
  return !isRevoked && expiresMs > Date.now();
}

function formatTime(ms: number): string {
  return `${new Date(ms).toISOString().slice(0, 16)}Z`;
}
