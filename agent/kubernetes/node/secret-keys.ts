import { randomBytes } from "node:crypto";
import { decrypt, deriveKey, Encryptor } from "../../bus/encryption/keys.ts";
import { readWholeFile, replaceWholeFile } from "../../platform/files/atomic-file.ts";
import type { Directory } from "../../platform/files/directory.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { ObjectsService } from "../../replica/objects-service.ts";
import { KubernetesAuthority, secretKeyId } from "../authority.ts";
import type { LoopContext } from "./reconciler.ts";
import { changeRoster, type Roster, type StoredKey } from "./roster.ts";

/**
 * The keys with which the API servers encrypt Secrets. They are random, so they survive a change of the cluster key. The first one encrypts.
 * The others come from recovery keys, and decrypt the Secrets of a restored backup. No key is ever removed.
 *
 * The roster has each key encrypted under the CA's secret, which is how a new box gets it. That secret changes with the cluster key, maybe
 * while a box is off. So each box also keeps the keys in a file, and encrypts them again for the new CA.
 */

/** This file of the data directory has the format of a recovery key: a line `ID-KEY` for each key, in hex. The id detects typing errors. */
const FILE = "kubernetes-secret-keys";
const KEY_BYTES = 32;
const SALT_BYTES = 16;

interface SecretKeysOptions extends LoopContext {
  readonly objects: ObjectsService;
  readonly directory: Directory;
}

export class SecretKeys {
  readonly #options: SecretKeysOptions;
  /** The keys that this box has ever seen, by id. Those of a former cluster stay, because its backups need them. */
  readonly #known = new Map<string, string>();
  #secret = "";
  /** The keys of the roster that this box knows. */
  #keys: readonly string[] = [];

  constructor(options: SecretKeysOptions) {
    this.#options = options;
  }

  /** Returns the keys in hex, or none while they are not known yet. `secret` is that of the roster's CA. */
  reconcile({ secretKeys: stored }: Roster, secret: string): readonly string[] {
    const { reconciler, directory } = this.#options;
    const load = async () => this.#learn(parseKeys(`${await readWholeFile(directory, FILE)}`));
    if (reconciler.ensure("read the keys for Secrets", null, load, Number.POSITIVE_INFINITY) !== "done")
      return [];
    this.#secret = secret;
    const readable = stored.flatMap((each) => decryptKey(each, secret) ?? []);
    this.#learn(readable);
    this.#keys = stored.flatMap(({ id }) => this.#known.get(id) ?? []);
    const known = formatKeys([...this.#known.values()]);
    reconciler.ensure("save the keys for Secrets", known, () =>
      replaceWholeFile(directory, FILE, Buffer.from(known)),
    );
    // The first box makes the first key. A box also makes one if all boxes that knew the others are gone, so that Kubernetes can start.
    const make = (newest: Roster) =>
      newest.secretKeys.some((each) => decryptKey(each, secret))
        ? []
        : [randomBytes(KEY_BYTES).toString("hex")];
    if (this.#keys.length === 0)
      reconciler.ensure("create a key for Secrets", stored, () => this.#store(make));
    else if (readable.length < this.#keys.length)
      reconciler.ensure("encrypt the keys for Secrets", [stored, secret], () =>
        this.#store(() => this.#keys),
      );
    return this.#keys;
  }

  warnings({ secretKeys }: Roster): readonly string[] {
    return secretKeys.some(({ id, isExported }) => !isExported && this.#known.has(id))
      ? [
          "A backup's Secrets cannot be restored on new boxes without the recovery key. Run: trivet recovery-key export FILE",
        ]
      : [];
  }

  /** Returns the recovery key. Throws `kubernetes-api` if there is none yet. */
  export(): string {
    this.#requireKeys();
    return formatKeys(this.#keys);
  }

  /** Adds the keys of a recovery key, and records that the operator has them. Rejects with `bad-request`, or as `export` and `changeRoster` do. */
  async import(recoveryKey: string): Promise<void> {
    const keys = parseKeys(recoveryKey);
    if (keys.length !== recoveryKey.trim().split(/\s+/).length)
      throw new TrivetError(
        "bad-request",
        "This is not a recovery key, or it has a typing error. Nothing was changed.",
      );
    this.#requireKeys();
    await this.#store(() => keys, { isExported: true });
  }

  #requireKeys(): void {
    if (this.#keys.length === 0)
      throw new TrivetError("kubernetes-api", "Kubernetes has not started yet. Try again later.");
  }

  #learn(keys: readonly string[]): void {
    for (const key of keys) this.#known.set(secretKeyId(key), key);
  }

  #store(keysFor: (newest: Roster) => readonly string[], { isExported = false } = {}): Promise<void> {
    const secret = this.#secret;
    return changeRoster(this.#options.objects, (roster) => {
      if (roster.authority?.id !== new KubernetesAuthority(secret).id)
        throw new TrivetError("conflict", "The cluster key is changing. Try again.");
      const stored = new Map(roster.secretKeys.map((each) => [each.id, each]));
      for (const key of keysFor(roster)) {
        const [id, salt] = [secretKeyId(key), randomBytes(SALT_BYTES)];
        const encrypted = new Encryptor()
          .encrypt(wrappingKey(secret, salt), salt, Buffer.from(key, "hex"))
          .toString("base64");
        stored.set(id, { id, encrypted, isExported: isExported || stored.get(id)?.isExported === true });
      }
      return { ...roster, secretKeys: [...stored.values()] };
    });
  }
}

function formatKeys(keys: readonly string[]): string {
  return keys.map((key) => `${secretKeyId(key)}-${key}\n`).join("");
}

/** Skips malformed lines. */
function parseKeys(text: string): readonly string[] {
  return [...text.matchAll(/\b(\w+)-([0-9a-f]{64})\b/g)].flatMap(([, id, key = ""]) =>
    secretKeyId(key) === id ? [key] : [],
  );
}

function decryptKey({ encrypted }: StoredKey, secret: string): string | undefined {
  const packet = Buffer.from(encrypted, "base64");
  return decrypt(wrappingKey(secret, packet.subarray(0, SALT_BYTES)), SALT_BYTES, packet)?.toString("hex");
}

function wrappingKey(secret: string, salt: Uint8Array) {
  return deriveKey(Buffer.from(secret, "hex"), [salt], ["secret keys"]);
}
