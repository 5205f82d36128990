import { mkdir, mkdtemp, readdir, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type Test, t } from "tap";
import { LocalDatastore } from "../../../agent/core/datastore/client/local-datastore.ts";
import { clusterSql } from "../../../agent/core/datastore/services/services.ts";
import type { SqlService } from "../../../agent/core/datastore/sql-service.ts";
import { DurableLog } from "../../../agent/core/log/durable-log.ts";
import {
  alignLog,
  beginLog,
  foundCluster,
  isBlank,
} from "../../../agent/core/replica/consensus/log-startup.ts";
import { Replica } from "../../../agent/core/replica/member/replica.ts";
import { memberIdOf, nodeIdOf } from "../../../agent/core/replica/member-id.ts";
import type { SqlValue } from "../../../agent/core/store/data/types.ts";
import type { Store } from "../../../agent/core/store/store.ts";
import { openSqliteStore } from "../../../agent/core/store/worker/sqlite-store.ts";
import { systemClock as clock } from "../../../agent/platform/clock.ts";
import { systemRandom as random } from "../../../agent/platform/random.ts";
import { isTrivetError } from "../../../agent/platform/trivet-error.ts";
import { STORE_WORKER } from "../../harness/bundle.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";
import { MemoryNetwork } from "../../harness/store/memory-network.ts";
import { runQuery } from "../../harness/store/query.ts";
import { testScope } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import "../../harness/store/keep-sqlite.ts";

const TIMING = { heartbeatMs: 50, electionMs: 300, electionMaxMs: 3_000 };
const WRITES_AT_ONCE = 8;
const ROW_BYTES = 2_000;
const logger = { log: () => undefined };

/** How much log is retained. It is small, so that a few writes trigger compaction. */
export const RETAIN_BYTES = 64 * 1024;

/** One running member, with a real log and databases and an in-memory network. */
export interface RunningMember {
  readonly memberId: string;
  readonly replica: Replica;
  readonly store: Store;
  readonly datastore: LocalDatastore;
  readonly sql: SqlService;
  stop(): Promise<void>;
}

/** Members that can be stopped and restarted with their data. */
export class MemberSet {
  readonly network = new MemoryNetwork(clock);
  readonly failures: unknown[] = [];
  readonly #root: string;
  readonly #logs = new Map<string, MemoryDirectory>();
  readonly #running = new Map<string, RunningMember>();
  /** For each member, the promise that its databases wait for before they apply entries. */
  readonly #applying = new Map<string, Promise<void>>();

  private constructor(root: string) {
    this.#root = root;
  }

  /** For the members that start from now on. */
  timing = TIMING;

  static async open(): Promise<MemberSet> {
    return new MemberSet(await mkdtemp(join(tmpdir(), "trivet-members-")));
  }

  static memberId(letter: string): string {
    return memberIdOf(letter.repeat(32), "00000001");
  }

  get(letter: string): RunningMember {
    const member = this.#running.get(letter);
    if (member === undefined) throw new Error(`${letter} does not run`);
    return member;
  }

  /** With `voters`, it founds the cluster. */
  async start(letter: string, voters: readonly string[] | null = null): Promise<RunningMember> {
    const directory = join(this.#root, letter);
    await mkdir(directory, { recursive: true });
    const disk = this.#logs.get(letter) ?? new MemoryDirectory();
    this.#logs.set(letter, disk);
    const store = this.#slowed(
      letter,
      await openSqliteStore({ directory, logger, clock, workerUrl: STORE_WORKER }),
    );
    const { log, recovered: found } = await DurableLog.open({ directory: disk, logger });
    const memberId = MemberSet.memberId(letter);
    const transport = this.network.transportOf(nodeIdOf(memberId));
    let recovered = await alignLog({ log, store, recovered: found });
    if (voters !== null) recovered = await foundCluster(log, voters.map(MemberSet.memberId));
    else if (isBlank(found)) recovered = await beginLog(log);
    const scope = testScope(clock);
    const replica = new Replica({
      scope,
      clusterId: "one",
      memberId,
      timing: this.timing,
      logRetainBytes: RETAIN_BYTES,
      entryRefusal: () => null,
      isTimeInDoubt: () => false,
      replicaNodes: () => [],
      disk: { poll: async () => null, watermarkBytes: 0 },
      isFounder: voters !== null,
      onFailed: (error) => this.failures.push(error),
      recovered,
      log,
      store,
      transport,
      clock,
      random,
      logger,
    });
    const datastore = new LocalDatastore({ replica, transport, store, scope, clock });
    const member: RunningMember = {
      memberId,
      replica,
      store,
      datastore,
      sql: clusterSql(datastore, clock),
      stop: async () => {
        this.#running.delete(letter);
        void scope.close();
        await store.close();
        await log.close();
      },
    };
    this.#running.set(letter, member);
    return member;
  }

  /** From now on the member applies nothing before `promise` has resolved. */
  applyAfter(letter: string, promise: Promise<void>): void {
    this.#applying.set(letter, promise);
  }

