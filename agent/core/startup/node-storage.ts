import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { DurableLog } from "../log/durable-log.ts";
import type { DataDirectory } from "../membership/data/data-directory.ts";
import { logLost } from "../membership/data/data-directory-errors.ts";
import type { MemberStorage, Storage, StoreOwner } from "../membership/data/open-storage.ts";
import { type SyncTimes, timedDirectory } from "../placement/measure/disk-latency.ts";
import { assertOneHistory, isBlank, logUnproven } from "../replica/consensus/log-startup.ts";
import type { Store } from "../store/store.ts";
import { openSqliteStore } from "../store/worker/sqlite-store.ts";

interface NodeStorageOptions {
  readonly data: DataDirectory;
  readonly logger: Logger;
  readonly clock: Clock;
  /** Measures the disk's speed from the log's writes. */
  readonly syncTimes?: SyncTimes;
}

/** Opens the node's log and databases on demand, and closes them together. They may be reopened several times. */
export class NodeStorage implements MemberStorage {
  readonly #options: NodeStorageOptions;
  #log: DurableLog | null = null;
  #store: Store | null = null;
  #lastOpening: Promise<unknown> = Promise.resolve();

  constructor(options: NodeStorageOptions) {
    this.#options = options;
  }

  /**
   * Opens the log and the databases. Rejects with `log-lost`, `log-corrupt` or `log-behind-store` if this member ID must not be used
   * again. If the databases are corrupt, rejects with `log-unproven` after a crash, or with `store-damaged` if the log cannot rebuild them.
   * Other errors pass through. After a rejection, nothing is open and the log is unchanged. `owner` is notified if the store
   * fails later.
   */
  open(owner: StoreOwner = {}): Promise<Storage> {
    const opening = this.#open(owner);
    this.#lastOpening = opening.catch(() => undefined);
    return opening;
  }

  /** Closes the databases and the log, after waiting for any pending `open`. */
  async close(): Promise<void> {
    await this.#lastOpening;
    const store = this.#store;
    const log = this.#log;
    this.#store = null;
    this.#log = null;
    try {
      await store?.close();
    } finally {
      await log?.close();
    }
  }

  async salvage(from: string, to: string, leaveBytes: number): Promise<void> {
    const { clock, logger } = this.#options;
    const { salvageReplica } = await import("./salvage-replica.ts");
    await salvageReplica({ from, to, leaveBytes, clock, logger });
  }

  async #open(owner: StoreOwner): Promise<Storage> {
    const { data, logger, syncTimes } = this.#options;
    if (data.lostLog !== null) throw data.lostLog;
    const directory = syncTimes === undefined ? data.raft : timedDirectory(data.raft, syncTimes);
    const { content, wasClosed, open } = await DurableLog.read({ directory, logger });
    if (isBlank(content) && !data.mayBeBlank) throw logLost(data.path, "the log in raft/ is empty");
    const store = await this.#openStore({ isWhole: content.base.index === 0, wasClosed }, owner);
    try {
      assertOneHistory(store, content);
      const { log, recovered } = await open();
      this.#log = log;
      this.#store = store;
      return { log, recovered, store };
    } catch (error) {
      // Closing makes the databases durable. If they are ahead of the log, the next start then still detects that the log lost entries.
      await store.close();
      throw error;
    }
  }

  /** Opens the databases. If they are corrupt and the log still has its first entry (`isWhole`), they are rebuilt from the log alone. */
  async #openStore(
    log: { readonly isWhole: boolean; readonly wasClosed: boolean },
    owner: StoreOwner,
  ): Promise<Store> {
    const { data, logger, clock } = this.#options;
    // A node that cannot keep its wrong rows must still get the right ones.
    const keepFiles = (): Promise<void> =>
      data.keepDiverged().catch((reason: unknown) => {
        logger.log("error", "Failed to keep the diverged databases in quarantine.", { reason });
      });
    const options = { directory: data.path, logger, clock, keepFiles, ...owner };
    try {
      if (data.damagedDatabases !== null) throw data.damagedDatabases;
      return await openSqliteStore(options);
    } catch (error) {
      if (!isTrivetError(error, "store-damaged")) throw error;
      // After an unclean shutdown, only intact databases can prove that the log is complete. That matters if there are other members.
      if (!log.wasClosed && data.clusterId !== null && data.hasOtherMembers) throw logUnproven(error);
      if (!log.isWhole) throw error;
      // mark: agent: damaged databases are rebuilt from the log
      const quarantine = await data.quarantineDatabases();
      logger.log("error", "Quarantined the corrupt databases. Rebuilding them from the log.", {
        reason: error.message,
        quarantine,
        ...(!log.wasClosed && { log: "not closed cleanly, so its last entries may be missing" }),
      });
      return openSqliteStore(options);
    }
  }
}
