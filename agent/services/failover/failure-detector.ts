import { connect } from "node:tls";
import { PROBLEM_LIST } from "../../core/status/node-problems.ts";
import type { Problem } from "../../core/status/problems.ts";
import { bool, lenientObject, literal, nullable, text } from "../../platform/encoding/codec.ts";
import { systemErrorCode } from "../../platform/files/directory.ts";
import type { BoxRecord, RecordChange, Records } from "./records.ts";

/**
 * The leader decides which boxes are out of service (`out`), and which box holds the site address. A wrong decision moves pods needlessly,
 * but is safe: see `lease.ts`.
 *
 * A box is dead if its agent is silent and its kubelet's port does not respond. A refused connection is a response. So no pods move if only
 * the agent crashes or is upgraded. But they do move if the lease stays expired for long, as in a crash loop, since the fence then stops
 * the kubelet.
 */

/** The failover status that a box announces in its presence. */
export interface FailoverStatus {
  /** The site address that this box is able to hold. */
  readonly address: string | null;
  /**
   * `held` means that the site address is on one of the box's interfaces. `failed` means that the box was recently chosen to hold the
   * address, but could not bring it up.
   */
  readonly addressState: "held" | "failed" | null;
  /** True if the box holds a lease, which allows its kubelet to run. */
  readonly hasLease: boolean;
  /** The reason why the box only votes and does not run Kubernetes. Null if it runs Kubernetes or was never meant to. */
  readonly vote: string | null;
  readonly problems: readonly Problem[];
}

export const FAILOVER_STATUS = lenientObject<FailoverStatus>(
  {
    address: nullable(text),
    addressState: nullable(literal(["held", "failed"])),
    hasLease: bool,
    vote: nullable(text),
    problems: PROBLEM_LIST,
  },
  { address: null, addressState: null, hasLease: false, vote: null, problems: [] },
);

/** The current state of a box, as input to failure detection. */
export interface Observation {
  readonly nodeId: string;
  /** How recently the box's agent has responded. Kubelet probes start at `late`, so that their result is ready by `silent`. */
  readonly agent: "heard" | "late" | "silent";
  /** The status that the box has announced. Null if its agent does not run failover or has not been seen. */
  readonly announced: FailoverStatus | null;
  /** True if the box's API server and its node ports respond. */
  readonly isReady: boolean;
}

/** `accepted`: TCP connected, even if the kubelet is frozen. `responded`: TLS succeeded, or the connection was refused or reset. */
export type ProbeResult = "accepted" | "responded";
/** Probes the kubelet's port, and calls `onResult` for each stage that it reaches. */
type Probe = (address: string, onResult: (result: ProbeResult) => void) => void;

/** A box counts as dead only after this many probes in a row have failed, since a packet or two may be lost. */
const PROBES_MIN = 3;
const FROZEN_MS = 5_000;
/** How long a box may be without a lease before it is marked as out. Its kubelet and exclusive pods are down during that time. */
const ABSENT_MS = 20_000;

/** Counters for a box that may have failed. They advance per round, not by the clock, so a pause of this process does not add to them. */
interface Suspect {
  absentMs: number;
  unresponsiveMs: number;
  unacceptedProbes: number;
}

/** A cluster that has no leader for more than this many election timeouts is assumed to have lost its quorum. */
const ELECTION_MAX = 3;
const GRACE_MS = 10_000;

/**
 * A grace period after a lost quorum is restored, during which boxes are not declared dead. When a switch restarts or all addresses change,
 * the boxes reconnect one by one, and the first two must not declare the third dead. A box that was the only one cut off cannot distinguish
 * its outage from a lost quorum, so it starts a grace period too. The grace period does not protect a node that has been leader since the
 * quorum was restored. That node has already reconnected, so its silence means that it has died.
 */
export class ReconnectGrace {
  #leaderlessSinceMs: number | null = null;
  #endMs = 0;
  /** The node ids of all leaders seen since the quorum was last restored. These nodes get no grace period. */
  readonly #found = new Set<string>();

  /** Call this whenever the leader may have changed. `leader` is its node id, or null if there is none. */
  note(leader: string | null, electionMs: number, nowMs: number): void {
    const sinceMs = this.#leaderlessSinceMs ?? nowMs;
    this.#leaderlessSinceMs = leader === null ? sinceMs : null;
    if (leader === null) return;
    if (nowMs - sinceMs > ELECTION_MAX * electionMs) this.start(nowMs);
    this.#found.add(leader);
  }

  start(nowMs: number): void {
    this.#endMs = nowMs + GRACE_MS;
    this.#found.clear();
  }

  /** True while the node is within its grace period. */
  awaits(nodeId: string, nowMs: number): boolean {
    return nowMs < this.#endMs && !this.#found.has(nodeId);
  }
}

export class FailureDetector {
  readonly #probePort: Probe;
  /** By node id. */
  #suspects: ReadonlyMap<string, Suspect> = new Map();

  constructor(probePort: Probe) {
    this.#probePort = probePort;
  }

