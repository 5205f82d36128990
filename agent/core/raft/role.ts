import type { Message } from "./messages.ts";
import type { MemberId } from "./types.ts";

/**
 * A member's current role (Raft figure 4, plus the pre-candidate of thesis 9.6). A role object owns all state that is specific to
 * it, so leaving the role only requires dropping the object.
 */
export interface Role {
  readonly kind: "follower" | "pre-candidate" | "candidate" | "leader";
  /** The leader of the current term, if known. */
  readonly leader: MemberId | null;
  /** True while a leader is known to be alive. Vote requests are then ignored, except in a leadership transfer (Raft thesis 4.2.3). */
  readonly protectsLeader: boolean;
  /** The time at which `tick` is next due, on the core's clock. */
  readonly deadlineMs: number;
  /** Called when the deadline has passed. */
  tick(): void;
  /** Handles a message of the current term, or a pre-vote message. `Roles` answers vote requests, then passes them only to a `Campaign`. */
  step(message: Message): void;
  /** Sends any batched messages. Called before the effects are taken. */
  flush(): void;
}

/** Role changes. A role must return immediately after calling one of these methods. */
export interface Transitions {
  becomeFollower(leader: MemberId | null): void;
  becomePreCandidate(): void;
  /** Raises the term. */
  becomeCandidate(isTransfer: boolean): void;
  becomeLeader(): void;
}
