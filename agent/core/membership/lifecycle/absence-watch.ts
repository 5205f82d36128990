import { formatIsoTime } from "../../../platform/clock.ts";
import { bool, lenientObject, list, nullable, struct, text, uint } from "../../../platform/encoding/codec.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { Peer } from "../../bus/mesh/peer-table.ts";
import { ObjectMirror } from "../../datastore/object-mirror.ts";
import { type ObjectsService, retryConflict } from "../../datastore/objects-service.ts";
import type { ReplicaStatus } from "../../replica/member/replica-status.ts";
import { nodeIdOf } from "../../replica/member-id.ts";
import { createProblem, type Problem } from "../../status/problems.ts";
import type { Service } from "../../status/service.ts";
import type { StoredObject } from "../../store/data/objects.ts";
import type { LogPosition } from "../../store/data/types.ts";
import {
  ABSENCE_RECORD,
  type AbsenceRecord,
  type Doubt,
  FINDING,
  type Finding,
  isAwaited,
  isReported,
  NO_ABSENCES,
  nextAbsences,
  type SeenMember,
} from "../controller/absence-record.ts";
import { matchNodes } from "../find-node.ts";
import { peersIn } from "../presence.ts";
import type { Member } from "./member.ts";
import type { NodeLifecycle, NodeLifecycleOptions } from "./node-lifecycle.ts";

/** The service's name, and so the key of its `Note` in a presence. */
export const ABSENCES = "absences";
const RECORD = { kind: "cluster", namespace: "", name: ABSENCES };
const OBJECTS_MAX = 10;
const TIMEOUT = { timeoutMs: 5_000 };

/** Asks a node whether it lacks entries of the sender's log. */
const LACKS_ENTRIES = "cluster/lacks-entries";
const POSITION = struct<LogPosition>({ index: uint, term: uint });
const LOG_END = struct({ memberId: text, last: POSITION, committed: POSITION });

/** This is shorter than the time after which the planner gives a silent voter's place to a standby. */
const OVERDUE_MS = 2_000;

/** What a node announces. A release from before this note announces none. */
interface Note {
  /** Names this run of the node's agent if its log is unproven, and is otherwise null. */
  readonly unproven: string | null;
  /** From the leader: the runs whose logs are now proven. */
  readonly proven: readonly string[];
  /** The members in doubt that have not returned yet. */
  readonly awaited: readonly string[];
  readonly finding: Finding | null;
}

const NOTE = lenientObject<Note>(
  { unproven: nullable(text), proven: list(text), awaited: list(text), finding: nullable(FINDING) },
  { unproven: null, proven: [], awaited: [], finding: null },
);

interface AbsenceWatchOptions extends NodeLifecycleOptions {
  readonly lifecycle: NodeLifecycle;
  readonly objects: ObjectsService;
  readonly names: () => ReadonlyMap<string, string>;
  /** Returns the cluster's time. */
  readonly wallMs: () => number;
}

/**
 * Keeps the `AbsenceRecord` while this node leads, and reports its doubts. If this node's own member is in doubt, it takes no entries until
 * it has compared its log with the leader's, and has saved what the leader lacks. Raft would overwrite the end of that log, because a member
 * learns only later that an entry was committed.
 */
export class AbsenceWatch implements Service {
  readonly #options: AbsenceWatchOptions;
  readonly #records: ObjectMirror<StoredObject>;
  /** Since when each member has not been following this leader. */
  #missingSinceMs = new Map<string, number>();
  #proven: readonly string[] = [];
  /** It is saved with the node, because a leader must announce it before it sends entries, and so before it can read the record. */
  #awaited: readonly string[];
  #finding: Finding | null = null;
  #isBusy = false;

