import { randomBytes } from "node:crypto";
import type { ObjectsService } from "../../../core/datastore/objects-service.ts";
import { createProblem, type Problem } from "../../../core/status/problems.ts";
import { decrypt, deriveKey, Encryptor } from "../../../platform/crypto/cluster-key.ts";
import { readWholeFile, replaceWholeFile } from "../../../platform/files/atomic-file.ts";
import type { Directory } from "../../../platform/files/directory.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { KubernetesAuthority, secretKeyId } from "../../../protocol/kubernetes/authority.ts";
import type { LoopContext } from "./reconciler.ts";
import { changeRoster, type Roster, type StoredKey } from "./roster.ts";

/**
 * The API servers encrypt Secrets with these keys. The keys are random, so they stay valid when the cluster key changes. Only the first key
 * is used to encrypt. The others are imported from recovery keys, and decrypt the Secrets of a restored backup. No key is ever removed.
 *
 * A new box gets the keys from the roster, where they are encrypted under the CA's secret. But that secret changes with the cluster key,
 * possibly while a box is off. Each box therefore also keeps the keys in a file, so that it can encrypt them again under the new secret.
 */

/** The key file in the data directory. Like a recovery key, it has one line `ID-KEY` per key, in hex. The ID detects typing errors. */
const FILE = "kubernetes-secret-keys";
const KEY_BYTES = 32;
const SALT_BYTES = 16;

interface SecretKeysOptions extends LoopContext {
  readonly objects: ObjectsService;
  readonly directory: Directory;
}

export class SecretKeys {
  readonly #options: SecretKeysOptions;
  /** All keys that this box has ever seen, by ID. A former cluster's keys are kept, because that cluster's backups need them. */
  readonly #known = new Map<string, string>();
  #secret = "";
  /** The keys that are listed in the roster and known to this box. */
  #keys: readonly string[] = [];

  constructor(options: SecretKeysOptions) {
    this.#options = options;
  }

  /** Syncs the key file with the roster. Returns the keys in hex, or an empty list until they are known. `secret` is the CA's secret. */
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
    // Create a key if this box knows none. Either it is the first box, or all boxes that knew the keys are gone and Kubernetes needs one.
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

  problems({ secretKeys }: Roster): readonly Problem[] {
    return secretKeys.some(({ id, isExported }) => !isExported && this.#known.has(id))
      ? [
          createProblem(
            "the-recovery-key-is-not-exported",
            "kubernetes",
            "A backup's Secrets cannot be restored on new boxes without the recovery key.",
          ),
        ]
      : [];
  }

  /** Returns the recovery key. Throws `kubernetes-api` if there is none yet. */
  export(): string {
    this.#requireKeys();
    return formatKeys(this.#keys);
  }

  /** Returns those of `stored` that this box knows, as a recovery key. Unlike `export`, this also works before Kubernetes has started. */
  async exportKnown(stored: readonly StoredKey[]): Promise<string> {
    this.#learn(parseKeys(`${await readWholeFile(this.#options.directory, FILE)}`));
    return formatKeys(stored.flatMap(({ id }) => this.#known.get(id) ?? []));
  }

  /** Adds the keys in `recoveryKey`, and marks them as exported. Rejects with `bad-request`, or like `export` and `changeRoster`. */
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
        const id = secretKeyId(key);
        const salt = randomBytes(SALT_BYTES);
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
