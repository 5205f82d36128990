import {
  createPrivateKey,
  createPublicKey,
  generateKeyPairSync,
  type KeyObject,
  pbkdf2Sync,
  randomBytes,
} from "node:crypto";
import { existsSync } from "node:fs";
import { join } from "node:path";
import { UsageError } from "../../../cli/command.ts";
import { readTextFile } from "../../../cli/read-text-file.ts";
import { ALWAYS } from "../../../core/tls/authority.ts";
import { parseCertificates } from "../../../core/tls/server-trust.ts";
import { keyIdOf, signCertificate, toPem } from "../../../core/tls/sign-certificate.ts";
import { replaceFileAt } from "../../../platform/files/atomic-file.ts";
import { formatUrl } from "../../../platform/listen.ts";
import { fleetTopics } from "../../../protocol/link/topics.ts";
import { type Fleet, toText } from "../../../server/fleet/fleet-file.ts";
import { secretPath } from "../../../server/fleet/secret-files.ts";
import { type BackupsFile, readBackupsFile } from "../../../server/gate/backup-rights.ts";
import { parseUser, teamAccount, usersOf } from "../../../server/gate/user-name.ts";
import { APP_USERS, SECRET_MODE } from "./secrets.ts";
import {
  BROKER_PORT,
  fillTemplate,
  readTemplates,
  recordTemplates,
  SERVER,
  WEB_PORT,
  writePrograms,
  writeServerFile,
} from "./server-templates.ts";

/**
 * A fleet's `server/` directory has everything that its broker and its registry need. It is copied to a machine on the internet, so it
 * must never get a key that signs documents or software, a cluster key, or a password in plain text.
 */
export const PASSWORDS = `${SERVER}/mosquitto.passwd`;
export const ACL = `${SERVER}/mosquitto.acl`;
const BACKUPS = `${SERVER}/backups.json`;
const CA_KEY = secretPath("ca.key");
const TLS_CERTIFICATE = `${SERVER}/tls.crt`;
export const COPY_SERVER = `If the server is another machine, copy ${SERVER}/ there again.`;
/** The parameters of `mosquitto_passwd`. Mosquitto 2.0.11 accepts no other length of salt or hash. */
const HASH = { iterations: 101, saltBytes: 12, bytes: 64 };

/** Broker passwords by user name. Null removes the user. */
type Logins = ReadonlyMap<string, string | null>;

/**
 * Fills the empty directory `server/`, and writes the key of its CA to `secrets/`. `host` is the DNS name or IP address at which the sites
 * reach the server. If that is a loopback address, the server listens only there. Resolves with the server's entries for `fleet.json`.
 */
export async function writeServer(
  fleet: string,
  host: string,
  logins: Logins,
): Promise<Pick<Fleet, "broker" | "authorities" | "registry">> {
  const { current } = await readTemplates();
  for (const [name, template] of Object.entries(current))
    await writeServerFile(name, fillTemplate(template, { fleet, host }));
  await writePrograms();
  await recordTemplates(current);
  await replaceFileAt(
    PASSWORDS,
    withLogins(
      "",
      new Map([...logins, ...APP_USERS.map((user) => [user, logins.get("rollout") ?? null] as const)]),
    ),
    SECRET_MODE,
  );
  const authorities = await writeCertificates(fleet, [host], null);
  return {
    broker: formatUrl("mqtts", host, BROKER_PORT),
    authorities,
    registry: formatUrl("https", host, WEB_PORT),
  };
}

/**
 * Replaces the CA and the server's key, and resolves with the new CA's certificate. The old CA cross-signs the new one, and the server
 * presents all such certificates, so a site that knows only an earlier CA still connects. Throws a `UsageError` without the old CA's key.
 */
