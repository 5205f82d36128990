import type { Scope, Timeout } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { type PresenceBody, type PresenceMessage, type Session, withSeenAddress } from "../presence.ts";

/**
 * Holds this node's presence, numbers its revisions, and decides when to publish it. Changes are published promptly, at most once per
 * `presenceIntervalMs`. The commit index changes constantly, so it alone triggers only an occasional update.
 */
export class Announcer {
  readonly #identity: { readonly nodeId: string; readonly session: Session };
  readonly #limits: { readonly presenceIntervalMs: number; readonly presenceCommitIntervalMs: number };
  readonly #clock: Clock;
  readonly #nextPublication: Timeout;
  readonly #publish: () => void;
  #body: PresenceBody | null = null;
  #published = { key: "", commit: -1, atMs: Number.NEGATIVE_INFINITY };
  #revision = 0;

  /** `publish` must send `message("up")` to every broker. */
  constructor(
    identity: { readonly nodeId: string; readonly session: Session },
    limits: { readonly presenceIntervalMs: number; readonly presenceCommitIntervalMs: number },
    scope: Scope,
    publish: () => void,
  ) {
    this.#identity = identity;
    this.#limits = limits;
    this.#clock = scope.clock;
    this.#nextPublication = scope.timeout();
    this.#publish = publish;
  }

  get announced(): boolean {
    return this.#body !== null;
  }

  /** True if the presence shows an active member of a cluster that is either a spare or knows its leader. */
  get isMember(): boolean {
    if (this.#body === null || this.#body.clusterId === null || this.#body.memberId === "") return false;
    return this.#body.role === "spare" || this.#body.raft.leader !== null;
  }

  announce(body: PresenceBody): void {
    this.#body = body;
    const key = keyOf(body);
    if (key !== this.#published.key) this.#schedule(this.#limits.presenceIntervalMs);
    else if (body.raft.commit !== this.#published.commit)
      this.#schedule(this.#limits.presenceCommitIntervalMs);
  }

  /** Republishes, within the rate limit, because a broker has lost or contradicted this node's presence. */
  repeat(): void {
    if (this.#body !== null) this.#schedule(this.#limits.presenceIntervalMs);
  }

  /** Like `repeat`, but at the slower rate, for a trigger that an attacker could repeat endlessly. */
  repeatSlowly(): void {
    if (this.#body !== null) this.#schedule(this.#limits.presenceCommitIntervalMs);
  }

  /** Builds the message for one connection, on which the broker sees this node at `localAddress`. */
  message(state: "up" | "down", connection: number, localAddress: string | null): PresenceMessage {
    const body = this.#body === null ? null : withSeenAddress(this.#body, localAddress);
    const { nodeId, session } = this.#identity;
    const { current } = session;
    return { nodeId, session: current, revision: this.#revision, connection, up: state === "up", body };
  }

  #schedule(intervalMs: number): void {
    const delayMs = this.#published.atMs + intervalMs - this.#clock.nowMs();
    if (delayMs > 0) this.#nextPublication.setIfSooner(delayMs, () => this.#run());
    else this.#run();
  }

  #run(): void {
    this.#nextPublication.cancel();
    if (this.#body === null) return;
    const key = keyOf(this.#body);
    const { commit } = this.#body.raft;
    // A repeated presence keeps its revision.
    if (key !== this.#published.key || commit !== this.#published.commit) this.#revision += 1;
    this.#published = { key, commit, atMs: this.#clock.nowMs() };
    this.#publish();
  }
}

/** Returns a comparison key that ignores the commit index. */
function keyOf(body: PresenceBody): string {
  return JSON.stringify({ ...body, raft: { ...body.raft, commit: 0 } });
}
