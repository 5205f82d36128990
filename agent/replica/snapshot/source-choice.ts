import type { Clock } from "../../platform/clock.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { type RequestingMember, type SnapshotRequest, sourcesOf } from "../snapshot-request.ts";

/** A source that gives nothing for so long is left if another node leads by now: it may be cut off with the old leader, or be it. */
const SILENT_MS = 1_000;

/** So many refusals tell what there is to know. */
const ATTEMPTS_TOLD = 8;

/** Why a source is left for another one while it is asked. */
const OUTDONE = "snapshot-outdone";

interface Asked {
  readonly source: string;
  readonly reason: SnapshotRequest["reason"];
  /** Whom it was best to ask when this one was. */
  readonly best: string;
  /** When it was asked, or has said that it is at work. */
  heardMs: number;
}

/** Whom a member asks for a snapshot, and when it had better ask another one. */
export class SourceChoice {
  readonly #clock: Clock;
  readonly #member: () => RequestingMember;
  #asked: Asked | null = null;
  /** Sources that were tried in vain. */
  #attempts = 0;

  constructor(options: { readonly clock: Clock; readonly member: () => RequestingMember }) {
    this.#clock = options.clock;
    this.#member = options.member;
  }

  /** False once it is known why nobody serves it. */
  get isNews(): boolean {
    return this.#attempts < ATTEMPTS_TOLD;
  }

  /** Who is asked from now on; `current` as long as it will do. Null if there is nobody. `isBest`: nobody else would be better. */
  choose(
    want: SnapshotRequest,
    current: string | undefined,
  ): { readonly source: string; readonly isBest: boolean } | null {
    const sources = sourcesOf(want, this.#member());
    const source = sources.find((each) => each === current) ?? sourceOf(sources, this.#attempts);
    if (source === undefined) return null;
    const best = sources[0] ?? source;
    this.#asked = { source, reason: want.reason, best, heardMs: this.#clock.nowMs() };
    return { source, isBest: source === best };
  }

  /** It is at work for this member. */
  heard(): void {
    if (this.#asked !== null) this.#asked.heardMs = this.#clock.nowMs();
  }

  /** Nobody is asked for anything at present. */
  rest(): void {
    this.#asked = null;
  }

  /** The next one is asked in its turn. True if this one was only left for another, which is asked at once. */
  failed({ code }: TrivetError): boolean {
    const isLeft = code === OUTDONE;
    this.#attempts = isLeft ? 0 : this.#attempts + 1;
    return isLeft;
  }

  reset(): void {
    this.#asked = null;
    this.#attempts = 0;
  }

  /** Why the one that is asked had better be left now for another one; null if not. `stalledMs`: since it gave anything. */
  whyLeave(want: SnapshotRequest, stalledMs: number): TrivetError | null {
    const asked = this.#asked;
    if (asked === null) return null;
    const sources = sourcesOf(want, this.#member());
    // Who would do for the reason so far need not for a new one: what is diverged is not replaced by just any copy.
    if (asked.reason !== want.reason && !sources.includes(asked.source))
      return new TrivetError(
        OUTDONE,
        "Switching snapshot source: this replica now needs a snapshot from a different node.",
      );
    const [best] = sources;
    if (best === undefined || best === asked.source || best === asked.best) return null;
    if (Math.min(this.#clock.nowMs() - asked.heardMs, stalledMs) < SILENT_MS) return null;
    // mark: replica: a silent source of a snapshot is left for a new leader
    return new TrivetError(
      OUTDONE,
      "Switching snapshot source: the leader changed and the current source is not responding.",
    );
  }
}

/** The first, which is the leader where there is one, every other time; the rest in turn: they may all be dead but one. */
function sourceOf(sources: readonly string[], attempt: number): string | undefined {
  const others = sources.length - 1;
  if (attempt % 2 === 0 || others === 0) return sources[0];
  return sources[1 + (((attempt - 1) / 2) % others)];
}
