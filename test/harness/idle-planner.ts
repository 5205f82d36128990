import {
  ClusterPlanner,
  type ClusterPlannerOptions,
} from "../../agent/core/membership/controller/cluster-planner.ts";
import { allMembers } from "../../agent/core/membership/member-sets.ts";
import { DEFAULT_PLACEMENT_POLICY } from "../../agent/core/placement/plan/plan-types.ts";
import { parseScoreNote } from "../../agent/core/placement/score-note.ts";
import { nodeIdOf } from "../../agent/core/replica/member-id.ts";
import { TrivetError } from "../../agent/platform/trivet-error.ts";

/** A planner that changes nothing, for tests that choose the members themselves, including in ways that no real planner would. */
export class IdlePlanner extends ClusterPlanner {
  readonly #replica: ClusterPlannerOptions["replica"];

  constructor(parts: Omit<ClusterPlannerOptions, "self" | "policy">) {
    const self = () => ({ name: "", note: parseScoreNote(null), upMs: 0 });
    super({ ...parts, self, policy: DEFAULT_PLACEMENT_POLICY });
    this.#replica = parts.replica;
  }

  override async next(): Promise<null> {
    return null;
  }

  override async members(): Promise<readonly string[]> {
    return allMembers(this.#replica.raft.configuration).map(nodeIdOf);
  }

  override async admit(): Promise<void> {
    throw new TrivetError("failed", "The test chooses the members.");
  }
}
