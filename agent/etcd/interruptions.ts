import type { AgentStatus } from "../membership/view/agent-status.ts";
import type { Scope, Timeout } from "../platform/async/scope.ts";
import { GRPC_STATUS } from "../platform/errors.ts";
import { type GrpcCall, GrpcError } from "./grpc.ts";

/** How many election timeouts streams survive without a leader. As in etcd, an ordinary election does not end them. */
const ELECTIONS_MAX = 3;
/** A node without a cluster has no election timeout yet. */
const ELECTION_MS_DEFAULT = 1_000;

/**
 * Ends streams that are better served by another node. All of them end when this node stops. Those with the metadata `hasleader: true` also
 * end when it has had no leader for a while: a watch on a node that is cut off would just stay silent.
 */
export class Interruptions {
  readonly #grace: Timeout;
  readonly #calls = new Map<GrpcCall, (error: GrpcError) => void>();
  #isLeaderless = false;

  constructor(scope: Scope) {
    this.#grace = scope.timeout();
    scope.defer(() => {
      for (const end of this.#calls.values())
        end(new GrpcError(GRPC_STATUS.unavailable, "etcdserver: server stopped"));
    });
  }

  /** Returns a promise that rejects when the call must end. */
  of(call: GrpcCall): Promise<never> {
    return new Promise((_, reject) => {
      if (this.#isLeaderless && needsLeader(call)) return reject(noLeader());
      this.#calls.set(call, reject);
      call.signal.addEventListener("abort", () => this.#calls.delete(call));
    });
  }

  /** Call this whenever the leader changes. */
  look({ leader, electionTimeoutMs }: AgentStatus["raft"]): void {
    if (leader !== null) {
      this.#grace.cancel();
      this.#isLeaderless = false;
      return;
    }
    if (this.#grace.isSet || this.#isLeaderless) return;
    this.#grace.set(ELECTIONS_MAX * (electionTimeoutMs || ELECTION_MS_DEFAULT), () => {
      this.#isLeaderless = true;
      for (const [call, end] of this.#calls) if (needsLeader(call)) end(noLeader());
    });
  }
}

function needsLeader({ metadata }: GrpcCall): boolean {
  return metadata["hasleader"] === "true";
}

function noLeader(): GrpcError {
  return new GrpcError(GRPC_STATUS.unavailable, "etcdserver: no leader");
}
