import { createPublicKey, generateKeyPairSync, type KeyObject, randomBytes } from "node:crypto";
import { existsSync } from "node:fs";
import { mkdir } from "node:fs/promises";
import { type Output, printNote, UsageError } from "../../cli/command.ts";
import { newClusterKey } from "../../cli/commands/key.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { plainName } from "../../core/config/setting-kind.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { type Enrolment, parseEnrolment } from "../../protocol/documents/enrolment.ts";
import { ENROLMENT_BYTES_MAX } from "../../protocol/documents/limits.ts";
import { type RekeyCommand, signRekeyCommand, type Theft } from "../../protocol/documents/rekey-command.ts";
import { idOfKey, parseTrustedKey } from "../../protocol/keys/signature.ts";
import { describeSites } from "../../server/fleet/describe-sites.ts";
import {
  FLEET_FILE,
  type Fleet,
  knownFleet,
  knownSite,
  toText,
  writeFleet,
} from "../../server/fleet/fleet-file.ts";
import { OFFICE_USERS, passwordPath, readPassword, SECRETS } from "../../server/fleet/secret-files.ts";
import {
  type Connection,
  parseSiteBroker,
  readBrokerCa,
  readConnectionOptions,
} from "../../server/fleet/with-broker.ts";
import { recordAtDesk } from "./directory/desk-log.ts";
import { newPassword, SEALING_KEY, SECRET_MODE, sitePaths } from "./directory/secrets.ts";
import {
  assertServerPresent,
  backupsUrl,
  COPY_SERVER,
  letIn,
  listPrivilegedUsers,
  readBackups,
  setRepositories,
} from "./directory/server.ts";
import { readGrantKey } from "./grants.ts";

const CONSOLE_PASSWORD_BYTES = 10;
const REPOSITORY_ID_BYTES = 4;

type RepositoryKeys = Enrolment["backups"]["keys"];

/** What goes into a site's credentials. */
export interface SiteOptions {
  /** How the site connects to the broker. */
  readonly connection: Connection;
  /** Has the site's password for the broker. */
  readonly passwordFile: string | undefined;
  readonly boxes: number | undefined;
}

export interface EnrolRequest extends SiteOptions {
  readonly sites: readonly string[];
  /** True to give each site a password although the broker is the operator's own. */
  readonly generatesPassword: boolean;
}

export interface RekeySiteRequest extends SiteOptions {
  readonly site: string;
  readonly grantKeyFile: string | undefined;
}

/** A site's credentials, held in memory until all input has been validated. */
interface Credentials {
  readonly site: string;
  /** The site's entry in `fleet.json`. */
  readonly entry: Fleet["sites"][string];
  /** The secret files to write, by path. */
  readonly files: Readonly<Record<string, string>>;
  /** Null if the site logs in to the broker without a password. */
  readonly password: string | null;
  /** The file from which the operator must pass the password on to the broker, if there is one. */
  readonly passwordFile: string | undefined;
  /** The ids of the site's repositories, the open one first. */
  readonly repositories: readonly string[];
}

/** Adds the sites to `fleet.json` and to the server, and writes their credentials. If any input is bad, it throws before writing anything. */
export async function enrol(request: EnrolRequest): Promise<Output> {
  const fleet = knownFleet();
  const { sites, generatesPassword } = request;
  assertNewSites(fleet, sites);
  const all = sites.map((site) => {
    const credentials = issue(fleet, site, request, fleet.hasServer || generatesPassword, [
      newRepositoryKey(),
    ]);
    return { ...credentials, files: { ...credentials.files, ...newBoxSecrets(site) } };
  });
  const existing = all.flatMap(({ files }) => Object.keys(files)).filter((path) => existsSync(path));
  if (existing.length > 0)
    throw new UsageError(
      `${existing[0]} already exists, but its site is not in fleet.json. If an interrupted run has left it behind, run rm ${existing.join(" ")}`,
    );
  await save(fleet, all);
  const name = sites.length > 1 ? "SITE" : (sites[0] ?? "");
  const lines = [
    `Enrolled ${describeSites(sites)}. The credentials are in ${SECRETS}/.`,
    ...(fleet.hasServer ? [COPY_SERVER] : []),
    ...(!fleet.hasServer && generatesPassword
      ? [`On the broker, add each site as a user, with the password in ${passwordPath(name)}.`]
      : []),
    `To prepare a card for a new box, run trivet card BOOT-PARTITION --site ${name}.`,
  ];
  const result = all.map(({ site, passwordFile }) => ({
    site,
    file: sitePaths(site).credentials,
    passwordFile,
  }));
  return { result, text: lines };
}

