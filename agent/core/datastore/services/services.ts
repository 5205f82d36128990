import { LRUCache } from "lru-cache";
import { Semaphore } from "../../../platform/async/semaphore.ts";
import type { Clock } from "../../../platform/clock.ts";
import { parseErrorCode } from "../../../platform/errors.ts";
import { invariant } from "../../../platform/invariant.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { Deadline } from "../../replica/deadline.ts";
import { lockTimeout } from "../../replica/member/transaction-errors.ts";
import { ParseQueue } from "../../replica/parse-queue.ts";
import { checkProposal } from "../../replica/proposal.ts";
import { ALL_KEYS, isWithin, type KvChange } from "../../store/data/kv.ts";
import { decodeObjectEvent, type ObjectEvent, objectKeyRange } from "../../store/data/objects.ts";
import { MESSAGE_BODY } from "../../store/data/stream.ts";
import type { CommandResult, OpenSessionCommand, SqlStatement } from "../../store/data/types.ts";
import { checkRequest, collectTraits } from "../../store/sql/request-check.ts";
import { joinResults, splitString } from "../../store/sql/split-strings.ts";
import type { Datastore } from "../datastore.ts";
import type { KvService } from "../kv-service.ts";
import type { ObjectChange, ObjectFilter, ObjectReadOptions, ObjectsService } from "../objects-service.ts";
import type { ExecuteOptions, SqlService } from "../sql-service.ts";
import type { StreamMessage, StreamService } from "../stream-service.ts";
import { markUndone, planWrite, type WriteContext } from "./write-plan.ts";

export interface DataServices {
  readonly sql: SqlService;
  readonly objects: ObjectsService;
  readonly kv: KvService;
  readonly stream: StreamService;
}

/** Creates the adapters that translate client requests into `write`, `read` and `watch` calls on a `Datastore`. */
export function createServices(datastore: Datastore, clock: Clock): DataServices {
  return {
    sql: clusterSql(datastore, clock),
    objects: clusterObjects(datastore, clock),
    kv: clusterKv(datastore, clock),
    stream: clusterStream(datastore, clock),
  };
}

type KnownTables = Pick<WriteContext, "actsOnDelete" | "hasSequences">;

/** A write's plan depends on the schema only if its SQL contains one of these words. */
const NEEDS_TABLES = /\bdrop\b|\bsqlite_sequence\b/i;
const ANY_TABLES: KnownTables = { actsOnDelete: () => true, hasSequences: true };

/** Only this many of a client's transactions wait at the leader, whose room for them all clients share. The others wait on this node. */
const BEGINNING_MAX = 8;
const CLIENTS_KEPT = 256;

export function clusterSql(datastore: Datastore, clock: Clock): SqlService {
  const parseQueue = new ParseQueue(clock);
  const beginning = new LRUCache<string, Semaphore>({ max: CLIENTS_KEPT });
  const write = async (
    statements: readonly SqlStatement[],
    context: WriteContext,
    { session = null, mustFitSession }: ExecuteOptions,
    deadline: Deadline,
  ): Promise<CommandResult> => {
    const checks = checkRequest(statements);
    const plan = planWrite(statements, checks, context);
    const { accepted, transaction } = plan;
    if (accepted.length === 0) return plan.complete([]);
    const traits = collectTraits(plan.checks);
    const result = await datastore.write(
      { kind: "sql", session, transaction, statements: accepted, mustFitSession, traits },
      deadline,
    );
    if (result.length === accepted.length || result.some(({ kind }) => kind === "error"))
      return plan.complete(result);
    // The number of results does not match, so this is a retry that got the first attempt's results. That attempt was planned before it
    // dropped its tables, so its plan had a different number of statements. Rebuild that plan to interpret the results.
    const hadMore = result.length > accepted.length;
    return planWrite(statements, checks, { ...context, actsOnDelete: () => hadMore }).complete(result);
  };
  return {
    openSession: ({ timeoutMs }) => openSession(datastore, "client", new Deadline(clock, timeoutMs)),
    async execute(given, options) {
      const { transaction: isAsked, timeoutMs } = options;
      const deadline = new Deadline(clock, timeoutMs);
      const needsTables = given.some(({ sql }) => NEEDS_TABLES.test(sql));
      const tables = needsTables ? await readTables(datastore, deadline) : ANY_TABLES;
      await parseQueue.wait(given);
      const strings = given.map(splitString);
      if (strings.every(({ length }) => length === 1))
        return await write(given, { wantsTransaction: isAsked, ...tables }, options, deadline);
      // A string with several statements is usually a migration, which must not be applied in part.
      const results = joinResults(
        strings,
        await write(strings.flat(), { wantsTransaction: true, ...tables }, options, deadline),
      );
      return isAsked ? results : markUndone(results, given.length);
    },
    transact(request, { timeoutMs }) {
      const deadline = new Deadline(clock, timeoutMs);
      const send = () => datastore.transact(request, deadline);
      if (request.kind !== "begin") return send();
      // A client's reports must not use up the turns of its sales.
      const queue = `${request.isReadOnly} ${request.client}`;
      const waiting = beginning.get(queue) ?? new Semaphore(BEGINNING_MAX);
      beginning.set(queue, waiting);
      return waiting.run(() => (deadline.hasPassed ? Promise.reject(lockTimeout()) : send()));
    },
    async query({ json, format }, { level, timeoutMs, signal }) {
      const deadline = new Deadline(clock, timeoutMs);
      return (await datastore.read({ kind: "query", json, format }, { level, deadline, signal })).results;
    },
  };
}

