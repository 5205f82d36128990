import { createPrivateKey, createPublicKey, type KeyObject, X509Certificate } from "node:crypto";
import { existsSync } from "node:fs";
import { readAuthorities } from "../../cli/agent-settings.ts";
import { type FlagSpec, JSON_FLAG, type ParsedArguments, UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import type { BrokerAccess } from "../../protocol/link/broker-stream.ts";
import { BROKER_URL_ALLOWED, type BrokerUrl, parseBrokerUrl } from "../../protocol/link/broker-url.ts";
import { FleetBroker } from "./fleet-broker.ts";
import { type Fleet, knownFleet, knownSite } from "./fleet-file.ts";
import { type OfficeUser, passwordPath, readPassword } from "./secret-files.ts";

export const CLIENT_KEY: FlagSpec = {
  name: "client-key",
  placeholder: "FILE",
  doc: "the private key of --client-cert (PEM)",
};
export const BROKER_CA: FlagSpec = {
  name: "broker-ca",
  placeholder: "FILE",
  doc: "the CA that signs the broker's certificate (PEM; default: the one in fleet.json, or else the public CAs)",
};

/** The flags of commands that connect to the broker as the operator. */
export const LOGIN_FLAGS: readonly FlagSpec[] = [
  {
    name: "broker",
    placeholder: "MQTT-URL",
    doc: "the broker to connect to; put USER:PASSWORD@ before the host to log in (TRIVET_FLEET_BROKER; default: the one in fleet.json, with a password from secrets/)",
  },
  BROKER_CA,
  { name: "client-cert", placeholder: "FILE", doc: "your TLS client certificate (PEM)" },
  CLIENT_KEY,
  { name: "proxy", placeholder: "URL", doc: "the HTTP proxy to connect through" },
];

/** The flags of a command that logs in to the broker and prints a result. */
export const BROKER_FLAGS: readonly FlagSpec[] = [...LOGIN_FLAGS, JSON_FLAG];

export type BrokerAction<T> = (broker: FleetBroker, fleet: Fleet) => Promise<T>;

/** Connects to the broker as the operator, and disconnects when `act` has settled. */
export function withBroker<T>(args: ParsedArguments, act: BrokerAction<T>): Promise<T> {
  return withBrokerAs("operator", args, act);
}

/** Like `withBroker`. It logs in as `user` if `secrets/` has that user's password, unless the broker's URL has another login. */
export function withBrokerAs<T>(user: OfficeUser, args: ParsedArguments, act: BrokerAction<T>): Promise<T> {
  return withBrokerLogin(() => findOfficeLogin(user), args, act);
}

export function findOfficeLogin(user: OfficeUser): BrokerUrl["login"] {
  return existsSync(passwordPath(user)) ? { user, password: readPassword(passwordPath(user)) } : null;
}

/** Like `withBroker`. It logs in with the result of `findLogin`, unless the broker's URL has a login or names another broker. */
export async function withBrokerLogin<T>(
  findLogin: () => BrokerUrl["login"],
  args: ParsedArguments,
  act: BrokerAction<T>,
  fleet = knownFleet(),
): Promise<T> {
  const { access, login } = resolveBroker(fleet, findLogin, args);
  const broker = await FleetBroker.open(fleet, access, login);
  return act(broker, fleet).finally(() => broker.close());
}

/** Returns the broker and the login that the flags, the environment and the fleet's directory select. */
export function resolveBroker(
  fleet: Fleet,
  findLogin: () => BrokerUrl["login"],
  args: ParsedArguments,
): { readonly access: BrokerAccess; readonly login: BrokerUrl["login"] } {
  const url = args.text("broker") ?? (process.env["TRIVET_FLEET_BROKER"] || fleet.broker);
  const { broker: address, login } = parseBrokerFlag(url);
  // Send a stored password only to the fleet's own broker, so that a mistyped --broker cannot leak it.
  const stored = login === null && address === parseBrokerUrl(fleet.broker)?.broker ? findLogin() : null;
  const authorities = readBrokerCa(args) ?? fleet.authorities;
  const access = { broker: address, authorities, ...readConnectionOptions(args) };
  return { access, login: login ?? stored };
}

export function readBrokerCa(args: ParsedArguments): string | null {
  const path = args.text("broker-ca");
  return path === undefined ? null : readAuthorities(path);
}

/** Returns the normalized URL of a broker for sites. Throws a `UsageError` if it has a login, or lacks the TLS that the flags need. */
export function parseSiteBroker(url: string, args: ParsedArguments): string {
  const { broker, login } = parseBrokerFlag(url);
  if (login !== null)
    throw new UsageError(
      "Remove USER:PASSWORD@ from --broker. A site logs in with its id and the password from trivet site create --password-file",
    );
  if ((args.has("client-cert") || args.has("broker-ca")) && !/^(mqtts|wss):/.test(broker))
    throw new UsageError("--client-cert and --broker-ca need a broker with TLS: mqtts:// or wss://");
  return broker;
}

function parseBrokerFlag(url: string): BrokerUrl {
  const found = parseBrokerUrl(url);
  if (found === undefined) throw new UsageError(`--broker: ${BROKER_URL_ALLOWED}`);
  return found;
}

export function readConnectionOptions(args: ParsedArguments): Pick<BrokerAccess, "certificate" | "proxy"> {
  const [chain, key, proxy = null] = ["client-cert", "client-key", "proxy"].map((flag) => args.text(flag));
  if ((chain === undefined) !== (key === undefined))
    throw new UsageError("--client-cert and --client-key must be used together");
  if (proxy !== null && !isProxyUrl(proxy))
    throw new UsageError(
      "--proxy must be http://[USER:PASSWORD@]HOST:PORT. In the user name and password, write %25 for % and %23 for #",
    );
  return { certificate: chain && key ? readCertificate(chain, key) : null, proxy };
}

function isProxyUrl(text: string): boolean {
  // A proxy URL has the same structure as a broker URL, so reuse that parser.
  return /^http:\/\/(?!:)/.test(text) && parseBrokerUrl(text.replace(/^http/, "mqtt")) !== undefined;
}

function readCertificate(chainPath: string, keyPath: string): BrokerAccess["certificate"] {
  const chain = readTextFile(chainPath);
  const key = readTextFile(keyPath);
  try {
    const certificate = new X509Certificate(chain);
    if (!certificate.checkPrivateKey(createPrivateKey(key)))
      throw new Error(`${keyPath} is not the key of ${chainPath}`);
    if (Date.parse(certificate.validTo) < Date.now())
      throw new Error(`the certificate expired on ${certificate.validTo}`);
  } catch (error) {
    throw new UsageError(
      `--client-cert and --client-key must be a valid certificate and its unencrypted key, in PEM: ${messageOf(error)}`,
    );
  }
  return { chain, key };
}

/** Parses a flag's comma-separated list of sites. Throws a `UsageError` for an unknown site. */
export function parseSitesFlag(args: ParsedArguments, flag: string, fleet: Fleet): readonly string[] {
  const names = args.list(flag).flatMap((list) => list.split(","));
  return names.filter(Boolean).map((site) => knownSite(fleet, site));
}

export function publicPem(key: KeyObject): string {
  const publicKey = key.type === "private" ? createPublicKey(key) : key;
  return String(publicKey.export({ type: "spki", format: "pem" }));
}
