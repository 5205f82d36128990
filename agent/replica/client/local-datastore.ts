import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { POSITION } from "../../store/data/codecs.ts";
import type { Space } from "../../store/data/kv.ts";
import type { CommandResult, LogPosition, ResponseTo } from "../../store/data/types.ts";
import { planQuery } from "../../store/sql/request-check.ts";
import type { Store } from "../../store/store.ts";
import type {
  Datastore,
  DatastoreRequest,
  DatastoreResponse,
  ReadOptions,
  WatchFilter,
  WatchOptions,
} from "../datastore.ts";
import { Deadline } from "../deadline.ts";
import type { KvChanges } from "../kv-service.ts";
import { APPLIED } from "../member/proposals.ts";
import type { Replica } from "../member/replica.ts";
import { ParseQueue } from "../parse-queue.ts";
import type { Transport } from "../ports.ts";
import { BARRIER, checkProposal, PROPOSE_REQUEST, type Proposal } from "../proposal.ts";
import { notLeader, outcomeUnknown } from "../sql-errors.ts";
import type { ReadLevel } from "../sql-service.ts";
import { ChangeFeed, type FeedLimits } from "./change-feed.ts";
import { LeaderClient, PROPOSE } from "./leader-client.ts";

/** The minimum timeout for reading a page of keys or objects, even near the deadline. Cancelling a read restarts the store's thread. */
const PAGE_MS_MIN = 1_000;

interface LocalDatastoreOptions {
  readonly replica: Pick<Replica, "state" | "onInstalled">;
  readonly leader: LeaderAccess;
  readonly store: Store;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly feedLimits?: FeedLimits | undefined;
}

/** The datastore of a node that has a replica. Writes go to the leader, and reads and watches are served locally. */
export class LocalDatastore implements Datastore {
  readonly #leader: LeaderAccess;
  readonly #store: Store;
  readonly #feeds: Readonly<Record<Space, ChangeFeed>>;

  constructor({ replica, leader, store, scope, clock, feedLimits: limits }: LocalDatastoreOptions) {
    this.#leader = leader;
    this.#store = store;
    const assertServing = (): void => replica.state.assertServing();
    const feedOf = (space: Space) => new ChangeFeed({ space, store, scope, clock, assertServing, limits });
    this.#feeds = { objects: feedOf("objects"), kv: feedOf("kv") };
    scope.defer(
      replica.onInstalled(() => {
        for (const feed of Object.values(this.#feeds)) feed.wakeAll();
      }),
    );
  }

  write(command: Proposal, deadline: Deadline): Promise<CommandResult> {
    return this.#leader.write(command, deadline);
  }

  read<Request extends DatastoreRequest>(
    request: Request,
    options: ReadOptions,
  ): Promise<ResponseTo<Request, DatastoreResponse>>;
  async read(
    request: DatastoreRequest,
    { level, deadline, unwanted }: ReadOptions,
  ): Promise<DatastoreResponse> {
    const store = this.#store;
    // Do not await anything between this call and the store access, because the replica could leave service in between.
    const catchUp = () => this.#leader.catchUp(level, deadline);
    const { kind } = request;
    if (kind === "query") {
      await this.#leader.parseQueue.wait(request.statements);
      const plan = planQuery(request.statements);
      await catchUp();
      return { kind, results: await store.query(plan, { timeoutMs: deadline.remainingMs, unwanted }) };
    }
    await catchUp();
    switch (kind) {
      case "revision":
        return { kind, revision: store[request.space].revision };
      case "tables":
        return { kind, actingOnDelete: store.schema.actingOnDelete, hasSequences: store.schema.hasSequences };
      case "files":
        await request.use(store);
        return { kind };
      default:
        return store.ask(request, { timeoutMs: Math.max(deadline.remainingMs, PAGE_MS_MIN) });
    }
  }

  watch({ space, range }: WatchFilter, from: number, options: WatchOptions): Promise<KvChanges> {
    return this.#feeds[space].next(range, from, options);
  }
}

/** Asks the leader for the index that a linearizable read must wait for. */
const READ_INDEX = "command/read-index";
/** Asks the leader for its commit index, without confirming its leadership. */
const COMMIT_INDEX = "command/commit-index";

interface LeaderAccessOptions {
  readonly replica: Replica;
  readonly transport: Transport;
  readonly scope: Scope;
  readonly clock: Clock;
}

/** Sends a member's commands and read-index requests to the leader. Also handles these requests from other nodes. */
export class LeaderAccess {
  /** Shared by local queries and by writes forwarded from other nodes. */
  readonly parseQueue: ParseQueue;
  readonly #replica: Replica;
  readonly #client: LeaderClient;

  constructor({ replica, transport, scope, clock }: LeaderAccessOptions) {
    this.#replica = replica;
    this.parseQueue = new ParseQueue(clock);
    const { leadership: leaders, proposer } = replica;
    this.#client = new LeaderClient({ leaders, proposer, transport, scope, clock });
    scope.defer(
      transport.handle(PROPOSE, async (_from, body, { deadlineMs }) => {
        const { proposal, term } = PROPOSE_REQUEST.decode(body);
        if (proposal.kind === "sql") await this.parseQueue.wait(proposal.statements);
        // Reject a late duplicate from an earlier term, such as before a restart. Its sender may already consider the write not applied.
        if (!leaders.leadsIn(term)) throw notLeader();
        const deadline = Deadline.at(clock, deadlineMs);
        const applied = proposer.propose(checkProposal(proposal), deadline);
        // The sender stops listening at the deadline. Waiting longer would occupy one of its request slots.
        return APPLIED.encode(await deadline.race(applied, outcomeUnknown));
      }),
    );
    scope.defer(transport.handle(READ_INDEX, async () => POSITION.encode(await replica.reads.readIndex())));
    scope.defer(
      transport.handle(COMMIT_INDEX, async () => {
        if (!replica.leadership.isLeader) throw notLeader();
        return POSITION.encode(replica.reads.committed);
      }),
    );
  }

  /** See `Datastore.write`. */
  write(proposal: Proposal, deadline: Deadline): Promise<CommandResult> {
    return this.#client.write(proposal, deadline);
  }

  /** Waits until this node has applied everything that a read at `level` must see. Rejects like `SqlService.query`. */
  async catchUp(level: ReadLevel, deadline: Deadline): Promise<void> {
    await this.#catchUp(level, deadline);
    // Check last, at every level. The replica may have been quarantined during the wait, and its data may be wrong.
    this.#replica.state.assertServing();
  }

  async #catchUp(level: ReadLevel, deadline: Deadline): Promise<void> {
    switch (level) {
      case "applied":
        return;
      case "none":
        return this.#replica.reads.waitReplayed(deadline.remainingMs);
      case "weak":
        return this.#catchUpWith(COMMIT_INDEX, async () => this.#replica.reads.committed, deadline);
      case "linearizable":
        return this.#catchUpWith(READ_INDEX, () => this.#replica.reads.readIndex(), deadline);
      case "strong": {
        const { position } = await this.#client.propose(BARRIER, deadline);
        return this.#replica.reads.waitApplied(position, deadline.remainingMs);
      }
    }
  }

  async #catchUpWith(method: string, here: () => Promise<LogPosition>, deadline: Deadline): Promise<void> {
    const position = await this.#client.ask(deadline, {
      repetition: "harmless",
      here,
      there: async (leader, timeouts) =>
        POSITION.decode(await this.#client.request(leader, method, new Uint8Array(0), timeouts)),
    });
    await this.#replica.reads.waitApplied(position, deadline.remainingMs);
  }
}