/** See `SqlService.openSession`. Idle sessions expire. */
export async function openSession(
  writer: Pick<Datastore, "write">,
  owner: OpenSessionCommand["owner"],
  deadline: Deadline,
): Promise<number> {
  const [opened] = await writer.write({ kind: "open-session", owner }, deadline);
  invariant(opened?.kind === "session", "open-session has a result of another kind");
  return opened.id;
}

async function readTables(datastore: Datastore, deadline: Deadline): Promise<KnownTables> {
  const { actingOnDelete, hasSequences } = await datastore.read(
    { kind: "tables" },
    { level: "linearizable", deadline },
  );
  return { actsOnDelete: (table) => actingOnDelete.includes(table), hasSequences };
}

const REVISION = { kind: "revision", space: "objects" } as const;

export function clusterObjects(datastore: Datastore, clock: Clock): ObjectsService {
  const within = (ms: number): Deadline => new Deadline(clock, ms);
  return {
    get: (key, { level, timeoutMs }) =>
      datastore.read({ kind: "get-object", key }, { level, deadline: within(timeoutMs) }),
    list: ({ kind, namespace = null, after = null, limit, level, timeoutMs }) =>
      datastore.read(
        { kind: "list-objects", range: { kind, namespace, after }, limit },
        { level, deadline: within(timeoutMs) },
      ),
    async write(writes, { session = null, timeoutMs }) {
      const [written] = await datastore.write(
        checkProposal({ kind: "objects", session, writes }),
        within(timeoutMs),
      );
      invariant(written?.kind === "objects", "an object write has a result of another kind");
      return { revision: written.revision, uids: written.uids };
    },
    async watchFrom({ from, timeoutMs }) {
      const deadline = within(timeoutMs);
      const applied = await datastore.read(REVISION, { level: "applied", deadline });
      if (from === undefined || from <= applied.revision) return from ?? applied.revision;
      // This replica may just be lagging, so check with a linearizable read. If `from` is still ahead, it did not come from this cluster.
      const { revision } = await datastore.read(REVISION, { level: "linearizable", deadline });
      if (from > revision) throw revisionUnknown(from, revision);
      return from;
    },
    async changes({ after, filter, waitMs, signal }) {
      const watched = { space: "objects", range: objectKeyRange(filter) } as const;
      const page = await datastore.watch(watched, after + 1, { deadline: within(waitMs), signal });
      if (page.compactedRevision !== null) throw revisionCompacted(after, page.compactedRevision - 1);
      return { changes: groupObjectChanges(page.changes, filter), revision: page.revision };
    },
  };
}

