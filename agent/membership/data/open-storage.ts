import type { Clock } from "../../platform/clock.ts";
import type { ErrorCode } from "../../platform/errors.ts";
import type { Logger } from "../../platform/logger.ts";
import type { Random } from "../../platform/random.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import type { ReplicaOptions } from "../../replica/member/replica.ts";
import type { Asker } from "../ask-leaders.ts";
import type { DataDirectory } from "./data-directory.ts";
import { untilExpendable } from "./expendable.ts";
import type { Identity } from "./identity.ts";

export type Storage = Pick<ReplicaOptions, "log" | "recovered" | "store">;
/**
 * Opens the log and the databases, and checks that they match (`assertOneHistory`). A failed call does not change the log, and may be
 * retried.
 */
type OpenStorage = () => Promise<Storage>;
export interface StoreOwner {
  /** Called once when the databases fail permanently. */
  readonly onFailed?: (error: TrivetError) => void;
}

/** Opens and closes the node's log and databases. */
export interface MemberStorage {
  open(owner: StoreOwner): ReturnType<OpenStorage>;
  /** The storage may be opened again afterwards. */
  close(): Promise<void>;
}

/** A storage error, and the condition that its repair is waiting for. */
export interface Damage {
  readonly error: TrivetError;
  readonly waitsFor: string;
}

/** The part of `DataDirectory` that is needed to replace damaged storage. */
export interface DamagedData
  extends Pick<
    DataDirectory,
    "clusterId" | "hasCompanions" | "memberId" | "beginAnew" | "quarantineDatabases"
  > {
  readonly identity: Pick<Identity, "nodeId">;
}

/** A way to continue without the damaged data, once a quorum of other nodes has confirmed that it holds the data. */
interface Remedy {
  readonly found: string;
  /** Quarantines the damaged data, and resolves with its new path. */
  readonly apply: (data: DamagedData, random: Random) => Promise<string>;
  readonly applied: string;
  /** The source that the operator should restore from if no other node has the data. */
  readonly restoreWith: string;
}

/** The old member must stay silent, because it may have forgotten its votes and acknowledgements. */
const ANOTHER_MEMBER: Remedy = {
  found: "This node has stopped voting: its log is corrupt or cannot be verified.",
  apply: (data, random) => data.beginAnew(random),
  applied: "A quorum of other nodes has the data. Rejoining as a new member.",
  restoreWith: "the old app.db, which may lack the last few seconds of writes",
};

/** The log still has the member's votes and acknowledgements, so a snapshot from another node is enough. */
const ANOTHER_COPY: Remedy = {
  found: "This node is out of service: its databases are corrupt and cannot be rebuilt from its log.",
  apply: (data) => data.quarantineDatabases(),
  applied: "A quorum of other nodes has the data. Fetching a snapshot.",
  restoreWith: "your newest backup",
};

/** Maps the error code from opening the storage to its remedy. */
const REMEDIES: ReadonlyMap<ErrorCode, Remedy> = new Map([
  ["log-behind-store", ANOTHER_MEMBER],
  ["log-corrupt", ANOTHER_MEMBER],
  ["log-lost", ANOTHER_MEMBER],
  ["log-unproven", ANOTHER_MEMBER],
  ["store-damaged", ANOTHER_COPY],
]);

/**
 * Opens the storage. If it is damaged and the cluster has other members, waits until a quorum of them confirms that it holds the data,
 * quarantines the damaged part, and tries again. The node then has either an empty log as a new member, or empty databases that the replica
 * fills from a snapshot. Damage that only shows up on the retry is handled the same way.
 *
 * Rejects like `open`, and with the reason of `signal` if it aborts the wait.
 */
export async function openSoundStorage(options: {
  readonly open: OpenStorage;
  readonly data: DamagedData;
  readonly bus: Asker["bus"];
  readonly clock: Clock;
  readonly random: Random;
  readonly logger: Logger;
  readonly signal: AbortSignal;
  /** Called with null once the damage is resolved. */
  readonly onDamage: (damage: Damage | null) => void;
}): Promise<Storage> {
  const { open, data, bus, clock, random, logger, signal, onDamage } = options;
  // Each error code gets one attempt: if it comes back after its remedy, repeating the remedy would not help.
  for (const untried = new Map(REMEDIES); ; ) {
    try {
      return await open();
    } catch (error) {
      const { clusterId, hasCompanions, identity, memberId } = data;
      const remedy = isTrivetError(error) ? untried.get(error.code) : undefined;
      if (!isTrivetError(error) || remedy === undefined || clusterId === null) throw error;
      if (!hasCompanions) throw lastCopy(error, remedy);
      untried.delete(error.code);
      // mark: membership: a member with damaged data waits for the others
      logger.log("error", remedy.found, { reason: error.message });
      const onWait = (waitsFor: string): void => onDamage({ error, waitsFor });
      onWait("contacting the leader");
      const { nodeId } = identity;
      await untilExpendable({ bus, nodeId, clusterId, clock, signal, onWait }, memberId);
      const quarantine = await remedy.apply(data, random);
      logger.log("warn", remedy.applied, { quarantine, member: data.memberId });
      onDamage(null);
    }
  }
}

/** Builds the error for a single-node cluster, where no other node has the data. */
function lastCopy(error: TrivetError, { restoreWith }: Remedy): TrivetError {
  const wayOut = `No other node has this data. Move the data directory aside, restart the agent, and run \`trivet restore\` with ${restoreWith}. Then create new tokens, and run \`trivet fleet join\` if the site is in a fleet.`;
  return new TrivetError(error.code, `${error.message} ${wayOut}`, { cause: error });
}
