import { createPrivateKey, createPublicKey, type KeyObject, X509Certificate } from "node:crypto";
import { existsSync } from "node:fs";
import { readAuthorities } from "../../cli/agent-settings.ts";
import { UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import type { BrokerAccess } from "../../protocol/link/broker-stream.ts";
import { BROKER_URL_ALLOWED, type BrokerUrl, parseBrokerUrl } from "../../protocol/link/broker-url.ts";
import { FleetBroker } from "./fleet-broker.ts";
import { type Fleet, knownFleet } from "./fleet-file.ts";
import { type OfficeUser, passwordPath, readPassword } from "./secret-files.ts";

/**
 * How to reach the fleet's broker and its registry, where that differs from what the fleet's directory says. It names files instead of
 * holding their contents, so that a command that runs for long uses a renewed certificate when it reconnects.
 */
export interface Connection {
  readonly url?: BrokerUrl | undefined;
  readonly caFile?: string | undefined;
  readonly certificateFiles?: { readonly chain: string; readonly key: string } | undefined;
  readonly proxy?: string | undefined;
  readonly registryLoginFile?: string | undefined;
}

export type BrokerAction<T> = (broker: FleetBroker, fleet: Fleet) => Promise<T>;

/** Connects to the broker as the operator, and disconnects when `act` has settled. */
export function withBroker<T>(connection: Connection, act: BrokerAction<T>): Promise<T> {
  return withBrokerAs("operator", connection, act);
}

/** Like `withBroker`. It logs in as `user` if `secrets/` has that user's password, unless the broker's URL has another login. */
export function withBrokerAs<T>(user: OfficeUser, connection: Connection, act: BrokerAction<T>): Promise<T> {
  return withBrokerLogin(() => findOfficeLogin(user), connection, act);
}

export function findOfficeLogin(user: OfficeUser): BrokerUrl["login"] {
  return existsSync(passwordPath(user)) ? { user, password: readPassword(passwordPath(user)) } : null;
}

/** Like `withBroker`. It logs in with the result of `findLogin`, unless the broker's URL has a login or names another broker. */
export async function withBrokerLogin<T>(
  findLogin: () => BrokerUrl["login"],
  connection: Connection,
  act: BrokerAction<T>,
): Promise<T> {
  const fleet = knownFleet();
  const broker = await openBroker(fleet, findLogin, connection);
  return act(broker, fleet).finally(() => broker.close());
}

/** Connects as `withBrokerLogin` does. The caller closes the connection. */
export async function openBroker(
  fleet: Fleet,
  findLogin: () => BrokerUrl["login"],
  connection: Connection,
): Promise<FleetBroker> {
  const { access, login } = resolveBroker(fleet, findLogin, connection);
  return FleetBroker.open(fleet, access, login);
}

/** Returns the broker and the login that `connection`, the environment and the fleet's directory select. */
export function resolveBroker(
  fleet: Fleet,
  findLogin: () => BrokerUrl["login"],
  connection: Connection,
): { readonly access: BrokerAccess; readonly login: BrokerUrl["login"] } {
  const { broker: address, login } =
    connection.url ?? requireBrokerUrl(process.env["TRIVET_FLEET_BROKER"] || fleet.broker);
  // Send a stored password only to the fleet's own broker, so that a mistyped --broker cannot leak it.
  const stored = login === null && address === parseBrokerUrl(fleet.broker)?.broker ? findLogin() : null;
  const authorities = readBrokerCa(connection) ?? fleet.authorities;
  const access = { broker: address, authorities, ...readConnectionOptions(connection) };
  return { access, login: login ?? stored };
}

export function readBrokerCa({ caFile }: Connection): string | null {
  return caFile === undefined ? null : readAuthorities(caFile);
}

/** Returns the normalized URL of a broker for sites. Throws a `UsageError` if it has a login, or lacks the TLS that `connection` needs. */
export function parseSiteBroker(fallbackUrl: string, connection: Connection): string {
  const { broker, login } = connection.url ?? requireBrokerUrl(fallbackUrl);
  if (login !== null)
    throw new UsageError(
      "Remove USER:PASSWORD@ from --broker. A site logs in with its id and the password from trivet site create --password-file",
    );
  if ((connection.certificateFiles || connection.caFile !== undefined) && !/^(mqtts|wss):/.test(broker))
    throw new UsageError("--client-cert and --broker-ca need a broker with TLS: mqtts:// or wss://");
  return broker;
}

/** Throws a `UsageError` if `url` is invalid. */
export function requireBrokerUrl(url: string): BrokerUrl {
  const found = parseBrokerUrl(url);
  if (found === undefined) throw new UsageError(`--broker: ${BROKER_URL_ALLOWED}`);
  return found;
}

export function readConnectionOptions({
  certificateFiles: files,
  proxy,
}: Connection): Pick<BrokerAccess, "certificate" | "proxy"> {
  return { certificate: files ? readCertificate(files.chain, files.key) : null, proxy: proxy ?? null };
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

export function publicPem(key: KeyObject): string {
  const publicKey = key.type === "private" ? createPublicKey(key) : key;
  return String(publicKey.export({ type: "spki", format: "pem" }));
}