export function replaceAuthority(fleet: string): Promise<string> {
  const [leaf, ...chain] = parseCertificates(readTextFile(TLS_CERTIFICATE)) ?? [];
  const privateKey = existsSync(CA_KEY) ? createPrivateKey(readTextFile(CA_KEY)) : null;
  const old = privateKey && toAuthority(fleet, { privateKey, publicKey: createPublicKey(privateKey) });
  // After an interrupted run, the key has signed the first certificate of the chain.
  if (!old || !leaf || ![leaf, chain[0]].some((each) => each?.verify(old.publicKey)))
    throw new UsageError(
      `${CA_KEY} is missing, or has not signed ${TLS_CERTIFICATE}. Only the old CA can vouch for a new one`,
    );
  const names = (leaf.subjectAltName ?? "").split(", ").map((name) => name.replace(/^[^:]*:/, ""));
  return writeCertificates(fleet, names, { old, chain: chain.join("") });
}

/** Creates a CA and the server's certificate, and resolves with the CA's certificate. Neither expires, since no one would renew them. */
async function writeCertificates(
  fleet: string,
  names: readonly string[],
  before: { readonly old: ReturnType<typeof toAuthority>; readonly chain: string } | null,
): Promise<string> {
  const newKeys = () => generateKeyPairSync("ec", { namedCurve: "prime256v1" });
  const authority = toAuthority(fleet, newKeys());
  const server = newKeys();
  const own = { subject: authority.name, publicKey: authority.publicKey, use: "chain", ...ALWAYS } as const;
  const subject = { organization: fleet, commonName: "Trivet fleet server" };
  const leaf = signCertificate(
    { subject, publicKey: server.publicKey, names, use: "node", ...ALWAYS },
    authority,
  );
  const chain = before === null ? "" : toPem(signCertificate(own, before.old)) + before.chain;
  const certificate = toPem(signCertificate(own, authority));
  const pem = { type: "pkcs8", format: "pem" } as const;
  await replaceFileAt(join(SERVER, "tls.key"), `${server.privateKey.export(pem)}`, SECRET_MODE);
  await replaceFileAt(TLS_CERTIFICATE, toPem(leaf) + chain);
  await replaceFileAt(join(SERVER, "ca.crt"), certificate);
  await replaceFileAt(CA_KEY, `${authority.privateKey.export(pem)}`, SECRET_MODE);
  return certificate;
}

/** Each CA has a name of its own, or OpenSSL would take a cross-signed certificate for a self-signed one. */
function toAuthority(fleet: string, keys: Readonly<Record<"privateKey" | "publicKey", KeyObject>>) {
  const commonName = `Trivet fleet authority ${keyIdOf(keys.publicKey).toString("hex", 0, 4)}`;
  return { ...keys, name: { organization: fleet, commonName } };
}

/** Throws a `UsageError` if the fleet has a server whose directory is not here. Call this before writing anything. */
export function assertServerPresent({ hasServer }: Pick<Fleet, "hasServer">): void {
  if (!hasServer || existsSync(PASSWORDS)) return;
  throw new UsageError(
    `There is no ${PASSWORDS}. Copy ${SERVER}/ back from your server. If you now run your own broker, set "hasServer" to false in fleet.json`,
  );
}

/** Returns the users to whom the broker's access list gives rights of their own. Throws a `UsageError` if the list is missing. */
export function listPrivilegedUsers(): readonly string[] {
  return Array.from(readTextFile(ACL).matchAll(/^user +(\S+)/gm), ([, user = ""]) => user);
}

/** Returns the URL below which a site has its repositories, or null if the fleet has no server. */
export function backupsUrl({ hasServer, registry }: Fleet, site: string): string | null {
  return hasServer && registry !== null ? new URL(`/backups/${site}`, registry).href : null;
}

/** Throws a `UsageError` if the file is missing or invalid. */
export function readBackups(): BackupsFile {
  const file = readBackupsFile(BACKUPS);
  if (file !== null) return file;
  throw new UsageError(`${BACKUPS} must be a JSON object with the number "quotaGb" and the object "sites"`);
}

