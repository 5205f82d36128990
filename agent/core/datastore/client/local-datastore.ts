import type { Context } from "../../../platform/async/context.ts";
import { Deadline } from "../../replica/deadline.ts";
import { APPLIED } from "../../replica/member/proposals.ts";
import type { Replica } from "../../replica/member/replica.ts";
import { ParseQueue } from "../../replica/parse-queue.ts";
import type { Transport } from "../../replica/ports.ts";
import { BARRIER, checkSubmission, PROPOSE_REQUEST, type Proposal } from "../../replica/proposal.ts";
import { notLeader, outcomeUnknown } from "../../replica/sql-errors.ts";
import {
  TRANSACTION_REQUEST,
  TRANSACTION_RESPONSE,
  type TransactionRequest,
  type TransactionResponse,
} from "../../replica/transaction-request.ts";
import { POSITION } from "../../store/data/codecs.ts";
import type { Space } from "../../store/data/kv.ts";
import type { CommandResult, LogPosition, ResponseTo } from "../../store/data/types.ts";
import type { Store } from "../../store/store.ts";
import type {
  Datastore,
  DatastoreRequest,
  DatastoreResponse,
  ReadOptions,
  WatchFilter,
  WatchOptions,
} from "../datastore.ts";
import type { KvChanges } from "../kv-service.ts";
import type { ReadLevel } from "../sql-service.ts";
import { ChangeFeed, type FeedLimits } from "./change-feed.ts";
import { LeaderClient, PROPOSE, TRANSACT } from "./leader-client.ts";
import { ReadRounds } from "./read-rounds.ts";

/** A read of keys or objects gets at least this timeout, even if its deadline is sooner, because a timeout restarts the store's thread. */
const PAGE_MS_MIN = 1_000;

/** Asks the leader for the index that a linearizable read must wait for. */
const READ_INDEX = "command/read-index";
/** Asks the leader for its commit index, without confirming its leadership. */
const COMMIT_INDEX = "command/commit-index";

interface LocalDatastoreOptions extends Pick<Context, "scope" | "clock"> {
  readonly replica: Replica;
  readonly store: Store;
  readonly transport: Transport;
  readonly feedLimits?: FeedLimits | undefined;
}

/**
 * The datastore of a node that has a replica. Writes go to the leader, and reads and watches are served locally. While this node is the
 * leader, it also handles the other nodes' writes and their requests for a read index.
 */
export class LocalDatastore implements Datastore {
  readonly #options: LocalDatastoreOptions;
  readonly #leader: LeaderClient;
  readonly #parseQueue: ParseQueue;
  readonly #rounds: ReadRounds;
  readonly #feeds: Readonly<Record<Space, ChangeFeed>>;