/** Groups the events that match the filter by log entry. */
export function groupObjectChanges(
  changes: readonly KvChange[],
  filter: ObjectFilter,
): readonly ObjectChange[] {
  const entries: { readonly revision: number; readonly events: ObjectEvent[] }[] = [];
  const range = objectKeyRange(filter);
  for (const event of changes.filter(({ key }) => isWithin(key, range)).map(decodeObjectEvent)) {
    if (!passes(event, filter)) continue;
    const last = entries.at(-1);
    if (last?.revision === event.revision) last.events.push(event);
    else entries.push({ revision: event.revision, events: [event] });
  }
  return entries;
}

function passes({ object }: ObjectEvent, filter: ObjectFilter): boolean {
  return (["kind", "namespace", "name"] as const).every(
    (part) => (filter[part] ?? object[part]) === object[part],
  );
}

function revisionCompacted(revision: number, oldest: number): TrivetError {
  return new TrivetError(
    "revision-compacted",
    `Revision ${revision} has been compacted (oldest available: ${oldest}). List the objects again, then watch from the list's revision.`,
  );
}

function revisionUnknown(revision: number, newest: number): TrivetError {
  return new TrivetError(
    "revision-unknown",
    `Unknown revision ${revision}: this cluster is at ${newest}. It may have been recreated, or be a different cluster. List the objects again, then watch from the list's revision.`,
  );
}

export function clusterKv(datastore: Datastore, clock: Clock): KvService {
  const within = (ms: number): Deadline => new Deadline(clock, ms);
  return {
    async write(method, request, { timeoutMs }) {
      const proposal = checkProposal({ kind: "kv", method, request });
      const [written] = await datastore.write(proposal, within(timeoutMs));
      if (written?.kind === "error") throw new TrivetError(parseErrorCode(written.code), written.message);
      invariant(written?.kind === "kv", "a key-space write has a result of another kind");
      return written;
    },
    read: (request, { level, timeoutMs }) => datastore.read(request, { level, deadline: within(timeoutMs) }),
    async revision({ level, timeoutMs }) {
      const options = { level, deadline: within(timeoutMs) };
      return (await datastore.read({ kind: "revision", space: "kv" }, options)).revision;
    },
    changes: ({ range, revision, waitMs, signal }) =>
      datastore.watch({ space: "kv", range }, revision, { deadline: within(waitMs), signal }),
  };
}

function clusterStream(datastore: Datastore, clock: Clock): StreamService {
  const within = (ms: number): Deadline => new Deadline(clock, ms);
  const at = ({ level, timeoutMs }: ObjectReadOptions) => ({ level, deadline: within(timeoutMs) });
  const write: StreamService["write"] = async (request, { timeoutMs }) => {
    const [result] = await datastore.write({ kind: "stream", request }, within(timeoutMs));
    invariant(result !== undefined, "a stream command has no result");
    if (result.kind === "error") throw new TrivetError(parseErrorCode(result.code), result.message);
    return result;
  };
  return {
    write,
    state: (options) => datastore.read({ kind: "stream" }, at(options)),
    reader: async (name, options) => (await datastore.read({ kind: "reader", name }, at(options))).reader,
    progress: (options) => datastore.read({ kind: "progress" }, at(options)),
    agenda: (options) => datastore.read({ kind: "agenda" }, at(options)),
    async step(step, options) {
      const result = await write({ kind: "step", step }, options);
      invariant(result.kind === "step", "a step has a result of another kind");
      return result;
    },
    async retained(wanted, options) {
      const { changes, ranges, isCut } = await datastore.read(
        { kind: "retained", ranges: wanted },
        at(options),
      );
      return {
        messages: changes.map((each, nth) => ({ ...toMessage(each), range: ranges[nth] ?? 0 })),
        isCut,
      };
    },
    async own(after, options) {
      const { changes, last, deleted } = await datastore.read({ kind: "own", after }, at(options));
      return { messages: changes.map(toMessage), last, deleted };
    },
    async read({ after, waitMs, signal }) {
      const all = { space: "stream", range: ALL_KEYS } as const;
      const page = await datastore.watch(all, after + 1, { deadline: within(waitMs), signal });
      const lost = (page.compactedRevision ?? after + 1) - after - 1;
      return { messages: page.changes.map(toMessage), lost, last: after + lost + page.changes.length };
    },
  };
}

function toMessage({ revision: id, key, event }: KvChange): StreamMessage {
  return { id, topic: Buffer.from(key).toString(), ...MESSAGE_BODY.decode(event) };
}
