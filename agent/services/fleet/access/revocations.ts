import { createHash, type KeyObject } from "node:crypto";
import * as v from "valibot";
import type { Bus } from "../../../core/bus/bus.ts";
import { object, type Parsed } from "../../../core/config/schema.ts";
import type { Context } from "../../../platform/async/context.ts";
import type { Task } from "../../../platform/async/scope.ts";
import { checked, json, mapOf } from "../../../platform/encoding/codec.ts";
import { readWithBackup, writeWithBackup } from "../../../platform/files/atomic-file.ts";
import type { Directory } from "../../../platform/files/directory.ts";
import { idOfKey } from "../../../protocol/keys/signature.ts";
import { GRANT_ID, REVOKED_PERSON, type RevokedPerson, TIME } from "../../../protocol/tunnel/grant.ts";

const FILE = "revocations.json";
const SHARE = "fleet/revocations";
/** The number of grants that one key can revoke. */
export const GRANTS_MAX = 4_000;
const SIGNERS_MAX = 8;
const RETRY_MS = 5_000;
const IDLE_MS = 600_000;
const TIMEOUT_MS = 5_000;

/** What one key has signed. */
const SIGNED = object({
  /** The ids of revoked grants. */
  grants: v.array(GRANT_ID),
  /** Their holders, in the order of their grants. It is left out if empty, so that the digest is the same as on a box that knows no people. */
  people: v.optional(v.array(REVOKED_PERSON)),
  /** The latest time. */
  signedMs: TIME,
});
type Signed = Parsed<typeof SIGNED>;

/** Keyed by the signer's key id. Signers are kept apart, so that a stolen key's successor is free of its times, and has room of its own. */
const KNOWLEDGE = json(mapOf(checked<Signed>("revoked grants", (found) => v.is(SIGNED, found))));

export interface RevocationsOptions extends Pick<Context, "scope" | "logger"> {
  /** The agent's data directory. */
  readonly directory: Directory;
  readonly bus: Pick<Bus, "request" | "handle">;
}

interface Listener {
  readonly onChanged?: () => void;
}

/**
 * The revoked grants and the signed times that this box has seen. Tunnels work without a quorum, so revocations must too. They are
 * therefore not in the datastore: each box keeps a file, and sends it to any box that announces another `digest`.
 */
export class Revocations {
  /** Resolves once the file has been read. */
  readonly loaded: Promise<void>;
  readonly #options: RevocationsOptions & Listener;
  #known: ReadonlyMap<string, Signed> = new Map();
  readonly #saving: Task;
  /** For each other box, the two digests at the last exchange. */
  #shared = new Map<string, string>();
  #digest = "";
  #savedDigest = "";
  #isLoaded = false;

  constructor(options: RevocationsOptions & Listener) {
    const { scope, directory, bus, logger } = options;
    this.#options = options;
    this.#saving = scope.every(IDLE_MS, () => this.#save());
    scope.defer(() => this.#saving.idle());
    this.loaded = readWithBackup(directory, FILE, KNOWLEDGE.decode)
      .then(
        (stored) => {
          for (const each of stored ?? []) this.add(...each);
        },
        (reason: unknown) =>
          logger.log("warn", "Cannot read the revoked grants. Fetching them again.", { reason }),
      )
      .then(() => {
        this.#isLoaded = true;
      });
    scope.defer(
      bus.handle(SHARE, (_from, body) => {
        for (const each of KNOWLEDGE.decode(body)) this.add(...each);
        return new Uint8Array();
      }),
    );
  }

  /** Equal on boxes that know the same. */
  get digest(): string {
    return this.#digest;
  }

  /** The ids of the revoked grants. */
  get all(): ReadonlySet<string> {
    return new Set([...this.#known.values()].flatMap(({ grants }) => grants));
  }

  /** The holders of the revoked grants. Null until the file has been read. */
  get people(): readonly RevokedPerson[] | null {
    return this.#isLoaded ? [...this.#known.values()].flatMap(({ people = [] }) => people) : null;
  }

  has(grantId: string): boolean {
    return this.#known.values().some(({ grants }) => grants.includes(grantId));
  }

  /** Returns the latest time that one of `keys` has signed, or 0. */
  latestMs(keys: readonly KeyObject[]): number {
    return Math.max(0, ...keys.map((key) => this.#known.get(idOfKey(key))?.signedMs ?? 0));
  }

  /** Adds what a key has signed. If not all grants fit, its time stays as it is, so the site does not report the revocations as received. */
  add(keyId: string, added: Signed): void {
    const before = this.#known.get(keyId) ?? { grants: [], signedMs: 0 };
    const grants = [...new Set([...before.grants, ...added.grants])];
    const people = mergePeople(before.people ?? [], added.people ?? []);
    const isFull = Math.max(grants.length, people.length) > GRANTS_MAX;
    const kept = people.slice(0, GRANTS_MAX).sort((one, other) => (one.grant < other.grant ? -1 : 1));
    const signed = {
      grants: grants.slice(0, GRANTS_MAX).sort(),
      ...(kept.length > 0 && { people: kept }),
      signedMs: isFull ? before.signedMs : Math.max(before.signedMs, added.signedMs),
    };
    const signers = [...new Map(this.#known).set(keyId, signed)];
    signers.sort(
      ([oneId, one], [otherId, other]) => other.signedMs - one.signedMs || (oneId < otherId ? -1 : 1),
    );
    this.#known = new Map(signers.slice(0, SIGNERS_MAX));
    this.#digest = createHash("sha256").update(this.#encode()).digest("hex").slice(0, 16);
    this.#saving.wake();
    this.#options.onChanged?.();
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
    return KNOWLEDGE.encode(this.#known);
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

/** Keeps one entry for each grant, and the earlier ones first. If two differ, the admin's wins, so that all boxes come to agree. */
function mergePeople(before: readonly RevokedPerson[], added: readonly RevokedPerson[]): RevokedPerson[] {
  const people = new Map(before.map((person) => [person.grant, person]));
  for (const person of added)
    if (person.isAdmin || !people.has(person.grant)) people.set(person.grant, person);
  return [...people.values()];
}