  /** Runs one round, `intervalMs` after the last. Returns the records to change. A box is not marked `out` if `isAwaited` returns true. */
  round(
    records: Records,
    observe: (nodeId: string) => Observation,
    intervalMs: number,
    isAwaited: (nodeId: string) => boolean = () => false,
  ): readonly RecordChange[] {
    const boxes = [...records].map(([nodeId, stored]) => ({ ...stored, ...observe(nodeId) }));
    const suspects = new Map<string, Suspect>();
    // Ignore missing leases until at least one box is ready, because after a site-wide power cut no box has a lease at first.
    const isAnyReady = boxes.some(({ agent, isReady }) => agent === "heard" && isReady);
    const marked = boxes.map(({ nodeId, revision, record, agent, announced }): BoxRecord => {
      const isWell = agent === "heard" && (announced?.hasLease || !isAnyReady);
      if (isWell || record.out !== null || record.kubelet === null) return record;
      const suspect = this.#suspects.get(nodeId) ?? { absentMs: 0, unresponsiveMs: 0, unacceptedProbes: 0 };
      suspects.set(nodeId, suspect);
      const reason = isAwaited(nodeId) ? null : failureReason(suspect, agent, record.leaseMs);
      if (agent === "silent" || !announced?.hasLease) suspect.absentMs += intervalMs;
      if (agent === "heard") Object.assign(suspect, { unresponsiveMs: 0, unacceptedProbes: 0 });
      else this.#probe(suspect, record.kubelet, intervalMs);
      return reason === null
        ? record
        : { ...record, out: { id: revision, reason, isSilent: agent === "silent" } };
    });
    this.#suspects = suspects;
    const holder = chooseHolder(boxes);
    return boxes.flatMap(
      ({ nodeId, revision, record: before, agent, announced }, nth): readonly RecordChange[] => {
        // Delete the record of a box that announces no failover status. But keep the record if the box is silent and has a kubelet, because
        // the box may still have pods. In that case the record is deleted when the box is removed from Kubernetes.
        if (announced === null && (agent !== "silent" || before.kubelet === null))
          return [{ nodeId, revision, record: null }];
        const record = { ...(marked[nth] ?? before), holdsAddress: nodeId === holder };
        const isSame = record.out === before.out && record.holdsAddress === before.holdsAddress;
        return isSame ? [] : [{ nodeId, revision, record }];
      },
    );
  }

  #probe(suspect: Suspect, address: string, intervalMs: number): void {
    suspect.unresponsiveMs += intervalMs;
    suspect.unacceptedProbes += 1;
    this.#probePort(address, (result) => {
      suspect.unacceptedProbes = 0;
      if (result === "responded") suspect.unresponsiveMs = 0;
    });
  }
}

function failureReason(suspect: Suspect, agent: Observation["agent"], leaseMs: number): string | null {
  const isAbsent = suspect.absentMs >= leaseMs + ABSENT_MS;
  if (agent !== "silent") return isAbsent ? "the failover lease expired and was not renewed" : null;
  if (suspect.unacceptedProbes >= PROBES_MIN) return "the box is not responding";
  if (suspect.unresponsiveMs >= FROZEN_MS) return "the agent is unreachable and the kubelet is hung";
  return isAbsent ? "the agent has been unreachable for too long" : null;
}

/** Returns the box that should hold the site address, or null if none can. The current holder wins ties, as a move drops connections. */
function chooseHolder(boxes: readonly (Observation & { readonly record: BoxRecord })[]): string | null {
  const able = boxes.filter(
    ({ agent, announced, record }) =>
      announced?.address && !record.out && (agent === "heard" || (agent === "late" && record.holdsAddress)),
  );
  // Avoid boxes that have failed to bring up the address. If all of them have failed, choose one anyway, so that it keeps trying.
  const working = prefer(able, ({ announced }) => announced?.addressState !== "failed");
  const fit = prefer(working, ({ isReady }) => isReady);
  const holder = fit.find(({ record }) => record.holdsAddress) ?? fit[0];
  return holder?.nodeId ?? null;
}

function prefer<T>(all: readonly T[], isBetter: (one: T) => boolean): readonly T[] {
  return all.some(isBetter) ? all.filter(isBetter) : all;
}

const KUBELET_PORT = 10_250;

/**
 * Probes the kubelet with a TLS handshake, because only a live process can complete one, and the kubelet does not log it. The certificate
 * is not checked, because no data is sent.
 */
export const probeKubelet: Probe = (host, onResult) => {
  const socket = connect({ host, port: KUBELET_PORT, rejectUnauthorized: false });
  socket.unref();
  socket.once("connect", () => onResult("accepted"));
  socket.once("secureConnect", () => {
    onResult("responded");
    socket.end();
  });
  // An idle timeout would never end a connection on which the other side keeps sending.
  setTimeout(() => socket.destroy(), FROZEN_MS).unref();
  socket.on("error", (error) => {
    if (/^ECONN(?:REFUSED|RESET)$/.test(systemErrorCode(error) ?? "")) onResult("responded");
  });
};
