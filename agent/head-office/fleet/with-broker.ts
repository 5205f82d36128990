import { createPrivateKey, createPublicKey, type KeyObject, X509Certificate } from "node:crypto";
import { readAuthorities } from "../../cli/agent-settings.ts";
import { type ParsedArguments, UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import type { BrokerAccess } from "../../services/fleet/broker-stream.ts";
import { BROKER_URL_ALLOWED, type BrokerUrl, parseBrokerUrl } from "../../services/fleet/broker-url.ts";
import { parseSigningKey } from "../../services/fleet/signature.ts";
import { FleetBroker } from "./fleet-broker.ts";
import { type Fleet, knownFleet, knownSite } from "./fleet-file.ts";

export async function withBroker<T>(
  args: ParsedArguments,
  act: (broker: FleetBroker, fleet: Fleet) => Promise<T>,
): Promise<T> {
  const fleet = knownFleet();
  const url = args.text("broker") ?? (process.env["TRIVET_FLEET_BROKER"] || fleet.broker);
  const { broker: address, login } = parseBrokerFlag(url);
  const authorities = readBrokerCa(args) ?? fleet.authorities;
  const access = { broker: address, authorities, ...readConnectionOptions(args) };
  const broker = await FleetBroker.open(fleet, access, login);
  return act(broker, fleet).finally(() => broker.close());
}

export function readBrokerCa(args: ParsedArguments): string | null {
  const path = args.text("broker-ca");
  return path === undefined ? null : readAuthorities(path);
}

export function parseBrokerFlag(url: string): BrokerUrl {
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
  const [chain, key] = [readTextFile(chainPath), readTextFile(keyPath)];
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

export function operatorKey(args: ParsedArguments, flag = "key"): KeyObject {
  const path = args.text(flag) ?? "";
  return parseSigningKey(readTextFile(path), path);
}

export function publicPem(key: KeyObject): string {
  const publicKey = key.type === "private" ? createPublicKey(key) : key;
  return String(publicKey.export({ type: "spki", format: "pem" }));
}
