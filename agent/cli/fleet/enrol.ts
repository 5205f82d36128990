import { generateKeyPairSync, randomBytes } from "node:crypto";
import { existsSync } from "node:fs";
import { rm, writeFile } from "node:fs/promises";
import { ENROLMENT_BYTES_MAX } from "../../api/routes/cluster-handler.ts";
import { plainName } from "../../config/setting-kind.ts";
import { parseTrustedKey } from "../../fleet/signature.ts";
import { readAuthorities } from "../agent-settings.ts";
import { EXIT_CODE, type ParsedArguments, printAnswer, UsageError } from "../command.ts";
import { type Fleet, knownFleet, knownSite, readFleet, toText, writeFleet } from "./fleet-file.ts";
import { brokerIn, type Io, publicPem, read, wayOf } from "./with-broker.ts";

const PASSWORD_BYTES = 24;

/** Adds a site to `fleet.json`, and writes `<site>.site`. */
export async function enrol(site: string, given: ParsedArguments, io: Io): Promise<number> {
  if (plainName.parse(site) === undefined) throw new UsageError(`The id of a site: ${plainName.allowed}`);
  const fleet = readFleet() ?? newFleet(given);
  const path = `${site}.site`;
  if (Object.hasOwn(fleet.sites, site))
    throw new UsageError(
      `${site} is enrolled already. For a new file with a new key, run trivet fleet rekey ${site}`,
    );
  if (existsSync(path))
    throw new UsageError(`${path} exists, but fleet.json has no such site: remove the file first`);
  await issue(fleet, site, given, passwordIn(given));
  const text = `${path} lets a site in as ${site}: on one of its boxes, run trivet fleet join ${path}. Then delete it.`;
  printAnswer(given, io, { site, file: path }, text);
  return EXIT_CODE.done;
}

/**
 * Replaces the key and the broker password of a site. The new ones travel in a file, as the first ones did: whatever the site can read
 * through the broker, the thief of one of its boxes can read, too.
 */
export async function rekey(site: string, given: ParsedArguments, io: Io): Promise<number> {
  const fleet = knownFleet();
  const { flags = [] } = fleet.sites[knownSite(fleet, site)] ?? {};
  const missing = flags.find((flag) => flag !== "password-file" && !given.has(flag));
  if (missing !== undefined)
    throw new UsageError(
      `${site} was enrolled with --${missing}: give that again, with new secrets if it has any`,
    );
  const isGenerated = flags.includes("password-file") && !given.has("password-file");
  const password = isGenerated ? randomBytes(PASSWORD_BYTES).toString("base64url") : passwordIn(given);
  const passwordFile = isGenerated ? `${site}.password` : given.text("password-file");
  await issue(fleet, site, given, password);
  if (isGenerated) await writeSecret(`${site}.password`, `${password}\n`);
  const steps = [
    `${site}.site has a new key, and reports with the old one no longer count. What is left to do:`,
    ...(passwordFile
      ? [
          `- On the broker, give the user ${site} the password in ${passwordFile}. Until then, the old one works.`,
        ]
      : []),
    ...(given.has("client-cert")
      ? ["- On the broker, revoke the old certificate. Until then, it works."]
      : []),
    `- On one box of the site, run trivet fleet join ${site}.site. Then delete the file.`,
    "- Change every secret that was sealed for this site, seal it again, and publish it.",
  ];
  printAnswer(given, io, { site, file: `${site}.site`, passwordFile }, steps.join("\n"));
  return EXIT_CODE.done;
}

/** Writes `<site>.site` with a new key, and records the site. Throws a `UsageError` before that if the site could not connect with it. */
async function issue(
  fleet: Fleet,
  site: string,
  given: ParsedArguments,
  password: string | null,
): Promise<void> {
  assertSameFleet(fleet, given);
  const { broker, login } = brokerIn(given.text("broker") ?? fleet.sites[site]?.broker ?? fleet.broker);
  if (login !== null)
    throw new UsageError(
      "--broker: a site logs in with its id and --password-file, so leave out USER:PASSWORD@",
    );
  if ((given.has("client-cert") || given.has("broker-ca")) && !/^(mqtts|wss):/.test(broker))
    throw new UsageError("--client-cert and --broker-ca need a broker with TLS: mqtts:// or wss://");
  const authorities = authoritiesIn(given) ?? fleet.authorities;
  const { privateKey: identity, publicKey: key } = generateKeyPairSync("ed25519", {
    privateKeyEncoding: { type: "pkcs8", format: "pem" },
    publicKeyEncoding: { type: "spki", format: "pem" },
  });
  // A key that was replaced may be stolen.
  const operators = fleet.operators.slice(-1);
  const access = { broker, authorities, password, ...wayOf(given) };
  const text = toText({ fleet: fleet.fleet, site, ...access, operators, identity });
  if (Buffer.byteLength(text) > ENROLMENT_BYTES_MAX)
    throw new UsageError(
      `The file would have ${Buffer.byteLength(text)} bytes, and a site takes at most ${ENROLMENT_BYTES_MAX}: give --broker-ca only the authority of the broker`,
    );
  const flags = [
    ...(password === null ? [] : ["password-file"]),
    ...(authorities === fleet.authorities ? [] : ["broker-ca"]),
    ...["client-cert", "proxy"].filter((flag) => given.has(flag)),
  ];
  await writeSecret(`${site}.site`, text);
  await writeFleet({
    ...fleet,
    sites: { ...fleet.sites, [site]: { key, flags, ...(broker !== fleet.broker && { broker }) } },
  });
}

/** The flags of the first `enrol` may be repeated, but they do not change the fleet. */
function assertSameFleet({ fleet, operators }: Fleet, given: ParsedArguments): void {
  if ((given.text("fleet") ?? fleet) !== fleet)
    throw new UsageError(
      `--fleet: fleet.json is of the fleet ${fleet}. Another fleet needs a folder of its own`,
    );
  const key = given.text("key");
  if (key !== undefined && publicPem(parseTrustedKey(read(key), key)) !== operators.at(-1))
    throw new UsageError(
      "--key is not the fleet's current key. To change that, use trivet fleet publish --new-key",
    );
}

function newFleet(given: ParsedArguments): Fleet {
  const [fleet, broker, key] = ["fleet", "broker", "key"].map((flag) => {
    const value = given.text(flag);
    if (value === undefined) throw new UsageError(`The first trivet fleet enrol needs --${flag}`);
    return value;
  }) as [string, string, string];
  if (plainName.parse(fleet) === undefined) throw new UsageError(`--fleet: ${plainName.allowed}`);
  const operators = [publicPem(parseTrustedKey(read(key), key))];
  return { fleet, broker: brokerIn(broker).broker, authorities: authoritiesIn(given), operators, sites: {} };
}

function authoritiesIn(given: ParsedArguments): string | null {
  return given.has("broker-ca") ? readAuthorities(given.text("broker-ca") ?? "") : null;
}

function passwordIn(given: ParsedArguments): string | null {
  const path = given.text("password-file");
  if (path === undefined) return null;
  const password = read(path).replace(/\r?\n$/, "");
  // A byte order mark would become part of the password.
  if (/^[^\p{Cc}\uFEFF]+$/u.test(password)) return password;
  throw new UsageError(
    `--password-file: ${path} must hold the password as one line, without a byte order mark`,
  );
}

/** Nobody else can read the file at any time. */
async function writeSecret(path: string, text: string): Promise<void> {
  await rm(path, { force: true });
  await writeFile(path, text, { flag: "wx", mode: 0o600, flush: true });
}
