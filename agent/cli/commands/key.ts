import { generateKeyPairSync } from "node:crypto";
import { UNIT_MS } from "../../core/config/duration.ts";
import { plainName } from "../../core/config/setting-kind.ts";
import { SETTINGS } from "../../core/config/settings.ts";
import { Authority } from "../../core/tls/authority.ts";
import { systemClock } from "../../platform/clock.ts";
import { randomHex, systemRandom } from "../../platform/random.ts";
import { CLUSTER_KEY_BYTES, readClusterKey, storedClusterName } from "../agent-settings.ts";
import { callAgent } from "../api-client.ts";
import { API_FLAG } from "../api-flags.ts";
import { type Command, JSON_FLAG, type ParsedArguments, printResult, UsageError } from "../command.ts";
import { confirmNewKey, followNewKey, YES_FLAG } from "../confirm.ts";
import { durationFlag } from "../duration-flag.ts";
import { apisForAdmin, DATA_FLAG, readActiveKey, readKeyRing, resolveDataPath } from "../operator-keys.ts";

const show: Command = {
  name: "show",
  summary: "print the cluster key that this node uses",
  flags: [JSON_FLAG, DATA_FLAG],
  examples: { "(umask 077; trivet key show > trivet-key)": "saves the key for a new box" },
  async run(args) {
    const key = Buffer.from(readActiveKey(args).secret).toString("hex");
    printResult(args, { key }, key);
  },
};

const rotate: Command = {
  name: "rotate",
  summary: "replace the cluster key while the cluster keeps running",
  flags: [YES_FLAG, JSON_FLAG, DATA_FLAG, API_FLAG],
  async run(args) {
    const apis = apisForAdmin(args);
    await confirmNewKey(apis, args);
    const response = await callAgent(apis, "/cluster/key/rotate");
    const done = (await followNewKey(args)) || " Run `trivet status` to see when it is done.";
    printResult(args, response, `Rotating cluster key ${response["replacing"]}.${done}`);
  },
};

export const keyCommand: Command = {
  name: "key",
  summary: "generate a cluster key, or show or rotate the current one",
  flags: [JSON_FLAG],
  subcommands: [show, rotate],
  examples: {
    "(umask 077; trivet key > trivet-key)":
      "creates a key for trivet agent --key: copy it to every box, and keep it secret",
  },
  async run(args) {
    const key = newClusterKey();
    printResult(args, { key }, key);
  },
};

/** Returns a new random key in the format of a key file. */
export function newClusterKey(): string {
  return randomHex(systemRandom, CLUSTER_KEY_BYTES);
}

const DEFAULT_CLUSTER = SETTINGS.cluster.defaultOf({ hostname: "" });

export const DAYS_FLAG = durationFlag({
  name: "days",
  doc: "days until the certificate expires; rotating the cluster key also invalidates it",
  default: "365",
  bareUnit: "d",
  minMs: UNIT_MS.h,
  maxMs: 99_999 * UNIT_MS.d,
});

/** Returns the expiry of a certificate issued now, according to `DAYS_FLAG`, in Unix milliseconds. */
export function readExpiryMs(args: ParsedArguments): number {
  return systemClock.wallMs() + DAYS_FLAG.readMs(args);
}

export const authorityCommand: Command = {
  name: "authority",
  summary: "print the cluster's CA certificate, or issue a client certificate",
  flags: [
    {
      name: "client",
      placeholder: "NAME",
      doc: "issue a certificate and private key for an etcd client with this name",
    },
    DAYS_FLAG,
    DATA_FLAG,
    { name: "key", placeholder: "FILE", doc: "cluster key file, for use on a machine without an agent" },
    {
      name: "cluster",
      placeholder: "NAME",
      doc: `name of the cluster (default: the agent's, or ${DEFAULT_CLUSTER})`,
    },
  ],
  examples: {
    "trivet authority > /etc/mosquitto/trivet.pem":
      "saves the CA certificate, so that Mosquitto can authenticate this cluster's nodes; rerun after key rotation",
    "(umask 077; trivet authority --client ana > ana.pem)":
      "creates a file for etcdctl --cert ana.pem --key ana.pem, with full access to all etcd keys",
  },
  async run(args) {
    const path = args.text("key");
    const dataPath = resolveDataPath(args);
    const fileKey = path === undefined ? null : readClusterKey(path).key;
    // Use every stored key, because during a key rotation a node's certificate may come from the old key or the new one.
    const secrets = fileKey ? [fileKey] : readKeyRing(dataPath).keys.map(({ secret }) => secret);
    const stored = path === undefined ? await storedClusterName(dataPath) : undefined;
    const cluster = args.text("cluster") ?? stored ?? DEFAULT_CLUSTER;
    const client = args.text("client");
    if (client === undefined) {
      for (const secret of secrets) process.stdout.write(new Authority(secret, cluster).certificate);
    } else {
      const authority = new Authority(fileKey ?? readActiveKey(args).secret, cluster, "client authority");
      process.stdout.write(certifyClient(authority, client, readExpiryMs(args)));
    }
  },
};

/** Returns a client certificate followed by its new private key, as PEM. */
function certifyClient(authority: Authority, name: string, untilMs: number): string {
  if (plainName.parse(name) === undefined)
    throw new UsageError(`--client: found ${JSON.stringify(name)}, but it must be a name such as "till-3"`);
  const { privateKey, publicKey } = generateKeyPairSync("ec", { namedCurve: "prime256v1" });
  // The certificate is valid from 1970, because a box's clock may be behind.
  const valid = { fromMs: 0, untilMs };
  return (
    authority.issueToClient(publicKey, name, valid) + privateKey.export({ type: "pkcs8", format: "pem" })
  );
}