/** Returns the files with the secrets that `trivet card` gives to each box of the site. */
function newBoxSecrets(site: string): Credentials["files"] {
  const { clusterKey, consolePassword } = sitePaths(site);
  // The password is in hex, because the console's keyboard layout is unknown.
  return {
    [clusterKey]: `${newClusterKey()}\n`,
    [consolePassword]: `${randomBytes(CONSOLE_PASSWORD_BYTES).toString("hex")}\n`,
  };
}

function assertNewSites(fleet: Fleet, sites: readonly string[]): void {
  assertServerPresent(fleet);
  const users: readonly string[] = fleet.hasServer ? listPrivilegedUsers() : OFFICE_USERS;
  for (const [nth, site] of sites.entries()) {
    if (plainName.parse(site) === undefined)
      throw new UsageError(`${JSON.stringify(site)} is not a valid site id: ${plainName.allowed}`);
    // A site logs in with its id, so it would get this user's rights.
    if (users.includes(site))
      throw new UsageError(`${site} is the name of a broker user of head office. Choose another site id`);
    if (sites.indexOf(site) < nth) throw new UsageError(`Site ${site} is listed twice`);
    if (Object.hasOwn(fleet.sites, site))
      throw new UsageError(
        `Site ${site} is already enrolled. To issue new credentials, run trivet site rekey ${site}`,
      );
  }
}

export async function rekey(request: RekeySiteRequest): Promise<Output> {
  const { site } = request;
  const { file, passwordFile, steps } = await replaceCredentials(request, null);
  const lines = [
    `Wrote ${file} with a new key. Reports signed with the old key are now ignored. Next steps:`,
    ...steps,
    `- Plug in a box with a card from trivet card --site ${site}. Or copy the file to a box of the site, and run trivet site join ${site}.site there.`,
    "- Change each of this site's secrets, encrypt it with trivet fleet seal, and publish it.",
  ];
  return { result: { site, file, passwordFile }, text: lines };
}

/**
 * Replaces a site's key and broker password, and adds a `RekeyCommand` to undo the `theft`, if any. Resolves with the `steps` that are left to
 * disable the old login. The new credentials are delivered in a file, because a stolen box can read all that the broker sends to the site.
 */
export async function replaceCredentials(request: RekeySiteRequest, theft: Theft | null) {
  const { site, connection } = request;
  const fleet = knownFleet();
  const { key = "", flags = [], replaced = [] } = fleet.sites[knownSite(fleet, site)] ?? {};
  const given = [...listAccessFlags(connection), ...(connection.caFile === undefined ? [] : ["broker-ca"])];
  const missing = flags.find((flag) => flag !== "password-file" && !given.includes(flag));
  if (missing !== undefined)
    throw new UsageError(
      `Site ${site} was enrolled with --${missing}. Pass that flag again, with new credentials if it had any`,
    );
  const command = {
    grantKey: readGrantKey(request.grantKeyFile, fleet),
    replaced: [...replaced, { keyId: idOfKey(parseTrustedKey(key, FLEET_FILE)), ...(theft && { theft }) }],
  };
  const needsPassword = fleet.hasServer || flags.includes("password-file");
  const credentials = issue(fleet, site, request, needsPassword, nextRepositoryKeys(site, theft), command);
  await recordAtDesk(theft ? "site rekeyed after a theft" : "site rekeyed", { site, ...theft });
  await save(fleet, [credentials]);
  const { passwordFile } = credentials;
  const steps = [
    ...(fleet.hasServer ? [`- ${COPY_SERVER} Until then, the old password still works.`] : []),
    ...(passwordFile
      ? [
          `- On the broker, change the password of user ${site} to the one in ${passwordFile}. Until then, the old password still works.`,
        ]
      : []),
    ...(connection.certificateFiles
      ? ["- On the broker, revoke the old certificate. Until then, it still works."]
      : []),
  ];
  return { file: sitePaths(site).credentials, passwordFile, steps };
}

function newRepositoryKey(): RepositoryKeys[number] {
  return { id: randomBytes(REPOSITORY_ID_BYTES).toString("hex"), password: newPassword() };
}

