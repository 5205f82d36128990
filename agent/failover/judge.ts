import { connect } from "node:tls";
import { bool, lenientObject, list, literal, nullable, text } from "../platform/codec.ts";
import { systemErrorCode } from "../platform/files/directory.ts";
import type { BoxRecord, RecordChange, Records } from "./records.ts";

/**
 * The leader judges which boxes are out, and which one holds the site address. A wrong verdict moves pods needlessly, but is safe: see
 * `lease.ts`.
 *
 * A box is dead if its agent is silent and its kubelet's port gives no answer, not even a refusal. So an agent that crashes or is upgraded
 * moves no pod. One that stays without a lease does, since the fence has stopped its kubelet: it may be crashing again and again.
 */

/** What a box tells the others with its presence. */
export interface FailoverWord {
  /** The site address that it can hold. */
  readonly address: string | null;
  /** What it has read back from its devices. `failed`: it was named the holder lately, and the address did not appear. */
  readonly addressState: "held" | "failed" | null;
  /** Its kubelet may run. */
  readonly hasLease: boolean;
  /** Why it only votes; null unless it was meant for Kubernetes and runs none. */
  readonly vote: string | null;
  readonly troubles: readonly string[];
}

export const FAILOVER_WORD = lenientObject<FailoverWord>(
  {
    address: nullable(text),
    addressState: nullable(literal(["held", "failed"])),
    hasLease: bool,
    vote: nullable(text),
    troubles: list(text),
  },
  { address: null, addressState: null, hasLease: false, vote: null, troubles: [] },
);

/** A box as the judge sees it now. */
export interface Sighting {
  readonly nodeId: string;
  /** `late`: its kubelet is tried already, so that the verdict is there when it counts as silent. */
  readonly agent: "heard" | "late" | "silent";
  /** Null if its agent takes no part in failover, or has not been heard of. */
  readonly word: FailoverWord | null;
  /** Its API server and its node ports answer. */
  readonly isReady: boolean;
}

/** `accepted`: the kernel has taken the connection, as it does for a frozen process. `answered`: also by a refusal. */
export type KnockResult = "accepted" | "answered";
/** Tries the kubelet's port, and tells of each step that it gets to. */
export type Knock = (address: string, onResult: (result: KnockResult) => void) => void;

/** A packet or two may be lost. */
const KNOCKS_MIN = 3;
const FROZEN_MS = 5_000;
/** After the end of its lease. Its kubelet and its exclusive pods have been down for so long. */
const ABSENT_MS = 20_000;

/** Times are sums of the intervals between rounds, so a judge that was paused blames nobody for that. */
interface Suspect {
  absentMs: number;
  unansweredMs: number;
  unacceptedKnocks: number;
}

/** In election timeouts: without a leader for longer, the cluster had no quorum. */
const ELECTION_MAX = 3;
const REUNION_MS = 10_000;

/**
 * When a switch restarts or all boxes get other addresses, the boxes find each other again one by one. The first two are a quorum, and must
 * not take the third for dead. A box that was cut off alone cannot tell the difference. But it has found its leader, so it does not wait
 * for that one if it dies next.
 */
export class Reunion {
  #leaderlessSinceMs: number | null = null;
  #endMs = 0;
  /** The node ids of the leaders since the last time without a quorum. */
  readonly #found = new Set<string>();

  /** To be called whenever the leader may have changed. `leader` is its node id, or null without one. */
  note(leader: string | null, electionMs: number, nowMs: number): void {
    const sinceMs = this.#leaderlessSinceMs ?? nowMs;
    this.#leaderlessSinceMs = leader === null ? sinceMs : null;
    if (leader === null) return;
    if (nowMs - sinceMs > ELECTION_MAX * electionMs) {
      this.#endMs = nowMs + REUNION_MS;
      this.#found.clear();
    }
    this.#found.add(leader);
  }

  /** True while this box may still be looking for the others. */
  awaits(nodeId: string, nowMs: number): boolean {
    return nowMs < this.#endMs && !this.#found.has(nodeId);
  }
}

export class Judge {
  readonly #knock: Knock;
  /** By node id. */
  #suspects: ReadonlyMap<string, Suspect> = new Map();

  constructor(knock: Knock) {
    this.#knock = knock;
  }

