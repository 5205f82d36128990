import { generateKeyPairSync, type KeyObject } from "node:crypto";
import { existsSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import { UNIT_MS } from "../../core/config/duration.ts";
import { plainName } from "../../core/config/setting-kind.ts";
import { SETTINGS } from "../../core/config/settings.ts";
import { Authority } from "../../core/tls/authority.ts";
import { systemClock } from "../../platform/clock.ts";
import { randomHex, systemRandom } from "../../platform/random.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { idOfKey } from "../../protocol/keys/signature.ts";
import { CLUSTER_KEY_BYTES, readClusterKey, storedClusterName } from "../agent-settings.ts";
import { callAgent } from "../api-client.ts";
import { API_FLAG } from "../api-flags.ts";
import {
  type Command,
  type CommandGroup,
  type FlagSpec,
  JSON_FLAG,
  type ParsedArguments,
  printNote,
  printResult,
  refuseFlags,
  type TopLevel,
  UsageError,
} from "../command.ts";
import { confirmNewKey, followNewKey, YES_FLAG } from "../confirm.ts";
import { durationFlag } from "../duration-flag.ts";
import { apisForAdmin, DATA_FLAG, readActiveKey, readKeyRing, resolveDataPath } from "../operator-keys.ts";
import { readTextFile } from "../read-text-file.ts";

const DEFAULT_CLUSTER = SETTINGS.cluster.defaultOf({ hostname: "" });

export const DAYS_FLAG = durationFlag({
  name: "days",
  doc: "days until the certificate expires; rotating the cluster key also invalidates it",
  default: "365",
  bareUnit: "d",
  minMs: UNIT_MS.h,
  maxMs: 99_999 * UNIT_MS.d,
});

/** These flags say from which cluster key the CA is derived, if not from the local agent's. */
const CA_FLAGS: readonly FlagSpec[] = [
  {
    name: "key",
    placeholder: "FILE",
    doc: "for a certificate, on a machine without an agent: the file with the cluster key",
  },
  {
    name: "cluster",
    placeholder: "NAME",
    doc: `for a certificate: the name of the cluster (default: the agent's, or ${DEFAULT_CLUSTER})`,
  },
];

const RECOVERY_FLAG: FlagSpec = {
  name: "recovery",
  placeholder: "FILE",
  isRequired: true,
  doc: "the file for the recovery key",
};

const create: Command = {
  name: "create",
  summary: "create a cluster key and print it, or create a signing key or a client certificate",
  flags: [
    {
      name: "signing",
      placeholder: "FILE",
      doc: "write a signing key to FILE, and its public key to FILE.pem: for updates, a fleet, its collector or a person",
    },
    {
      name: "client",
      placeholder: "NAME",
      doc: "print a certificate and a private key for an etcd client with this name",
    },
    DAYS_FLAG,
    ...CA_FLAGS,
    DATA_FLAG,
    JSON_FLAG,
  ],
  examples: {
    "(umask 077; trivet key create > trivet-key)":
      "creates a key for trivet agent --key: copy it to every box, and keep it secret",
    "trivet key create --signing artifact.key":
      "creates a key for updates: copy artifact.key.pem into /etc/trivet/artifact-keys/ on the boxes",
    "(umask 077; trivet key create --client ana > ana.pem)":
      "creates a file for etcdctl --cert ana.pem --key ana.pem, with full access to all etcd keys",
  },
  async run(args) {
    const client = args.text("client");
    const path = args.text("signing");
    if (client !== undefined) return createClientKey(args, client);
    refuseFlags(
      args,
      ["days", "key", "cluster", "data"],
      path === undefined ? "a new cluster key" : "a signing key",
    );
    if (path !== undefined) return createSigningKey(args, path);
    const key = newClusterKey();
    printResult(args, { key }, key);
  },
};

const show: Command = {
  name: "show",
  summary: "print the cluster key that this node uses, or the cluster's CA certificate",
  flags: [
    { name: "ca", doc: "print the CA certificate, which is not secret" },
    ...CA_FLAGS,
    DATA_FLAG,
    JSON_FLAG,
  ],
  examples: {
    "(umask 077; trivet key show > trivet-key)": "saves the key for a new box",
    "trivet key show --ca > /etc/mosquitto/trivet.pem":
      "saves the CA certificate, so that Mosquitto can authenticate this cluster's nodes; rerun after key rotation",
  },
  async run(args) {
    if (args.has("ca")) return showAuthority(args);
    refuseFlags(args, ["key", "cluster"], "the cluster key. For the CA certificate, add --ca");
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

const exportKey: Command = {
  name: "export",
  summary: "write the recovery key, which decrypts the Kubernetes Secrets in backups, to a new file",
  flags: [RECOVERY_FLAG, DATA_FLAG, API_FLAG],
  examples: {
    "trivet key export --recovery recovery.key": "fails if the file already exists; keep it off the boxes",
  },
  async run(args) {
    const path = recoveryPath(args);
    const key = String((await callRecoveryKey(args, "export"))["key"]);
    await writeFile(path, key, { flag: "wx", mode: 0o600, flush: true });
    // Import the new file right away. This proves that the file is complete, and clears the status warning that asks for an export.
    await sendRecoveryKey(args);
    process.stdout.write(
      `Wrote the recovery key to ${path}. Move that file to a safe place off the boxes.\n`,
    );
  },
};

const importKey: Command = {
  name: "import",
  summary: "add another cluster's recovery key, so that the Secrets of its backups can be read",
  flags: [RECOVERY_FLAG, DATA_FLAG, API_FLAG],
  async run(args) {
    await sendRecoveryKey(args);
    process.stdout.write(
      "Imported the recovery key. If it is new to the cluster, the API servers now restart.\n",
    );
  },
};

export const keyCommand: TopLevel<CommandGroup> = {
  name: "key",
  subcommands: [create, show, rotate, exportKey, importKey],
};

/** Returns a new random key in the format of a key file. */
export function newClusterKey(): string {
  return randomHex(systemRandom, CLUSTER_KEY_BYTES);
}

/** Writes a new Ed25519 key to `path`, and its public key to `PATH.pem`. Resolves with the private key. Never overwrites a private key. */
export async function writeSigningKey(path: string): Promise<KeyObject> {
  if (existsSync(path))
    throw new UsageError(`${path} already exists. Move it away first, or choose another name`);
  const { privateKey, publicKey } = generateKeyPairSync("ed25519");
  const pem = privateKey.export({ type: "pkcs8", format: "pem" });
  await writeFile(path, pem, { flag: "wx", mode: 0o600, flush: true });
  await writeFile(`${path}.pem`, publicKey.export({ type: "spki", format: "pem" }));
  return privateKey;
}

/** Puts a new client certificate into the audit trail. It only warns if that fails, because an admin needs a certificate most when the agent is down. */
export async function recordCertificate(args: ParsedArguments, name: string, role: string): Promise<void> {
  try {
    await callAgent(apisForAdmin(args), `/cluster/certificates?${new URLSearchParams({ name, role })}`);
  } catch (error) {
    printNote(`Warning: The audit trail has no record of this certificate. ${messageOf(error)}`);
  }
}

/** Returns the expiry of a certificate issued now, according to `DAYS_FLAG`, in Unix milliseconds. */
export function readExpiryMs(args: ParsedArguments): number {
  return systemClock.wallMs() + DAYS_FLAG.readMs(args);
}

async function createSigningKey(args: ParsedArguments, path: string): Promise<void> {
  const keyId = idOfKey(await writeSigningKey(path));
  printResult(
    args,
    { keyId },
    `Wrote ${path}, a signing key. Keep it secret. Its public key is ${path}.pem.`,
  );
}

/** Prints a client certificate followed by its new private key, as PEM. */
async function createClientKey(args: ParsedArguments, name: string): Promise<void> {
  refuseFlags(args, ["signing"], "a client certificate");
  if (plainName.parse(name) === undefined)
    throw new UsageError(`--client: found ${JSON.stringify(name)}, but it must be a name such as "till-3"`);
  const secret = readKeyFlag(args) ?? readActiveKey(args).secret;
  const authority = new Authority(secret, await readClusterName(args), "client authority");
  const { privateKey, publicKey } = generateKeyPairSync("ec", { namedCurve: "prime256v1" });
  // The certificate is valid from 1970, because a box's clock may be behind.
  const valid = { fromMs: 0, untilMs: readExpiryMs(args) };
  const pem =
    authority.issueToClient(publicKey, name, valid) + privateKey.export({ type: "pkcs8", format: "pem" });
  if (!args.has("key")) await recordCertificate(args, name, "etcd");
  printResult(args, { pem }, pem.trimEnd());
}

async function showAuthority(args: ParsedArguments): Promise<void> {
  const given = readKeyFlag(args);
  // Use every stored key, because during a key rotation a node's certificate may come from the old key or the new one.
  const secrets = given ? [given] : readKeyRing(resolveDataPath(args)).keys.map(({ secret }) => secret);
  const cluster = await readClusterName(args);
  const pem = secrets.map((secret) => new Authority(secret, cluster).certificate).join("");
  printResult(args, { pem }, pem.trimEnd());
}

function readKeyFlag(args: ParsedArguments): Uint8Array | null {
  const path = args.text("key");
  return path === undefined ? null : readClusterKey(path).key;
}

async function readClusterName(args: ParsedArguments): Promise<string> {
  const stored = args.has("key") ? undefined : await storedClusterName(resolveDataPath(args));
  return args.text("cluster") ?? stored ?? DEFAULT_CLUSTER;
}

function recoveryPath(args: ParsedArguments): string {
  return args.text(RECOVERY_FLAG.name) ?? "";
}

async function sendRecoveryKey(args: ParsedArguments): Promise<void> {
  const key = readTextFile(recoveryPath(args));
  await callRecoveryKey(args, "import", key);
}

/** Rejects with `command-failed` if the agent does not run Kubernetes, and so lacks these routes. */
function callRecoveryKey(args: ParsedArguments, action: "export" | "import", body?: string) {
  return callAgent(apisForAdmin(args), `/kubernetes/recovery-key/${action}`, undefined, body).catch(
    (cause: unknown) => {
      if (!isTrivetError(cause, "not-found")) throw cause;
      const message = "Kubernetes is disabled on this box. Only a site that runs it has a recovery key.";
      throw new TrivetError("command-failed", message, { cause });
    },
  );
}
