import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Space } from "../../store/data/kv.ts";
import type { CommandResult, ResponseTo } from "../../store/data/types.ts";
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
import type { Deadline } from "../deadline.ts";
import type { KvChanges } from "../kv-service.ts";
import type { Replica } from "../member/replica.ts";
import type { Proposal } from "../proposal.ts";
import { ChangeFeed, type FeedLimits } from "./change-feed.ts";
import type { LeaderAccess } from "./leader-access.ts";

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