  constructor(options: LocalDatastoreOptions) {
    const { replica, transport, scope, clock, feedLimits: limits } = options;
    const { leadership, proposer, reads } = replica;
    this.#options = options;
    this.#parseQueue = new ParseQueue(clock);
    this.#leader = new LeaderClient({
      ...options,
      leaders: leadership,
      proposer,
      transactions: replica.transactions,
    });
    this.#rounds = new ReadRounds(clock, (deadline) => this.#followLeader("linearizable", deadline));
    scope.defer(
      transport.handle(PROPOSE, (_from, body, { deadlineMs }) => this.#onPropose(body, deadlineMs)),
    );
    scope.defer(
      transport.handle(TRANSACT, (_from, body, { deadlineMs }) => this.#onTransact(body, deadlineMs)),
    );
    scope.defer(transport.handle(READ_INDEX, async () => POSITION.encode(await reads.readIndex())));
    scope.defer(
      transport.handle(COMMIT_INDEX, async () => {
        if (!leadership.isLeader) throw notLeader();
        return POSITION.encode(reads.committed);
      }),
    );
    const assertServing = (): void => replica.state.assertServing();
    const newFeed = (space: Space) => new ChangeFeed({ ...options, space, assertServing, limits });
    this.#feeds = { objects: newFeed("objects"), kv: newFeed("kv"), stream: newFeed("stream") };
    // Apply entries sooner while a client is watching. Object watches do not count, because the agent itself always watches objects.
    const { kv, stream } = this.#feeds;
    replica.hurryWhile(() => (stream.isWatched ? "stream" : kv.isWatched ? "kv" : "nothing"));
    scope.defer(
      replica.onInstalled(() => {
        for (const feed of Object.values(this.#feeds)) feed.wakeAll();
      }),
    );
  }

  write(proposal: Proposal, deadline: Deadline): Promise<CommandResult> {
    return this.#leader.write(proposal, deadline);
  }

  transact(request: TransactionRequest, deadline: Deadline): Promise<TransactionResponse> {
    return this.#leader.transact(request, deadline);
  }

  read<Request extends DatastoreRequest>(
    request: Request,
    options: ReadOptions,
  ): Promise<ResponseTo<Request, DatastoreResponse>>;
  async read(
    request: DatastoreRequest,
    { level, deadline, signal }: ReadOptions,
  ): Promise<DatastoreResponse> {
    const { store, replica } = this.#options;
    const { kind } = request;
    await this.#catchUp(level, deadline);
    replica.state.assertServing();
    switch (kind) {
      case "query":
        return { kind, results: await store.query(request, { timeoutMs: deadline.remainingMs, signal }) };
      case "revision":
        return { kind, revision: store[request.space].revision };
      case "tables":
        return { kind, actingOnDelete: store.schema.actingOnDelete, hasSequences: store.schema.hasSequences };
      case "stream":
        return { kind, ...store.stream, tables: [...store.schema.captured] };
      case "files":
        await request.use(store);
        return { kind };
      default:
        return store.readState(request, { timeoutMs: Math.max(deadline.remainingMs, PAGE_MS_MIN) });
    }
  }

  watch({ space, range }: WatchFilter, from: number, options: WatchOptions): Promise<KvChanges> {
    return this.#feeds[space].next(range, from, options);
  }

  async #onPropose(body: Uint8Array, deadlineMs: number): Promise<Uint8Array> {
    const { replica, clock } = this.#options;
    const { proposal, term, timeoutsMs } = PROPOSE_REQUEST.decode(body);
    // The request has the latest of its writes' deadlines. Counting back from that one also works for a request that is handled late.
    // Rounding must not revive a write without time left, because the sender may have reported it as not applied.
    const latestMs = timeoutsMs?.reduce((a, b) => Math.max(a, b), 0) ?? 0;
    const deadlines = timeoutsMs?.map((ms) =>
      Deadline.at(clock, ms === 0 ? Number.NEGATIVE_INFINITY : deadlineMs - latestMs + ms),
    );
    if (proposal.kind === "batch")
      await this.#parseQueue.wait(
        proposal.writes.flatMap((write) => (write.kind === "sql" ? write.statements : [])),
      );
    // Reject a late duplicate that was sent for an earlier term. Its sender may already have reported the write as not applied.
    if (!replica.leadership.leadsIn(term)) throw notLeader();
    const deadline = Deadline.at(clock, deadlineMs);
    const applied = replica.proposer.propose(checkSubmission(proposal, deadlines), deadline);
    // Give up at the deadline, when the sender stops listening. Waiting longer would only hold one of the sender's request slots.
    return APPLIED.encode(await deadline.race(applied, outcomeUnknown));
  }

  async #onTransact(body: Uint8Array, deadlineMs: number): Promise<Uint8Array> {
    const { replica, clock } = this.#options;
    const request = TRANSACTION_REQUEST.decode(body);
    const deadline = Deadline.at(clock, deadlineMs);
    if ("statements" in request) await this.#parseQueue.wait(request.statements);
    return TRANSACTION_RESPONSE.encode(
      await deadline.race(replica.transactions.handle(request, deadline), outcomeUnknown),
    );
  }

  /**
   * Waits until this node has applied everything that a read at `level` must see. Rejects like `SqlService.query`. The replica may be
   * quarantined during the wait. So the caller must call `assertServing` afterwards, and then access the store without another `await`.
   */
  #catchUp(level: ReadLevel, deadline: Deadline): Promise<void> | undefined {
    if (level === "linearizable") return this.#rounds.join(deadline);
    if (level === "none") return this.#options.replica.reads.waitReplayed(deadline.remainingMs);
    return level === "applied" ? undefined : this.#followLeader(level, deadline);
  }

  async #followLeader(level: "weak" | "linearizable" | "strong", deadline: Deadline): Promise<void> {
    const position = await this.#positionToRead(level, deadline);
    await this.#options.replica.reads.waitApplied(position, deadline.remainingMs);
  }

  /** Asks the leader for the entry that a read at `level` must see. */
  async #positionToRead(level: "weak" | "linearizable" | "strong", deadline: Deadline): Promise<LogPosition> {
    if (level === "strong") return (await this.#leader.propose(BARRIER, deadline)).position;
    const { reads } = this.#options.replica;
    const method = level === "weak" ? COMMIT_INDEX : READ_INDEX;
    return await this.#leader.call(deadline, {
      isWrite: false,
      local: async () => (level === "weak" ? reads.committed : await reads.readIndex()),
      remote: async (leader, timeouts) =>
        POSITION.decode(await this.#leader.request(leader, method, new Uint8Array(0), timeouts)),
    });
  }
}
