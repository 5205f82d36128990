import { generateKeyPairSync } from "node:crypto";
import { UNIT_MS } from "../../config/duration.ts";
import { plainName } from "../../config/setting-kind.ts";
import { SETTINGS } from "../../config/settings.ts";
import { systemClock } from "../../platform/clock.ts";
import { systemRandom } from "../../platform/random.ts";
import { Authority } from "../../tls/authority.ts";
import { CLUSTER_KEY_BYTES, keptClusterName, readClusterKey } from "../agent-settings.ts";
import { callAgent } from "../api-client.ts";
import { API_FLAG } from "../api-flags.ts";
import { type Command, JSON_FLAG, type ParsedArguments, printAnswer, UsageError } from "../command.ts";
import { durationFlag } from "../duration-flag.ts";
import { apisForAdmin, DATA_FLAG, dataOf, keyInUse, keysIn } from "../operator-keys.ts";

const show: Command = {
  name: "show",
  summary: "print the cluster key that this node uses",
  flags: [JSON_FLAG, DATA_FLAG],
  examples: { "(umask 077; trivet key show > trivet.key)": "saves the key for a new box" },
  async run(given) {
    const key = Buffer.from(keyInUse(given).secret).toString("hex");
    printAnswer(given, { key }, key);
  },
};

const rotate: Command = {
  name: "rotate",
  summary: "replace the cluster key while the cluster keeps running",
  flags: [JSON_FLAG, DATA_FLAG, API_FLAG],
  async run(given) {
    const answer = await callAgent(apisForAdmin(given), "/cluster/key/rotate");
    const text = `Rotating cluster key ${answer["replacing"]}. Run \`trivet status\` to see when it is done.`;
    printAnswer(given, answer, text);
  },
};

export const keyCommand: Command = {
  name: "key",
  summary: "generate a cluster key, or show or rotate the current one",
  flags: [JSON_FLAG],
  subcommands: [show, rotate],
  examples: {
    "(umask 077; trivet key > /etc/trivet.key)":
      "creates a key for trivet agent --key: copy it to every box, and keep it secret",
  },
  async run(given) {
    const key = newClusterKey();
    printAnswer(given, { key }, key);
  },
};

/** Returns a new random key in the format of a key file. */
export function newClusterKey(): string {
  return Buffer.from(systemRandom.bytes(CLUSTER_KEY_BYTES)).toString("hex");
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
export function endOf(given: ParsedArguments): number {
  return systemClock.wallMs() + DAYS_FLAG.readMs(given);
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
  async run(given) {
    const path = given.text("key");
    const dataPath = dataOf(given);
    const fileKey = path === undefined ? null : readClusterKey(path).key;
    // During a key rotation, nodes may present certificates from either key.
    const secrets = fileKey ? [fileKey] : keysIn(dataPath).keys.map(({ secret }) => secret);
    const kept = path === undefined ? await keptClusterName(dataPath) : undefined;
    const cluster = given.text("cluster") ?? kept ?? DEFAULT_CLUSTER;
    const client = given.text("client");
    if (client === undefined) {
      for (const secret of secrets) process.stdout.write(new Authority(secret, cluster).certificate);
    } else {
      const authority = new Authority(fileKey ?? keyInUse(given).secret, cluster, "client authority");
      process.stdout.write(certifyClient(authority, client, endOf(given)));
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
