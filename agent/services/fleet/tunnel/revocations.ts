import { createHash, type KeyObject } from "node:crypto";
import type { Bus } from "../../../core/bus/bus.ts";
import type { Context } from "../../../platform/async/context.ts";
import type { Task } from "../../../platform/async/scope.ts";
import { json, list, mapOf, object } from "../../../platform/codec.ts";
import { readWithBackup, writeWithBackup } from "../../../platform/files/atomic-file.ts";
import type { Directory } from "../../../platform/files/directory.ts";
import { dropOldest } from "../../../platform/lru-cache.ts";
import { idOfKey } from "../signature.ts";
import { GRANT_ID, TIME } from "./grant.ts";

const FILE = "revocations.json";
const SHARE = "fleet/revocations";
const [GRANTS_MAX, SIGNERS_MAX] = [10_000, 16];
const [RETRY_MS, IDLE_MS, TIMEOUT_MS] = [5_000, 600_000, 5_000];

interface Knowledge {
  /** The ids of revoked grants. */
  readonly grants: readonly string[];
  /** The latest time that each key has signed, by key id. Times are kept apart, so that replacing a stolen key voids its times. */
  readonly signedMs: ReadonlyMap<string, number>;
}

const KNOWLEDGE = json(object<Knowledge>({ grants: list(GRANT_ID), signedMs: mapOf(TIME) }));

export interface RevocationsOptions extends Pick<Context, "scope" | "logger"> {
  /** The agent's data directory. */
  readonly directory: Directory;
  readonly bus: Pick<Bus, "request" | "handle">;
}

/**
 * The revoked grants and the signed times that this box has seen. Tunnels work without a quorum, so revocations must too. They are
 * therefore not in the datastore: each box keeps a file, and sends it to any box that announces another `digest`. Both only ever grow.
 */
export class Revocations {
  /** Resolves once the file has been read. */
  readonly loaded: Promise<void>;
  readonly #options: RevocationsOptions;
  readonly #grants = new Set<string>();
  readonly #signedMs = new Map<string, number>();
  readonly #saving: Task;
  /** For each other box, the two digests at the last exchange. */
  #shared = new Map<string, string>();
  #digest = "";
  #savedDigest = "";

  constructor(options: RevocationsOptions) {
    const { scope, directory, bus, logger } = options;
    this.#options = options;
    this.#saving = scope.every(IDLE_MS, () => this.#save());
    scope.defer(() => this.#saving.idle());
    this.loaded = readWithBackup(directory, FILE, KNOWLEDGE.decode).then(
      (stored) => {
        if (stored !== null) this.add(stored);
      },
      (reason: unknown) =>
        logger.log("warn", "Cannot read the revoked grants. Fetching them again.", { reason }),
    );
    scope.defer(
      bus.handle(SHARE, (_from, body) => {
        this.add(KNOWLEDGE.decode(body));
        return new Uint8Array();
      }),
    );
  }

  /** Equal on boxes that know the same. */
  get digest(): string {
    return this.#digest;
  }

  has(grantId: string): boolean {
    return this.#grants.has(grantId);
  }

  /** Returns the latest time that one of `keys` has signed, or 0. */
  latestMs(keys: readonly KeyObject[]): number {
    return Math.max(0, ...keys.map((key) => this.#signedMs.get(idOfKey(key)) ?? 0));
  }

  /** If not all grants fit, the times stay as they are, so the site does not report the revocations as received. */
  add({ grants, signedMs }: Knowledge): void {
    for (const id of grants) if (this.#grants.size < GRANTS_MAX) this.#grants.add(id);
    if (grants.every((id) => this.has(id)))
      for (const [keyId, ms] of signedMs)
        this.#signedMs.set(keyId, Math.max(ms, this.#signedMs.get(keyId) ?? 0));
    while (this.#signedMs.size > SIGNERS_MAX) dropOldest(this.#signedMs, SIGNERS_MAX);
    const sorted = [[...this.#grants].sort(), [...this.#signedMs].sort()];
    this.#digest = createHash("sha256").update(JSON.stringify(sorted)).digest("hex").slice(0, 16);
    this.#saving.wake();
  }

  /** Sends this box's knowledge to those boxes that announce another digest. `digests` is keyed by node id. */
  share(digests: ReadonlyMap<string, string>): void {
    const differing = [...digests].filter(([, digest]) => digest !== this.#digest);
    const before = this.#shared;
    this.#shared = new Map(differing.map(([nodeId, digest]) => [nodeId, `${this.#digest} ${digest}`]));
    for (const [nodeId, both] of this.#shared)
      if (before.get(nodeId) !== both)
        this.#options.bus
          .request(nodeId, SHARE, this.#encode(), { timeoutMs: TIMEOUT_MS })
          // The next call tries again.
          .catch(() => this.#shared.delete(nodeId));
  }

  #encode(): Uint8Array {
    return KNOWLEDGE.encode({ grants: [...this.#grants], signedMs: this.#signedMs });
  }

  async #save(): Promise<number> {
    const { directory, logger } = this.#options;
    await this.loaded;
    const digest = this.#digest;
    try {
      if (digest !== this.#savedDigest) await writeWithBackup(directory, FILE, this.#encode());
      this.#savedDigest = digest;
      return IDLE_MS;
    } catch (reason) {
      logger.log("warn", "Cannot save the revoked grants yet.", { reason });
      return RETRY_MS;
    }
  }
}