/** Tells the server which repositories these sites have, the open one first. */
export function setRepositories(
  all: readonly { readonly site: string; readonly repositories: readonly string[] }[],
): Promise<void> {
  const file = readBackups();
  const entries = all.map(({ site, repositories }) => [site, { ...file.sites[site], repositories }]);
  return replaceFileAt(
    BACKUPS,
    toText({ ...file, sites: { ...file.sites, ...Object.fromEntries(entries) } }),
  );
}

/** Adds users to the broker's password file, or replaces their passwords. */
export function letIn(logins: Logins): Promise<void> {
  return replaceFileAt(PASSWORDS, withLogins(readTextFile(PASSWORDS), logins));
}

/** Lets a person log in with this password, to use the tunnels and read the labels of these sites (null for all). Null removes the person. */
export function setPersonLogin(
  fleet: string,
  person: string,
  login: (ExpiringLogin & { readonly sites: readonly string[] | null }) | null,
): Promise<void> {
  const rules = (login?.sites ?? ["+"]).flatMap((name) => {
    const { tunnelIn, tunnelOut, online, site } = fleetTopics({ fleet, site: name });
    return [`write ${tunnelIn}`, `read ${tunnelOut}`, `read ${online}`, `read ${site}`];
  });
  return setLogin(fleet, person, login, rules);
}

/** Lets one of an app's keys log in with this password, at the broker and at the registry. Null removes the key. */
export function setTeamLogin(
  fleet: string,
  app: string,
  key: string,
  login: ExpiringLogin | null,
): Promise<void> {
  const topics = fleetTopics({ fleet, site: "+" });
  const rules = [`readwrite ${topics.app}${app}`, `read ${topics.appReport}${app}`, `read ${topics.online}`];
  return setLogin(fleet, teamAccount(app, key), login, rules);
}

interface ExpiringLogin {
  readonly password: string;
  readonly expiresMs: number;
}

async function setLogin(
  fleet: string,
  name: string,
  login: ExpiringLogin | null,
  rules: readonly string[],
): Promise<void> {
  const users = login === null ? [] : usersOf({ name, expiresMs: login.expiresMs });
  const earlier = [...listPrivilegedUsers(), ...(readTextFile(PASSWORDS).match(/^[^:\n]+/gm) ?? [])].filter(
    (user) => parseUser(user).account === `${name}@`,
  );
  const lines = [...rules, `readwrite ${fleetTopics({ fleet, site: "" }).echo}`].map(
    (rule) => `topic ${rule}`,
  );
  const blocks = users.map((user) => [`user ${user}`, ...lines].join("\n"));
  const others = readTextFile(ACL)
    .trimEnd()
    .split("\n\n")
    .filter((block) => !earlier.some((user) => block.startsWith(`user ${user}\n`)));
  // The access list comes first, because the server reloads both files when the passwords change.
  await replaceFileAt(ACL, `${[...others, ...blocks].join("\n\n")}\n`);
  await letIn(
    new Map([
      ...earlier.map((user) => [user, null] as const),
      ...users.map((user) => [user, login?.password ?? null] as const),
    ]),
  );
}

/** Returns the text of a Mosquitto password file with `logins` in it. The lines of other users stay as they are. */
function withLogins(text: string, logins: Logins): string {
  const others = text.split("\n").filter((line) => line !== "" && !logins.has(line.split(":", 1).join()));
  const lines = [...logins].flatMap(([user, password]) =>
    password === null ? [] : `${user}:${hashPassword(password)}`,
  );
  return [...others, ...lines, ""].join("\n");
}

/** Returns `$7$ITERATIONS$SALT$HASH`, Mosquitto's format for PBKDF2 with SHA-512. */
function hashPassword(password: string): string {
  const salt = randomBytes(HASH.saltBytes);
  const hash = pbkdf2Sync(password, salt, HASH.iterations, HASH.bytes, "sha512");
  return `$7$${HASH.iterations}$${salt.toString("base64")}$${hash.toString("base64")}`;
}
