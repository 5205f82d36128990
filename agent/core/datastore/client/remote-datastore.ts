import { Semaphore } from "../../../platform/async/semaphore.ts";
import { type Clock, pause } from "../../../platform/clock.ts";
import { errorTraits } from "../../../platform/errors.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { RequestOptions } from "../../bus/requests/request-client.ts";
import { Deadline } from "../../replica/deadline.ts";
import type { Transport } from "../../replica/ports.ts";
import type { Proposal } from "../../replica/proposal.ts";
import { isResponseLost, overloaded, stopping } from "../../replica/sql-errors.ts";
import type { TransactionRequest, TransactionResponse } from "../../replica/transaction-request.ts";
import { ALL_KEYS, isWithin, keyToString, type Space } from "../../store/data/kv.ts";
import type { CommandResult, ResponseTo } from "../../store/data/types.ts";
import {
  type Datastore,
  type DatastoreRequest,
  type DatastoreResponse,
  noChanges,
  type ReadOptions,
  type WatchFilter,
  type WatchOptions,
} from "../datastore.ts";
import type { KvChanges } from "../kv-service.ts";
import type { LeaderClient } from "./leader-client.ts";
import {
  READ,
  READ_REQUEST,
  type ReadRequest,
  readResponse,
  type SentResponse,
  WAIT_MS_MAX,
} from "./serve-reads.ts";

/** The extra time that a watch request gets on top of its wait for changes, because the serving node may have to read history. */
const RESPONSE_MS = 2_000;
/** A watch fails if no node responds for this long. The client then resumes it on another node. */
const WATCH_TIMEOUT_MS = 15_000;
/** Up to this many key ranges get their own watch request. Further watchers share a request for all keys, to limit the load on peers. */
const RANGES_MAX = 16;
/** The limit on concurrent watch requests. Only some are long polls: up to `RANGES_MAX`, plus one shared request per key space. */
const PAGES_MAX = 64;

/** A read is retried after this long with no reply, and the timeout then doubles. Even a large response normally arrives sooner. */
const SILENCE_MS_MIN = 3_000;
/** The delay before the next round of attempts, after all nodes have failed or none was available. */
const RETRY_MS = 100;

/** Another node that has a replica. */
export interface ReplicaHolder {
  readonly nodeId: string;
  /** True if the node reports a usable replica, and is the leader or follows one. Unsound nodes are tried only as a last resort. */
  readonly isSound: boolean;
}

interface RemoteDatastoreOptions {
  readonly leader: LeaderClient;
  /** Returns the known nodes with a replica, in the order in which to try them. Each node uses a different order, to spread the load. */
  readonly holders: () => readonly ReplicaHolder[];
  readonly transport: Pick<Transport, "request">;
  readonly clock: Clock;
}

interface ReadTimeouts {
  readonly deadline: Deadline;
  /**
   * A fixed timeout for each attempt. If omitted, an attempt continues as long as the serving node sends progress notices. The time allowed
   * between notices starts at `SILENCE_MS_MIN`, and doubles after each lost response.
   */
  readonly tryMs?: number;
}

/** A request for all changes to a key space from revision `from` onwards. Watchers that are up to date share it. */
interface Head {
  readonly from: number;
  readonly page: Promise<KvChanges>;
}

/** The datastore of a node without a replica. Writes go to the leader, and reads and watches go to a node that has a replica. */
export class RemoteDatastore implements Datastore {
  readonly #options: RemoteDatastoreOptions;
  /** Page requests in flight. Watchers with the same range and revision share one request. */
  readonly #pages = new Map<string, Promise<KvChanges>>();
  readonly #heads = new Map<Space, Promise<Head>>();
  readonly #semaphore = new Semaphore(PAGES_MAX);
  /** The number of pending requests, by node ID. */
  readonly #waiting = new Map<string, number>();

  constructor(options: RemoteDatastoreOptions) {
    this.#options = options;
  }

  write(command: Proposal, deadline: Deadline): Promise<CommandResult> {
    return this.#options.leader.write(command, deadline);
  }

  transact(request: TransactionRequest, deadline: Deadline): Promise<TransactionResponse> {
    return this.#options.leader.transact(request, deadline);
  }