  /** One round; the last one was `intervalMs` ago. Returns the changes that are due. A box that a `Reunion` awaits is not marked as out. */
  round(
    records: Records,
    sightingOf: (nodeId: string) => Sighting,
    intervalMs: number,
    isAwaited: (nodeId: string) => boolean = () => false,
  ): readonly RecordChange[] {
    const boxes = [...records].map(([nodeId, stored]) => ({ ...stored, ...sightingOf(nodeId) }));
    const suspects = new Map<string, Suspect>();
    // After a power cut of all, each box needs a while for its lease.
    const isAnyReady = boxes.some(({ agent, isReady }) => agent === "heard" && isReady);
    const judged = boxes.map(({ nodeId, revision, record, agent, word }): BoxRecord => {
      const isWell = agent === "heard" && (word?.hasLease || !isAnyReady);
      if (isWell || record.out !== null || record.kubelet === null) return record;
      const suspect = this.#suspects.get(nodeId) ?? { absentMs: 0, unansweredMs: 0, unacceptedKnocks: 0 };
      suspects.set(nodeId, suspect);
      const reason = isAwaited(nodeId) ? null : verdictOn(suspect, agent, record.leaseMs);
      if (agent === "silent" || !word?.hasLease) suspect.absentMs += intervalMs;
      if (agent === "heard") Object.assign(suspect, { unansweredMs: 0, unacceptedKnocks: 0 });
      else this.#probe(suspect, record.kubelet, intervalMs);
      return reason === null
        ? record
        : { ...record, out: { id: revision, reason, isSilent: agent === "silent" } };
    });
    this.#suspects = suspects;
    const holder = chooseHolder(boxes);
    return boxes.flatMap(
      ({ nodeId, revision, record: before, agent, word }, nth): readonly RecordChange[] => {
        // A box with a kubelet may have pods until it is taken out of Kubernetes, which deletes its record.
        if (word === null && (agent !== "silent" || before.kubelet === null))
          return [{ nodeId, revision, record: null }];
        const record = { ...(judged[nth] ?? before), holdsAddress: nodeId === holder };
        const isSame = record.out === before.out && record.holdsAddress === before.holdsAddress;
        return isSame ? [] : [{ nodeId, revision, record }];
      },
    );
  }

  #probe(suspect: Suspect, address: string, intervalMs: number): void {
    suspect.unansweredMs += intervalMs;
    suspect.unacceptedKnocks += 1;
    this.#knock(address, (result) => {
      suspect.unacceptedKnocks = 0;
      if (result === "answered") suspect.unansweredMs = 0;
    });
  }
}

function verdictOn(suspect: Suspect, agent: Sighting["agent"], leaseMs: number): string | null {
  const isAbsent = suspect.absentMs >= leaseMs + ABSENT_MS;
  if (agent !== "silent") return isAbsent ? "the failover lease expired and was not renewed" : null;
  if (suspect.unacceptedKnocks >= KNOCKS_MIN) return "the box is not responding";
  if (suspect.unansweredMs >= FROZEN_MS) return "the agent is unreachable and the kubelet is hung";
  return isAbsent ? "the agent has been unreachable for too long" : null;
}

/** The holder stays as long as no box is fitter: a move ends the clients' connections. Null if no box can hold the address. */
function chooseHolder(boxes: readonly (Sighting & { readonly record: BoxRecord })[]): string | null {
  const able = boxes.filter(
    ({ agent, word, record }) =>
      word?.address && !record.out && (agent === "heard" || (agent === "late" && record.holdsAddress)),
  );
  // If all have failed, one of them keeps trying.
  const working = prefer(able, ({ word }) => word?.addressState !== "failed");
  const fit = prefer(working, ({ isReady }) => isReady);
  const holder = fit.find(({ record }) => record.holdsAddress) ?? fit[0];
  return holder?.nodeId ?? null;
}

function prefer<T>(all: readonly T[], isBetter: (one: T) => boolean): readonly T[] {
  return all.some(isBetter) ? all.filter(isBetter) : all;
}

const KUBELET_PORT = 10_250;

/** By a TLS handshake, which takes a living process and leaves nothing in its log. Nothing is sent, so the certificate does not matter. */
export const knockAtKubelet: Knock = (host, onResult) => {
  const socket = connect({ host, port: KUBELET_PORT, rejectUnauthorized: false, timeout: FROZEN_MS });
  socket.unref();
  socket.once("connect", () => onResult("accepted"));
  socket.once("secureConnect", () => {
    onResult("answered");
    socket.end();
  });
  socket.once("timeout", () => socket.destroy());
  socket.on("error", (error) => {
    if (/^ECONN(?:REFUSED|RESET)$/.test(systemErrorCode(error) ?? "")) onResult("answered");
  });
};