/** A site keeps its repository until a theft closes it. It keeps the keys of closed ones too, since it may have to restore from them. */
function nextRepositoryKeys(site: string, theft: Theft | null): RepositoryKeys {
  const path = sitePaths(site).credentials;
  if (!existsSync(path))
    printNote(
      `Warning: ${path} is missing, so the site gets a new repository, and cannot read its earlier backups.`,
    );
  const keys = existsSync(path) ? parseEnrolment(readTextFile(path)).backups.keys : [];
  if (theft === null && keys.length > 0) return keys;
  const sinceMs = theft?.sinceMs ?? Infinity;
  const closed = keys.map((key) => ({ ...key, stolenMs: Math.min(key.stolenMs ?? Infinity, sinceMs) }));
  return [newRepositoryKey(), ...closed];
}

/**
 * Creates a site's key. If the site `needsPassword`, also creates that, unless `--password-file` has one. Throws a `UsageError` if the
 * connection flags are unusable.
 */
function issue(
  fleet: Fleet,
  site: string,
  options: SiteOptions,
  needsPassword: boolean,
  repositoryKeys: RepositoryKeys,
  command?: Pick<RekeyCommand, "replaced"> & { readonly grantKey: KeyObject },
): Credentials {
  const { connection, passwordFile: givenFile } = options;
  const password = givenFile === undefined ? (needsPassword ? newPassword() : null) : readPassword(givenFile);
  const broker = parseSiteBroker(fleet.sites[site]?.broker ?? fleet.broker, connection);
  const authorities = readBrokerCa(connection) ?? fleet.authorities;
  const { privateKey: identity, publicKey: key } = generateKeyPairSync("ed25519", {
    privateKeyEncoding: { type: "pkcs8", format: "pem" },
    publicKeyEncoding: { type: "spki", format: "pem" },
  });
  // Trust only the current operator key, because earlier keys may have been stolen.
  const operators = fleet.operators.slice(-1);
  const access = { broker, authorities, password, ...readConnectionOptions(connection) };
  const signed =
    command &&
    signRekeyCommand({ keyId: idOfKey(createPublicKey(key)), replaced: command.replaced }, command.grantKey);
  const text = toText({
    fleet: fleet.fleet,
    site,
    ...access,
    operators,
    grantKey: fleet.grantKey,
    successions: fleet.successions?.grant,
    identity,
    sealingKeys: readTextFile(SEALING_KEY),
    backups: { url: backupsUrl(fleet, site), keys: repositoryKeys },
    order: signed,
  });
  if (Buffer.byteLength(text) > ENROLMENT_BYTES_MAX)
    throw new UsageError(
      `The site file (${Buffer.byteLength(text)} bytes) exceeds the limit of ${ENROLMENT_BYTES_MAX}. Put only the broker's CA certificate in --broker-ca`,
    );
  const flags = [
    ...(password === null ? [] : ["password-file"]),
    ...(authorities === fleet.authorities ? [] : ["broker-ca"]),
    ...listAccessFlags(connection),
  ];
  const passwordFile = password === null || fleet.hasServer ? undefined : (givenFile ?? passwordPath(site));
  const isWritten = passwordFile !== undefined && givenFile === undefined;
  const boxes = options.boxes ?? fleet.sites[site]?.boxes;
  return {
    site,
    entry: {
      key,
      ...(boxes !== undefined && { boxes }),
      flags,
      ...(command && { replaced: command.replaced }),
      ...(broker !== fleet.broker && { broker }),
    },
    files: { [sitePaths(site).credentials]: text, ...(isWritten && { [passwordFile]: `${password}\n` }) },
    password,
    passwordFile,
    repositories: repositoryKeys.map(({ id }) => id),
  };
}

/** Returns the names under which `fleet.json` records that a site needs a certificate or a proxy. */
function listAccessFlags({ certificateFiles, proxy }: Connection): readonly string[] {
  return [...(certificateFiles ? ["client-cert"] : []), ...(proxy ? ["proxy"] : [])];
}

/** Writes `fleet.json` last, so that it never lists a site that lacks its credentials or cannot log in. */
async function save(fleet: Fleet, all: readonly Credentials[]): Promise<void> {
  assertServerPresent(fleet);
  if (fleet.hasServer) readBackups();
  await mkdir(SECRETS, { recursive: true, mode: 0o700 });
  for (const { files } of all)
    for (const [path, text] of Object.entries(files)) await replaceFileAt(path, text, SECRET_MODE);
  if (fleet.hasServer) {
    await setRepositories(all);
    await letIn(new Map(all.flatMap(({ site, password }) => (password === null ? [] : [[site, password]]))));
  }
  const entries = Object.fromEntries(all.map(({ site, entry }) => [site, entry]));
  await writeFleet({ ...fleet, sites: { ...fleet.sites, ...entries } });
}
