import type { Scope, Timeout } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { type PresenceBody, type PresenceMessage, type Session, withSeenAddress } from "../presence.ts";

/**
 * This node's own presence: holds the newest, numbers its revisions, and decides when a change is worth a
 * publication. A commit index that moves all the time is told now and then; everything else at once, but not more
 * often than the interval.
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

  /** `publish` puts `message("up")` on every hub. */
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

  /** True while it is announced that the node takes part in a cluster, and hears its leader if it holds data. */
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

  /** A hub lost or contradicts what we announced: publish again, within the rate. */
  repeat(): void {
    if (this.#body !== null) this.#schedule(this.#limits.presenceIntervalMs);
  }

  /** The same where somebody may do it again at once, for ever. */
  repeatSlowly(): void {
    if (this.#body !== null) this.#schedule(this.#limits.presenceCommitIntervalMs);
  }

  /** For a hub that sees us at `localAddress`, over the connection of this number. */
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
    // What is only repeated is no news.
    if (key !== this.#published.key || commit !== this.#published.commit) this.#revision += 1;
    this.#published = { key, commit, atMs: this.#clock.nowMs() };
    this.#publish();
  }
}

/** Equal for bodies that differ in the commit index only. */
function keyOf(body: PresenceBody): string {
  return JSON.stringify({ ...body, raft: { ...body.raft, commit: 0 } });
}
