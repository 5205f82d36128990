import type { Context } from "../../../platform/async/context.ts";
import type { Timeout } from "../../../platform/async/scope.ts";
import type { BusLimits } from "../bus-limits.ts";
import { type CurrentEpoch, type PresenceBody, type PresenceMessage, withSeenAddress } from "../presence.ts";

interface AnnouncerOptions extends Pick<Context, "scope" | "clock"> {
  readonly nodeId: string;
  readonly epoch: CurrentEpoch;
  readonly limits: Pick<BusLimits, "presenceIntervalMs" | "presenceSlowIntervalMs">;
  /** Must send `message("up")` to every broker. */
  readonly publish: () => void;
}

/**
 * Holds this node's presence, numbers its revisions, and decides when to publish it. Changes are published promptly, at most once per
 * `presenceIntervalMs`. Each change reaches every node once per broker, so a presence must not contain values that change with every write.
 */
export class Announcer {
  readonly #options: AnnouncerOptions;
  readonly #nextPublication: Timeout;
  #body: PresenceBody | null = null;
  #published = { key: "", atMs: Number.NEGATIVE_INFINITY };
  #revision = 0;

  constructor(options: AnnouncerOptions) {
    this.#options = options;
    this.#nextPublication = options.scope.timeout();
  }

  get announced(): boolean {
    return this.#body !== null;
  }

  /** True if this node's presence shows that it belongs to a cluster, and that it either knows the leader or is a spare. */
  get isMember(): boolean {
    if (this.#body === null || this.#body.clusterId === null || this.#body.memberId === null) return false;
    return this.#body.role === "spare" || this.#body.raft.leader !== null;
  }

  announce(body: PresenceBody): void {
    this.#body = body;
    if (JSON.stringify(body) !== this.#published.key) this.repeat();
  }

  /** Republishes the presence, within the rate limit. Call this when it has changed, or when a broker's copy is wrong or missing. */
  repeat(): void {
    if (this.#body !== null) this.#schedule(this.#options.limits.presenceIntervalMs);
  }

  /** Republishes at most once per `presenceSlowIntervalMs`. Use this for events that an attacker can trigger. */
  repeatSlowly(): void {
    if (this.#body !== null) this.#schedule(this.#options.limits.presenceSlowIntervalMs);
  }

  /** Builds the presence message for one broker connection. `localAddress` is this node's IP address on that connection. */
  message(state: "up" | "down", connection: number, localAddress: string | null): PresenceMessage {
    const body = this.#body === null ? null : withSeenAddress(this.#body, localAddress);
    const { nodeId, epoch } = this.#options;
    const { current } = epoch;
    return { nodeId, epoch: current, revision: this.#revision, connection, up: state === "up", body };
  }

  #schedule(intervalMs: number): void {
    const delayMs = this.#published.atMs + intervalMs - this.#options.clock.nowMs();
    if (delayMs > 0) this.#nextPublication.setIfSooner(delayMs, () => this.#run());
    else this.#run();
  }

  #run(): void {
    this.#nextPublication.cancel();
    if (this.#body === null) return;
    const key = JSON.stringify(this.#body);
    // Increase the revision only if the presence has changed since it was last published.
    if (key !== this.#published.key) this.#revision += 1;
    this.#published = { key, atMs: this.#options.clock.nowMs() };
    this.#options.publish();
  }
}
