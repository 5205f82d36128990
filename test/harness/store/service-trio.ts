import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { Test } from "tap";
import { LocalDatastore } from "../../../agent/core/datastore/client/local-datastore.ts";
import { createServices, type DataServices } from "../../../agent/core/datastore/services/services.ts";
import { DurableLog } from "../../../agent/core/log/durable-log.ts";
import { foundCluster } from "../../../agent/core/replica/consensus/log-startup.ts";
import { Replica } from "../../../agent/core/replica/member/replica.ts";
import { memberIdOf } from "../../../agent/core/replica/member-id.ts";
import type { Transport } from "../../../agent/core/replica/ports.ts";
import { isStoreEnded, type Store } from "../../../agent/core/store/store.ts";
import { openSqliteStore } from "../../../agent/core/store/worker/sqlite-store.ts";
import type { Scope } from "../../../agent/platform/async/scope.ts";
import { type Clock, systemClock } from "../../../agent/platform/clock.ts";
import { systemRandom as random } from "../../../agent/platform/random.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { STORE_WORKER } from "../bundle.ts";
import { MemoryDirectory } from "../memory-directory.ts";
import { testScope } from "../test-scope.ts";
import { MemoryNetwork } from "./memory-network.ts";
import "./keep-sqlite.ts";

const NODES = ["a", "b", "c"].map((letter) => letter.repeat(32));
/** A brief CPU spike must not change the leader, because the tests rely on which node leads. */
const TIMING = { heartbeatMs: 100, electionMs: 1_000, electionMaxMs: 3_000 };
/** The feed is small, so that watchers quickly fall behind it. */
const feedLimits = { keptBytes: 128 * 1024, page: { limit: 256, bytesMax: 64 * 1024 } };
const HAND_OVER_MS = 5_000;
const logger = { log: () => undefined };

export interface ServiceNode extends DataServices {
  readonly nodeId: string;
  /** The directory of the node's databases. */
  readonly directory: string;
  readonly replica: Replica;
  readonly store: Store;
  readonly scope: Scope;
  /** Leaves `datastore` running, as a failure of the replica does. */
  readonly stopReplica: () => void;
  readonly datastore: LocalDatastore;
}

/** Three nodes with all client-facing services, real logs and databases, and an in-memory network. The first one starts as leader. */
export class ServiceTrio {
  readonly network = new MemoryNetwork(systemClock);
  readonly nodes: ServiceNode[] = [];
  /** The number of responses to proposals that will be lost. */
  answersToLose = 0;
  /** Called when a response is lost. The sender only notices the loss after this has finished. */
  onAnswerLost = (): void | Promise<void> => undefined;
  /** How far the wall clocks of all nodes are ahead. */
  wallAheadMs = 0;
  /** See `ReplicaOptions.isTimeInDoubt`. */
  isTimeInDoubt = false;

  /** If `faultyWorker` is given, all stores use it and are allowed to fail. */
  static async start(t: Test, { faultyWorker }: { readonly faultyWorker?: URL } = {}): Promise<ServiceTrio> {
    const trio = new ServiceTrio();
    const clock: Clock = { ...systemClock, wallMs: () => systemClock.wallMs() + trio.wallAheadMs };
    const memberIds = NODES.map((nodeId, nth) => memberIdOf(nodeId, `0000000${nth}`));
    for (const nth of NODES.keys()) {
      const directory = await mkdtemp(join(tmpdir(), "trivet-service-"));
      const onFailed = (error: unknown): void => {
        if (faultyWorker !== undefined && isStoreEnded(error)) trio.#leave(nth);
        else t.fail("no node fails", { error });
      };
      const workerUrl = faultyWorker ?? STORE_WORKER;
      const store = await openSqliteStore({ directory, logger, clock, onFailed, workerUrl });
      const { log, recovered } = await DurableLog.open({ directory: new MemoryDirectory(), logger });
      const nodeId = NODES[nth] ?? "";
      const transport = trio.#transportOf(nodeId);
      const scope = testScope(clock);
      const replicaScope = scope.child();
      const replica = new Replica({
        scope: replicaScope,
        entryRefusal: () => null,
        isTimeInDoubt: () => trio.isTimeInDoubt,
        replicaNodes: () => [],
        disk: { poll: async () => null, watermarkBytes: 0 },
        clusterId: "one",
        memberId: memberIds[nth] ?? "",
        timing: TIMING,
        logRetainBytes: 8 * 1024 * 1024,
        recovered: nth === 0 ? await foundCluster(log, memberIds) : recovered,
        isFounder: nth === 0,
        onFailed,
        log,
        store,
        transport,
        clock,
        random,
        logger,
      });
      const datastore = new LocalDatastore({ replica, transport, store, scope, clock, feedLimits });
      trio.nodes.push({
        nodeId,
        directory,
        replica,
        store,
        scope,
        stopReplica: () => void replicaScope.close(),
        datastore,
        ...createServices(datastore, clock),
      });
      t.teardown(async () => {
        void scope.close();
        await store.close();
        await rm(directory, { recursive: true });
      });
    }
    return trio;
  }

  get(nth: number): ServiceNode {
    const node = this.nodes[nth];
    if (node === undefined) throw new Error(`there is no node ${nth}`);
    return node;
  }

  /** A node that follows the current leader. */
  follower(): ServiceNode {
    const node = this.nodes.find(
      ({ replica }) => replica.leadership.leader !== null && !replica.leadership.isLeader,
    );
    if (node === undefined) throw new Error("no node follows a leader");
    return node;
  }

  /** Cuts all links. */
  cutAll(): void {
    for (const from of NODES) for (const to of NODES) if (from !== to) this.network.cut(from, to);
  }

  /** Takes a node out of service, as an agent does when its store fails. */
  #leave(nth: number): void {
    const { replica, stopReplica } = this.get(nth);
    void replica.leadership.handOver(HAND_OVER_MS).then(stopReplica);
  }

  #transportOf(nodeId: string): Transport {
    const transport = this.network.transportOf(nodeId);
    return {
      ...transport,
      request: async (toNode, method, body, options) => {
        const answer = await transport.request(toNode, method, body, options);
        if (method !== "command/propose" || this.answersToLose === 0) return answer;
        this.answersToLose--;
        await this.onAnswerLost();
        throw new TrivetError("peer-down", "the answer got lost");
      },
    };
  }
}