  read<Request extends DatastoreRequest>(
    request: Request,
    options: ReadOptions,
  ): Promise<ResponseTo<Request, DatastoreResponse>>;
  async read(request: DatastoreRequest, { level, deadline }: ReadOptions): Promise<SentResponse> {
    if (request.kind === "files") throw nothingToBackUp();
    return this.#readRemote({ request, level: level === "applied" ? "none" : level }, { deadline });
  }

  /** Waits for the next page of changes. Any node can serve it, because all replicas have the same changes in the same order. */
  async watch(
    { space, range }: WatchFilter,
    first: number,
    { deadline, signal }: WatchOptions,
  ): Promise<KvChanges> {
    // Clients may send any number, so clamp it to the valid range of revisions.
    let from = Math.min(Math.max(first, 0), Number.MAX_SAFE_INTEGER);
    while (!signal.aborted) {
      const ownPage = (waitMs: number) => unlessAborted(this.#page({ space, range }, from, waitMs), signal);
      const isShared = this.#pages.size >= RANGES_MAX;
      let page = await (isShared
        ? unlessAborted(this.#sharedPage(space, from, deadline.remainingMs), signal)
        : ownPage(deadline.remainingMs));
      // A revision that is too large to send is reported as compacted. It may fit without the other keys, so retry with only this range.
      if (isShared && page !== null && page.compactedRevision !== null) page = await ownPage(0);
      if (page === null) break;
      const changes = page.changes.filter(({ key, revision }) => revision >= from && isWithin(key, range));
      if (changes.length > 0 || page.compactedRevision !== null) return { ...page, changes };
      from = Math.max(from, page.revision + 1);
      if (deadline.hasPassed) break;
    }
    return noChanges(from);
  }

  /** Returns a page of changes to all keys, which may start before `from`. Only watchers that are up to date share the long poll. */
  async #sharedPage(space: Space, from: number, waitMs: number): Promise<KvChanges> {
    const head = waitMs > 0 ? await (this.#heads.get(space) ?? this.#openHead(space, waitMs)) : null;
    return head !== null && head.from <= from ? head.page : this.#page({ space, range: ALL_KEYS }, from, 0);
  }

  #openHead(space: Space, waitMs: number): Promise<Head> {
    const options = { level: "none", deadline: new Deadline(this.#options.clock, WATCH_TIMEOUT_MS) } as const;
    const head = this.read({ kind: "revision", space }, options).then(({ revision }) => ({
      from: revision + 1,
      page: this.#page({ space, range: ALL_KEYS }, revision + 1, waitMs),
    }));
    this.#heads.set(space, head);
    // Errors are ignored here, because the watchers receive them.
    const close = (): boolean => this.#heads.delete(space);
    head.then(({ page }) => page.then(close, close), close);
    return head;
  }

  #page({ space, range }: WatchFilter, from: number, wantedMs: number): Promise<KvChanges> {
    const place = JSON.stringify([
      space,
      keyToString(range.key),
      keyToString(range.rangeEnd),
      from,
      wantedMs > 0,
    ]);
    const waitMs = Math.ceil(Math.min(wantedMs, WAIT_MS_MAX));
    // Use a fixed timeout per attempt. Without one, the serving node would send progress notices, which cost more than the watch itself.
    const timeouts = {
      deadline: new Deadline(this.#options.clock, waitMs + WATCH_TIMEOUT_MS),
      tryMs: waitMs + RESPONSE_MS,
    };
    const fetchPage = async (): Promise<KvChanges> => {
      const request = { kind: "watch", space, range, from, waitMs } as const;
      const { changes, revision, compactedRevision } = (await this.#readRemote(
        { request, level: "none" },
        timeouts,
      )) as KvChanges;
      return { changes, revision, compactedRevision };
    };
    const page =
      this.#pages.get(place) ?? this.#semaphore.run(fetchPage).finally(() => this.#pages.delete(place));
    this.#pages.set(place, page);
    return page;
  }

  /**
   * Tries one node at a time until one responds, starting with the node that has the fewest pending requests. This spreads the load, while
   * sequential reads mostly go to the same node. An error that cannot be retried is passed on. Rejects with `not-serving` or `timeout` if
   * no node has responded by the deadline.
   */
  async #readRemote(read: ReadRequest, { deadline, tryMs }: ReadTimeouts): Promise<SentResponse> {
    const { clock } = this.#options;
    const body = READ_REQUEST.encode(read);
    // The signal is never aborted, because every wait has a short timeout.
    const { signal } = new AbortController();
    const refused = new Set<string>();
    let refusal: TrivetError | null = null;
    for (let silenceMs = SILENCE_MS_MIN; ;) {
      if (deadline.hasPassed) throw noResponse(refusal);
      const nodeId = this.#chooseNode(refused);
      if (nodeId === null) {
        // The failures may have been temporary.
        refused.clear();
        await pause(clock, Math.min(RETRY_MS, deadline.remainingMs), signal);
        continue;
      }
      const timeoutMs = deadline.remainingMs;
      const timeouts =
        tryMs === undefined ? { timeoutMs, silenceMs } : { timeoutMs: Math.min(timeoutMs, tryMs) };
      try {
        const response = await this.#request(nodeId, body, timeouts);
        return readResponse(read.request.kind).decode(response);
      } catch (error) {
        if (!isTrivetError(error)) throw error;
        if (error.code === "bus-closed") throw stopping(error);
        if (error.code === "too-many-requests") throw overloaded(error);
        const { retry } = errorTraits(error.code);
        if (retry !== "resend" && retry !== "other-node") throw error;
        if (isResponseLost(error)) silenceMs *= 2;
        refused.add(nodeId);
        // An attempt that the deadline has cut short says less than an earlier refusal.
        if (refusal === null || !deadline.hasPassed) refusal = error;
      }
    }
  }

  /** Picks the node with the fewest pending requests, preferring sound nodes. Returns null if no node is left to try. */
  #chooseNode(refused: ReadonlySet<string>): string | null {
    const rank = ({ nodeId, isSound }: ReplicaHolder): number =>
      isSound ? (this.#waiting.get(nodeId) ?? 0) : Number.POSITIVE_INFINITY;
    const open = this.#options.holders().filter(({ nodeId }) => !refused.has(nodeId));
    let best: ReplicaHolder | null = null;
    for (const holder of open) if (best === null || rank(holder) < rank(best)) best = holder;
    return best?.nodeId ?? null;
  }

  async #request(nodeId: string, body: Uint8Array, options: RequestOptions): Promise<Uint8Array> {
    this.#waiting.set(nodeId, (this.#waiting.get(nodeId) ?? 0) + 1);
    try {
      return await this.#options.transport.request(nodeId, READ, body, options);
    } finally {
      const left = (this.#waiting.get(nodeId) ?? 1) - 1;
      if (left > 0) this.#waiting.set(nodeId, left);
      else this.#waiting.delete(nodeId);
    }
  }
}

/** Settles like `promise`, but resolves with null if `signal` aborts first. `promise` keeps running for other callers. */
function unlessAborted<T>(promise: Promise<T>, signal: AbortSignal): Promise<T | null> {
  return new Promise((resolve, reject) => {
    const leave = (): void => resolve(null);
    signal.addEventListener("abort", leave, { once: true });
    promise.finally(() => signal.removeEventListener("abort", leave)).then(resolve, reject);
  });
}

function nothingToBackUp(): TrivetError {
  return new TrivetError(
    "not-serving",
    "This node has no replica to back up. Use a voter or a standby: `trivet status` lists them.",
  );
}

function noResponse(refusal: TrivetError | null): TrivetError {
  if (refusal !== null && isResponseLost(refusal)) {
    return new TrivetError(
      "timeout",
      "This node has no replica, and the request to other nodes timed out. Try again.",
      { cause: refusal },
    );
  }
  const why = refusal === null ? "no node with a replica is reachable" : refusal.message;
  return new TrivetError(
    "not-serving",
    `This node has no replica, and no other node could serve the read (${why}). Check \`trivet status\`, then try again.`,
    { cause: refusal },
  );
}
