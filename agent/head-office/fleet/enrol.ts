import { generateKeyPairSync, randomBytes } from "node:crypto";
import { existsSync } from "node:fs";
import { rm, writeFile } from "node:fs/promises";
import { type ParsedArguments, printResult, UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { plainName } from "../../core/config/setting-kind.ts";
import { parseTrustedKey } from "../../services/fleet/signature.ts";
import { ENROLMENT_BYTES_MAX } from "../../services/fleet/site/fleet-objects.ts";
import { type Fleet, knownFleet, knownSite, readFleet, toText, writeFleet } from "./fleet-file.ts";
import { parseBrokerFlag, publicPem, readBrokerCa, readConnectionOptions } from "./with-broker.ts";

const PASSWORD_BYTES = 24;

/** A site's credentials, held in memory until all input has been validated. */
interface Credentials {
  readonly site: string;
  /** The site's entry in `fleet.json`. */
  readonly entry: Fleet["sites"][string];
  /** The secret files to write, by path. */
  readonly files: Readonly<Record<string, string>>;
  /** The file with the site's broker password, if it has one. */
  readonly passwordFile: string | undefined;
}

/** Adds the sites to `fleet.json`, and writes `<site>.site` for each. If any input is bad, it throws before writing anything. */
export async function enrol(args: ParsedArguments): Promise<void> {
  const fleet = readFleet() ?? newFleet(args);
  assertSameFleet(fleet, args);
  assertNewSites(fleet, args.operands);
  const isGenerated = args.has("generate-password");
  if (isGenerated && args.has("password-file"))
    throw new UsageError("Use either --generate-password or --password-file, not both");
  const shared = ["password-file", "client-cert"].find(args.has);
  if (shared !== undefined && args.operands.length > 1)
    throw new UsageError(
      `Sites that share a --${shared} could impersonate each other. Enrol them one at a time, or use --generate-password`,
    );
  const all = args.operands.map((site) => issue(fleet, site, args, isGenerated));
  const existing = all.flatMap(({ files }) => Object.keys(files)).find((path) => existsSync(path));
  if (existing !== undefined)
    throw new UsageError(
      `${existing} already exists, but the site is not in fleet.json. Remove the file first`,
    );
  await save(fleet, all);
  const lines = [
    ...all.map(({ site }) => `Wrote ${site}.site, the credentials for site ${site}.`),
    ...(isGenerated ? ["On the broker, add each site as a user, with the password in SITE.password."] : []),
    `On one box of ${all.length > 1 ? "each" : "the"} site, run trivet fleet join ${all.length > 1 ? "SITE" : args.operand}.site. Then delete the file.`,
  ];
  const result = all.map(({ site, passwordFile }) => ({ site, file: `${site}.site`, passwordFile }));
  printResult(args, result, lines.join("\n"));
}

function assertNewSites(fleet: Fleet, sites: readonly string[]): void {
  for (const [nth, site] of sites.entries()) {
    if (plainName.parse(site) === undefined)
      throw new UsageError(`${JSON.stringify(site)} is not a valid site id: ${plainName.allowed}`);
    if (sites.indexOf(site) < nth) throw new UsageError(`Site ${site} is listed twice`);
    if (Object.hasOwn(fleet.sites, site))
      throw new UsageError(
        `Site ${site} is already enrolled. To issue new credentials, run trivet fleet rekey ${site}`,
      );
  }
}

/**
 * Replaces a site's key and broker password. The new credentials are delivered in a file rather than through the broker, because
 * a stolen box can read everything that the site can.
 */
export async function rekey(args: ParsedArguments): Promise<void> {
  const site = args.operand;
  const fleet = knownFleet();
  const { flags = [] } = fleet.sites[knownSite(fleet, site)] ?? {};
  const missing = flags.find((flag) => flag !== "password-file" && !args.has(flag));
  if (missing !== undefined)
    throw new UsageError(
      `Site ${site} was enrolled with --${missing}. Pass that flag again, with new credentials if it had any`,
    );
  const isGenerated = flags.includes("password-file") && !args.has("password-file");
  const credentials = issue(fleet, site, args, isGenerated);
  await save(fleet, [credentials]);
  const { passwordFile } = credentials;
  const steps = [
    `Wrote ${site}.site with a new key. Reports signed with the old key are now ignored. Next steps:`,
    ...(passwordFile
      ? [
          `- On the broker, change the password of user ${site} to the one in ${passwordFile}. Until then, the old password still works.`,
        ]
      : []),
    ...(args.has("client-cert")
      ? ["- On the broker, revoke the old certificate. Until then, it still works."]
      : []),
    `- On one box of the site, run trivet fleet join ${site}.site. Then delete the file.`,
    "- Change each of this site's secrets, encrypt it with trivet fleet seal, and publish it.",
  ];
  printResult(args, { site, file: `${site}.site`, passwordFile }, steps.join("\n"));
}

/** Creates a site's credentials: a key, and a password if `isGenerated`. Throws a `UsageError` if the connection flags are unusable. */
function issue(fleet: Fleet, site: string, args: ParsedArguments, isGenerated: boolean): Credentials {
  const password = isGenerated ? randomBytes(PASSWORD_BYTES).toString("base64url") : readPassword(args);
  const { broker, login } = parseBrokerFlag(args.text("broker") ?? fleet.sites[site]?.broker ?? fleet.broker);
  if (login !== null)
    throw new UsageError(
      "Remove USER:PASSWORD@ from --broker. A site logs in with its id and the password from --password-file",
    );
  if ((args.has("client-cert") || args.has("broker-ca")) && !/^(mqtts|wss):/.test(broker))
    throw new UsageError("--client-cert and --broker-ca need a broker with TLS: mqtts:// or wss://");
  const authorities = readBrokerCa(args) ?? fleet.authorities;
  const { privateKey: identity, publicKey: key } = generateKeyPairSync("ed25519", {
    privateKeyEncoding: { type: "pkcs8", format: "pem" },
    publicKeyEncoding: { type: "spki", format: "pem" },
  });
  // Trust only the current operator key, because earlier keys may have been stolen.
  const operators = fleet.operators.slice(-1);
  const access = { broker, authorities, password, ...readConnectionOptions(args) };
  const text = toText({ fleet: fleet.fleet, site, ...access, operators, identity });
  if (Buffer.byteLength(text) > ENROLMENT_BYTES_MAX)
    throw new UsageError(
      `The site file (${Buffer.byteLength(text)} bytes) exceeds the limit of ${ENROLMENT_BYTES_MAX}. Put only the broker's CA certificate in --broker-ca`,
    );
  const flags = [
    ...(password === null ? [] : ["password-file"]),
    ...(authorities === fleet.authorities ? [] : ["broker-ca"]),
    ...["client-cert", "proxy"].filter((flag) => args.has(flag)),
  ];
  return {
    site,
    entry: { key, flags, ...(broker !== fleet.broker && { broker }) },
    files: { [`${site}.site`]: text, ...(isGenerated && { [`${site}.password`]: `${password}\n` }) },
    passwordFile: isGenerated ? `${site}.password` : args.text("password-file"),
  };
}

/** Writes the sites' credentials before `fleet.json`, so that `fleet.json` never lists a site whose credentials were not written. */
async function save(fleet: Fleet, all: readonly Credentials[]): Promise<void> {
  for (const { files } of all)
    for (const [path, text] of Object.entries(files)) await writeSecret(path, text);
  const entries = Object.fromEntries(all.map(({ site, entry }) => [site, entry]));
  await writeFleet({ ...fleet, sites: { ...fleet.sites, ...entries } });
}

/** Throws a `UsageError` if `--fleet` or `--key` is given and differs from what `fleet.json` already has. */
function assertSameFleet({ fleet, operators }: Fleet, args: ParsedArguments): void {
  if ((args.text("fleet") ?? fleet) !== fleet)
    throw new UsageError(
      `--fleet: fleet.json belongs to the fleet ${fleet}. Use a separate directory for each fleet`,
    );
  const key = args.text("key");
  if (key !== undefined && readPublicPem(key) !== operators.at(-1))
    throw new UsageError(
      "--key is not the fleet's current key. To rotate the key, use trivet fleet publish --new-key",
    );
}

function newFleet(args: ParsedArguments): Fleet {
  const [fleet, broker, key] = ["fleet", "broker", "key"].map((flag) => {
    const value = args.text(flag);
    if (value === undefined) throw new UsageError(`The first trivet fleet enrol needs --${flag}`);
    return value;
  }) as [string, string, string];
  if (plainName.parse(fleet) === undefined) throw new UsageError(`--fleet: ${plainName.allowed}`);
  const operators = [readPublicPem(key)];
  return {
    fleet,
    broker: parseBrokerFlag(broker).broker,
    authorities: readBrokerCa(args),
    operators,
    sites: {},
  };
}

function readPublicPem(path: string): string {
  return publicPem(parseTrustedKey(readTextFile(path), path));
}

function readPassword(args: ParsedArguments): string | null {
  const path = args.text("password-file");
  if (path === undefined) return null;
  const password = readTextFile(path).replace(/\r?\n$/, "");
  // Reject control characters, and also a byte order mark, which would become part of the password.
  if (/^[^\p{Cc}\uFEFF]+$/u.test(password)) return password;
  throw new UsageError(
    `--password-file: ${path} must contain the password on one line, without a byte order mark`,
  );
}

/** Replaces any existing file with a new one that has mode 0600 from the start, so that other users can never read the secret. */
async function writeSecret(path: string, text: string): Promise<void> {
  await rm(path, { force: true });
  await writeFile(path, text, { flag: "wx", mode: 0o600, flush: true });
}