  /** From now on, the member's log writes do not become durable until `promise` resolves. */
  syncAfter(letter: string, promise: Promise<void>): void {
    const disk = this.#logs.get(letter);
    if (disk === undefined) throw new Error(`${letter} has no log`);
    disk.onCall = async ({ operation }) => {
      if (operation === "sync") await promise;
      return undefined;
    };
  }

  #slowed(letter: string, store: Store): Store {
    return new Proxy(store, {
      get: (target, key) => {
        if (key === "apply") {
          return async (...[entries]: Parameters<Store["apply"]>) => {
            await this.#applying.get(letter);
            return target.apply(entries);
          };
        }
        const value: unknown = Reflect.get(target, key, target);
        return typeof value === "function" ? value.bind(target) : value;
      },
    });
  }

  /** Wipes the databases of a stopped member. */
  async emptyDatabases(letter: string): Promise<void> {
    const directory = join(this.#root, letter);
    for (const name of await readdir(directory)) await rm(join(directory, name), { recursive: true });
  }

  /** Reads a database file of a stopped member. If `bytes` is given, replaces the file with them. */
  async database(
    letter: string,
    name: "app.db" | "state.db",
    bytes: Uint8Array | null = null,
  ): Promise<Uint8Array> {
    const path = join(this.#root, letter, name);
    if (bytes !== null) await writeFile(path, bytes);
    return await readFile(path);
  }

  /** Cuts the member off from all others, in both directions. */
  cutOff(letter: string): void {
    for (const other of "abcdef") {
      this.network.cut(letter.repeat(32), other.repeat(32));
      this.network.cut(other.repeat(32), letter.repeat(32));
    }
  }

  until(what: string, isMet: () => boolean): Promise<true> {
    return until(what, DEADLINE_MS, async () => (isMet() ? true : null));
  }

  /** Writes rows through the leader "a" until its log starts after the last entry of `letter`. Resolves with the last ID. */
  async outgrow(letter: string, firstId: number): Promise<number> {
    const { lastIndex } = this.get(letter).replica.status();
    let id = firstId;
    for (; this.get("a").replica.status().firstIndex <= lastIndex + 1; id += 20)
      await this.write("a", id, 20);
    return id - 1;
  }

  /** Writes rows through `letter`, a few at a time. */
  async write(letter: string, firstId: number, count: number, rowBytes = ROW_BYTES): Promise<void> {
    const row = new Uint8Array(rowBytes).fill(7);
    const ids = Array.from({ length: count }, (_, nth) => firstId + nth);
    const next = async (): Promise<void> => {
      for (let id = ids.shift(); id !== undefined; id = ids.shift()) await this.#writeRow(letter, id, row);
    };
    await Promise.all(Array.from({ length: WRITES_AT_ONCE }, next));
  }

  async #writeRow(letter: string, id: number, row: Uint8Array, timeoutMs = DEADLINE_MS): Promise<void> {
    const statement = { sql: "INSERT INTO kept VALUES (?, ?)", parameters: [id, row] };
    const options = { timeoutMs, transaction: false, session: null };
    const [result] = await this.get(letter).sql.execute([statement], options);
    if (result?.kind !== "changed") throw new Error(`row ${id}: ${JSON.stringify(result)}`);
  }

  /** Writes one row through `letter`. Resolves with `done` or the error code. */
  async tryWrite(letter: string, id: number, rowBytes: number, timeoutMs: number): Promise<string> {
    try {
      await this.#writeRow(letter, id, new Uint8Array(rowBytes).fill(7), timeoutMs);
      return "done";
    } catch (error) {
      if (!isTrivetError(error)) throw error;
      return error.code;
    }
  }

  async run(letter: string, sql: string): Promise<void> {
    await this.get(letter).sql.execute([{ sql, parameters: [] }], {
      timeoutMs: DEADLINE_MS,
      transaction: false,
      session: null,
    });
  }

  /** The row IDs in the member's local replica. */
  async ids(letter: string, level: "none" | "linearizable" = "none"): Promise<readonly SqlValue[]> {
    const statement = { sql: "SELECT id FROM kept ORDER BY id", parameters: [] };
    const [result] = await runQuery(this.get(letter).sql, [statement], { timeoutMs: DEADLINE_MS, level });
    if (result?.kind !== "rows") throw new Error(JSON.stringify(result));
    return result.values.map(([id]) => id ?? null);
  }

  async end(): Promise<void> {
    for (const member of [...this.#running.values()]) await member.stop();
    await rm(this.#root, { recursive: true });
  }
}

/** Defines a test with three members and one table. The test fails if any member does. */
export function testMembers(
  name: string,
  play: (t: Test, members: MemberSet) => Promise<void>,
  timing = TIMING,
): void {
  t.test(name, async (t) => {
    const members = await MemberSet.open();
    members.timing = timing;
    t.teardown(() => members.end());
    await members.start("a", ["a", "b", "c"]);
    await members.start("b");
    await members.start("c");
    await members.run("a", "CREATE TABLE kept (id INTEGER PRIMARY KEY, body)");
    await play(t, members);
    t.strictSame(members.failures, [], "no member failed");
  });
}
