import { Backoff } from "../../platform/async/retry.ts";
import type { Scope, Timeout } from "../../platform/async/scope.ts";
import type { Random } from "../../platform/random.ts";
import type { Claim } from "./peer-table.ts";

/** A question may be lost, or come before the node has heard of this one. */
const ASK_MS_MIN = 50;
/** Who is gone costs a datagram so often, until it is forgotten. Who comes back says so by itself. */
const ASK_MS_MAX = 60_000;

interface PresenceProbesOptions {
  /** Nodes that hubs only remember to be there. */
  readonly claims: () => Iterable<Claim>;
  /** Asks the node for a sign of life, over the hub. Returns the path that this takes; null if there is none now. */
  readonly ask: (claim: Claim) => number | null;
  /** The node has answered, in this session. */
  readonly onAnswer: (claim: Claim, session: number) => void;
  readonly scope: Scope;
  readonly random: Random;
}

/**
 * Finds out who is there of those that a hub only remembers: asks each over that hub, at once, then more and more rarely. Silence means
 * nothing more than before: the node is down until it has answered.
 */
export class PresenceProbes {
  readonly #options: PresenceProbesOptions;
  readonly #backoff: Backoff;
  /** Not set while there is no node to probe. */
  readonly #nextRound: Timeout;
  /** By node, then by path. */
  #asked: ReadonlyMap<string, ReadonlyMap<number, Claim>> = new Map();
  #isDue = false;

  constructor(options: PresenceProbesOptions) {
    this.#options = options;
    this.#backoff = new Backoff(ASK_MS_MIN, ASK_MS_MAX, options.random);
    this.#nextRound = options.scope.timeout();
  }

  /** There may be somebody to ask, or another way to do so. However often it is called in one go, each is asked once. */
  begin(): void {
    this.#backoff.reset();
    if (this.#isDue) return;
    this.#isDue = true;
    this.#options.scope.clock.defer(() => {
      this.#isDue = false;
      this.#ask();
    });
  }

  /** Takes on which of our paths a node has heard us. */
  confirmed(nodeId: string, session: number, paths: readonly number[]): void {
    const asked = this.#asked.get(nodeId);
    if (asked === undefined) return;
    for (const path of paths) {
      const claim = asked.get(path);
      if (claim !== undefined) this.#options.onAnswer(claim, session);
    }
  }

  #ask(): void {
    const { claims, ask, scope } = this.#options;
    this.#nextRound.cancel();
    if (scope.isClosed) return;
    const asked = new Map<string, Map<number, Claim>>();
    let isAnyLeft = false;
    for (const claim of claims()) {
      isAnyLeft = true;
      const path = ask(claim);
      if (path === null) continue;
      const paths = asked.get(claim.nodeId) ?? new Map<number, Claim>();
      asked.set(claim.nodeId, paths.set(path, claim));
    }
    this.#asked = asked;
    if (isAnyLeft) this.#nextRound.set(this.#backoff.nextMs(), () => this.#ask());
  }
}

/** No datagram begins with this byte. */
const ECHO = Buffer.from([0]);

/** Pings answered in a row without a message between them, after which a hub is given up. */
const SILENT_PINGS_MAX = 2;

/**
 * Whether a hub delivers. It may answer every ping and pass nothing on: its access list does not know us, its queue for us is full,
 * half of it hangs. So a message to our own inbox follows a ping if the hub has delivered nothing since the ping before. One is
 * also sent at the start, and until that is back the hub is of no use.
 */
export class HubProbe {
  readonly #send: (payload: Buffer) => void;
  #hasDelivered = false;
  #silentPings = 0;

  /** `send` publishes to our inbox on that hub. */
  constructor(send: (payload: Buffer) => void) {
    this.#send = send;
    send(ECHO);
  }

  /** The hub has delivered something. */
  delivered(): void {
    this.#hasDelivered = true;
  }

  /** A ping was answered. False if the hub should have delivered something by now. */
  pinged(): boolean {
    this.#silentPings = this.#hasDelivered ? 0 : this.#silentPings + 1;
    this.#hasDelivered = false;
    if (this.#silentPings > 0) this.#send(ECHO);
    return this.#silentPings < SILENT_PINGS_MAX;
  }
}

/** True for what is no datagram, but our own question whether the hub delivers. */
export function isEcho(payload: Buffer): boolean {
  return payload.equals(ECHO);
}