  constructor(options: AbsenceWatchOptions) {
    const { scope, bus, data } = options;
    this.#options = options;
    this.#awaited = data.awaited;
    this.#records = new ObjectMirror({
      ...options,
      kind: RECORD.kind,
      limit: OBJECTS_MAX,
      read: (object) => object,
      clusterId: () => data.clusterId,
    });
    scope.defer(bus.handle(LACKS_ENTRIES, async (_from, body) => bool.encode(this.#lacksEntries(body))));
  }

  presence(): Note {
    const { data } = this.#options;
    return {
      unproven: data.isLogUnproven ? `${data.identity.nodeId}.${data.epoch}` : null,
      proven: this.#proven,
      awaited: this.#awaited,
      finding: this.#finding,
    };
  }

  problems(): readonly Problem[] {
    return this.#record.doubts
      .filter((doubt) => isReported(doubt, this.#options.wallMs()))
      .map(describeDoubt);
  }

  onStatus(): void {
    const { bus, data, lifecycle } = this.#options;
    const { member } = lifecycle;
    if (member === null) return;
    if (member.replica.hasIntactReplica && this.#records.all !== null) this.#saveAwaited();
    const peers = peersIn(bus.peers(), data.clusterId ?? "");
    const own = this.presence();
    const notes = [own, ...peers.map(noteOf)];
    if (notes.some(({ proven }) => proven.includes(own.unproven ?? ""))) data.proveLog();
    const isWanted = notes.some(({ awaited }) => awaited.includes(this.#finding?.memberId ?? ""));
    if (!isWanted && member.replica.raft.leader !== null) this.#finding = null;
    // A member that has lost its place in the configuration gets no messages that would start the comparison.
    for (const { nodeId, presence } of peers) if (presence.raft.leader === nodeId) this.mustIgnore(nodeId);
    const members = this.#observe(member);
    const { behind, doubts } = this.#record;
    const isCalm = members.every(({ state }) => state === "following") && behind.length + doubts.length === 0;
    if (members.length === 0 || (isCalm && notes.every(({ unproven }) => unproven === null)))
      this.#proven = [];
    else if (member.replica.hasIntactReplica) this.#run(() => this.#reconcile(member, members, notes));
  }

  /** True if this member must not yet take entries from the leader `nodeId`. It then starts to compare their logs. */
  mustIgnore(nodeId: string): boolean {
    const { bus, data } = this.#options;
    if (this.#finding !== null) return false;
    const isInDoubt = noteOf(bus.peers().get(nodeId)).awaited.includes(data.memberId);
    if (isInDoubt) this.#run(() => this.#compareLog(nodeId));
    return isInDoubt;
  }

  /** Ends the doubts about a node, and resolves with them. `wanted` is as for `matchNodes`. Rejects like `ObjectsService`. */
  dismiss(wanted: string): Promise<readonly Doubt[]> {
    return retryConflict(async () => {
      const { object } = await this.#options.objects.get(RECORD, { level: "weak", ...TIMEOUT });
      const record = parseRecord(object);
      const named = record.doubts.map((doubt) => ({ ...doubt, nodeId: nodeIdOf(doubt.memberId) }));
      const ended = matchNodes(wanted, named);
      const doubts = named.filter((doubt) => !ended.includes(doubt));
      if (ended.length > 0) await this.#write({ ...record, doubts }, object);
      return ended;
    });
  }

  get #record(): AbsenceRecord {
    return parseRecord(this.#records.all?.get(RECORD.name));
  }

  #saveAwaited(): void {
    const { data, logger } = this.#options;
    const awaited = this.#record.doubts.filter(isAwaited).map(({ memberId }) => memberId);
    if (awaited.join() === this.#awaited.join()) return;
    this.#awaited = awaited;
    data.recordAwaited(awaited).catch((reason: unknown) => {
      logger.log("warn", "Failed to save which members are in doubt.", { reason });
    });
  }

  /** Runs one task at a time. The next status or message repeats a task that has failed or was skipped. */
  #run(task: () => Promise<void>): void {
    const { scope, logger } = this.#options;
    if (this.#isBusy) return;
    this.#isBusy = true;
    const done = task().catch((reason: unknown) => {
      if (!isTrivetError(reason)) throw reason;
      logger.log("debug", "Cannot account for an absent member yet.", { reason });
    });
    scope.spawn(done.finally(() => (this.#isBusy = false)));
  }

  /** Returns all members if this one leads, and otherwise none. */
  #observe({ replica }: Member): readonly SeenMember[] {
    const { bus, data, node, names, clock } = this.#options;
    const { peers } = replica.raft;
    const nowMs = clock.nowMs();
    const missing = (peers ?? []).filter((peer) => stateOf(peer) !== "following");
    this.#missingSinceMs = new Map(
      missing.map(({ member }) => [member, this.#missingSinceMs.get(member) ?? nowMs]),
    );
    if (peers === null) return [];
    const self: SeenMember = {
      memberId: data.memberId,
      name: node.name,
      state: "following",
      isOverdue: false,
      isUnproven: data.isLogUnproven,
      comparesLog: false,
    };
    const others = peers.map((status): SeenMember => {
      const nodeId = nodeIdOf(status.member);
      const peer = bus.peers().get(nodeId);
      return {
        memberId: status.member,
        name: peer?.presence?.name || names().get(nodeId) || nodeId.slice(0, 8),
        state: stateOf(status),
        isOverdue: nowMs - (this.#missingSinceMs.get(status.member) ?? nowMs) >= OVERDUE_MS,
        isUnproven: noteOf(peer).unproven !== null,
        comparesLog: peer?.presence?.extra?.[ABSENCES] !== undefined,
      };
    });
    return [self, ...others];
  }

  async #reconcile(
    { replica }: Member,
    members: readonly SeenMember[],
    notes: readonly Note[],
  ): Promise<void> {
    const { objects, wallMs, logger } = this.#options;
    const { configuration } = replica.raft;
    const voters = new Set([...configuration.voters, ...configuration.outgoing]);
    const isQuorum = replica.leadership.couldElect.bind(replica.leadership);
    // The mirror may lag just after an election, which is when the record matters.
    const { object } = await objects.get(RECORD, { level: "applied", ...TIMEOUT });
    const record = parseRecord(object);
    const findings = notes.flatMap(({ finding }) => finding ?? []);
    const { next, provesLogs } = nextAbsences(record, {
      voters,
      isQuorum,
      members,
      findings,
      wallMs: wallMs(),
    });
    if (Buffer.compare(ABSENCE_RECORD.encode(next), ABSENCE_RECORD.encode(record)) !== 0) {
      await this.#write(next, object);
      const inDoubt = next.doubts.map(({ name }) => name).join(" ");
      logger.log("debug", "Recorded the absent members.", { behind: next.behind.length, inDoubt });
    }
    this.#proven = provesLogs ? notes.flatMap(({ unproven }) => unproven ?? []) : [];
  }

  async #write(record: AbsenceRecord, previous: StoredObject | null): Promise<void> {
    const revision = previous?.revision ?? 0;
    const body = ABSENCE_RECORD.encode(record);
    await this.#options.objects.write([{ kind: "put", key: RECORD, body, revision }], TIMEOUT);
  }

  async #compareLog(leader: string): Promise<void> {
    const { bus, data, lifecycle, scope } = this.#options;
    const { member } = lifecycle;
    if (member === null) return;
    const { memberId } = data;
    const body = LOG_END.encode({
      memberId,
      last: member.localData,
      committed: member.replica.raft.committed,
    });
    const response = await bus.request(leader, LACKS_ENTRIES, body, { ...TIMEOUT, signal: scope.signal });
    if (!bool.decode(response)) {
      this.#finding = { memberId, hasMore: false, savedTo: null };
      return;
    }
    await lifecycle.change(
      "Saving this node's data, because it has writes that the leader lacks.",
      async () => {
        this.#finding = { memberId, hasMore: true, savedTo: await this.#saveData() };
      },
    );
  }

  /** Resolves with null after a failure. The site may need this member, so it must not wait for free space. */
  #saveData(): Promise<string | null> {
    const { data, diskWatch, logger } = this.#options;
    const freeBytes = (diskWatch.freeBytes ?? Number.POSITIVE_INFINITY) - diskWatch.watermarkBytes;
    return data.backUp(freeBytes, true).catch((reason: unknown) => {
      logger.log("error", "Failed to save the writes that the leader lacks.", { reason });
      return null;
    });
  }

  #lacksEntries(body: Uint8Array): boolean {
    const { memberId, last, committed } = LOG_END.decode(body);
    const replica = this.#options.lifecycle.member?.replica;
    if (replica === undefined) throw new TrivetError("not-serving", "This node has not loaded its data yet.");
    const has = (position: LogPosition): boolean =>
      replica.raft.termAt(position.index) === position.term || replica.holds(position);
    // Any power cut may catch a write on its way. So if the box was only slow to boot, its uncommitted entries are no sign of a loss.
    const doubt = this.#record.doubts.find((each) => each.memberId === memberId);
    const isInTime = doubt !== undefined && !isReported(doubt, this.#options.wallMs());
    return !has(isInTime ? committed : last);
  }
}

function stateOf({
  state,
  match,
  isActive,
}: NonNullable<ReplicaStatus["peers"]>[number]): SeenMember["state"] {
  if (state === "forked") return "forked";
  if (match === 0) return "unseen";
  return isActive ? "following" : "gone";
}

function noteOf(peer: Peer | undefined): Note {
  return NOTE.read(peer?.presence?.extra?.[ABSENCES]);
}

function parseRecord(object: StoredObject | null | undefined): AbsenceRecord {
  return (object && ABSENCE_RECORD.tryDecode(object.body)) ?? NO_ABSENCES;
}

function describeDoubt({ name, sinceMs, savedTo }: Doubt): Problem {
  const where =
    savedTo === undefined
      ? `Only ${name} can tell, because another box had lost power or crashed.`
      : `${name} has returned with writes that the site lacks, and ${savedTo ? `keeps them in ${savedTo}` : "could not save them"}.`;
  const text = `Acknowledged writes from before ${formatIsoTime(sinceMs)} may be missing. ${where}`;
  return createProblem("writes-may-be-missing", name, text);
}
