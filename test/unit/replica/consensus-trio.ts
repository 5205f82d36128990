import { type Test, t } from "tap";
import { DurableLog } from "../../../agent/core/log/durable-log.ts";
import { NO_CONFIGURATION } from "../../../agent/core/raft/types.ts";
import { Consensus } from "../../../agent/core/replica/consensus/consensus.ts";
import { foundCluster } from "../../../agent/core/replica/consensus/log-startup.ts";
import { Leadership } from "../../../agent/core/replica/member/leadership.ts";
import { memberIdOf } from "../../../agent/core/replica/member-id.ts";
import type { ReplicaFault } from "../../../agent/core/replica/snapshot-request.ts";
import type { Scope } from "../../../agent/platform/async/scope.ts";
import { Waiters } from "../../../agent/platform/async/waiters.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";
import { seededRng } from "../../harness/rng.ts";
import { MemoryNetwork } from "../../harness/store/memory-network.ts";
import { testScope } from "../../harness/test-scope.ts";

export const ELECTION_MS = 900;
export const NODES = ["a", "b", "c"].map((letter) => letter.repeat(32));

/** The consensus layer of three members, with in-memory disks and network. Time only advances in `run`. */
export class Trio {
  readonly clock = new ManualClock();
  readonly network = new MemoryNetwork(this.clock);
  /** Closing one stops that member. */
  readonly scopes: Scope[] = [];
  readonly members: Consensus[] = [];
  /** The lifetime of the leaderships. */
  readonly scope = testScope(this.clock);
  /** Each member's leadership, at the same index as the member. */
  readonly leaderships: Leadership[] = [];
  readonly failures: unknown[] = [];
  /** The fault of each member's replica. */
  readonly states: { fault: ReplicaFault | null }[] = [];
  /** The logs of these members accept no entries. */
  readonly full = new Set<number>();
  /** Whether a proposal to some member is still waiting for its response. */
  hasPendingProposals = false;
  /** Called by each member after every batch of inputs. */
  onProgress: (nth: number) => void = () => undefined;

  /** The first node founds the cluster; the others learn of it through the log. */
  async start(
    clusterIds: readonly string[] = ["one", "one", "one"],
    electionMs = ELECTION_MS,
  ): Promise<void> {
    const memberIds = NODES.map((nodeId, nth) => memberIdOf(nodeId, `0000000${nth}`));
    for (const [nth, memberId] of memberIds.entries()) {
      const logger = { log: () => undefined };
      const { log, recovered } = await DurableLog.open({ directory: new MemoryDirectory(), logger });
      const isFounder = nth === 0;
      const random = { float: seededRng(nth).float, bytes: (length: number) => new Uint8Array(length) };
      const { clock } = this;
      const waiters = new Waiters(clock);
      const scope = this.scope.child();
      this.scopes.push(scope);
      const consensus = new Consensus({
        clusterId: clusterIds[nth] ?? "one",
        memberId,
        timing: { heartbeatMs: 150, electionMs, electionMaxMs: electionMs },
        recovered: isFounder ? await foundCluster(log, memberIds) : recovered,
        configuration: NO_CONFIGURATION,
        isFounder,
        hasStateMachine: () => true,
        log,
        entryRefusal: () => (this.full.has(nth) ? "There is no room." : null),
        transport: this.network.transportOf(NODES[nth] ?? ""),
        scope,
        clock,
        random,
        logger,
        onProgress: () => {
          this.onProgress(nth);
          waiters.changed();
        },
        onSnapshotNeeded: () => undefined,
        onRestored: () => undefined,
        onRead: () => undefined,
        onFailed: (error) => this.failures.push(error),
      });
      this.members.push(consensus);
      const state = { fault: null };
      this.states.push(state);
      const parts = { consensus, state, waiters, scope: this.scope, clock, random, logger };
      this.leaderships.push(
        new Leadership({ ...parts, hasPendingProposals: () => this.hasPendingProposals }),
      );
    }
  }

  /** Advances the time by `ms`, one millisecond at a time, and runs everything that this triggers. */
  async run(ms: number): Promise<void> {
    for (let passed = 0; passed < ms; passed++) {
      this.clock.advance(1);
      // Appends to the in-memory log only need microtasks to complete.
      await new Promise((resolve) => setImmediate(resolve));
    }
  }

  stop(): void {
    void this.scope.close();
  }

  roles(): readonly string[] {
    return this.members.map(({ raft }) => raft.role);
  }

  terms(): readonly number[] {
    return this.members.map(({ raft }) => raft.term);
  }
}

/** Defines a test that runs on a new trio and fails if an invariant is violated. */
export function testTrio(
  name: string,
  run: (t: Test, trio: Trio) => Promise<void>,
  clusterIds?: readonly string[],
  electionMs?: number,
): void {
  t.test(name, async (t) => {
    const trio = new Trio();
    await trio.start(clusterIds, electionMs);
    await run(t, trio);
    t.strictSame(trio.failures, [], "no invariant was violated");
    trio.stop();
    // Messages that were in flight still arrive, and must have no effect.
    await trio.run(5);
    t.equal(trio.clock.timers, 0, "no timer is left");
    t.equal(trio.network.listeners, 0, "no listener is left");
  });
}
