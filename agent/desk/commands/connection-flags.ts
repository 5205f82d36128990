import { type FlagSpec, JSON_FLAG, type ParsedArguments, UsageError } from "../../cli/command.ts";
import { parseBrokerUrl } from "../../protocol/link/broker-url.ts";
import { REGISTRY_LOGIN_FILE } from "../../server/fleet/secret-files.ts";
import { type Connection, requireBrokerUrl } from "../../server/fleet/with-broker.ts";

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

export const REGISTRY_LOGIN_FLAG: FlagSpec = {
  name: "registry-login",
  placeholder: "FILE",
  doc: `a file with USER:PASSWORD for a registry of your own (default: the value of TRIVET_REGISTRY_LOGIN, or ${REGISTRY_LOGIN_FILE})`,
};

/** Throws a `UsageError`. */
export function parseConnection(args: ParsedArguments): Connection {
  const url = args.text("broker");
  const chain = args.text("client-cert");
  const key = args.text("client-key");
  const proxy = args.text("proxy");
  if ((chain === undefined) !== (key === undefined))
    throw new UsageError("--client-cert and --client-key must be used together");
  if (proxy !== undefined && !isProxyUrl(proxy))
    throw new UsageError(
      "--proxy must be http://[USER:PASSWORD@]HOST:PORT. In the user name and password, write %25 for % and %23 for #",
    );
  return {
    url: url === undefined ? undefined : requireBrokerUrl(url),
    caFile: args.text(BROKER_CA.name),
    certificateFiles: chain && key ? { chain, key } : undefined,
    proxy,
    registryLoginFile: args.text(REGISTRY_LOGIN_FLAG.name),
  };
}

function isProxyUrl(text: string): boolean {
  // A proxy URL has the same structure as a broker URL, so reuse that parser.
  return /^http:\/\/(?!:)/.test(text) && parseBrokerUrl(text.replace(/^http/, "mqtt")) !== undefined;
}
