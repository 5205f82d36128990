import { READ_LEVELS } from "../../../agent/core/datastore/sql-service.ts";
import type { CommandResult } from "../../../agent/core/store/data/types.ts";
import { isTrivetError } from "../../../agent/platform/trivet-error.ts";
import { runQuery } from "../../harness/store/query.ts";
import { type KvOperation, statementOf } from "../model/kv-sql.ts";
import type { SimNode } from "../model/sim-node.ts";
import type { SimRandom } from "../model/sim-random.ts";
import { endOfChange, endOfRead, endOfWrite, type RequestEnd } from "./request-end.ts";
import { check } from "./violation.ts";

const TIMEOUT_MS = 5_000;
/** No other client writes this key. */
const KEY = "once";

export interface ClosingRequestsOptions {
  readonly random: SimRandom;
  /** Returns the healthy members of the cluster. */
  readonly members: () => readonly SimNode[];
  readonly leader: () => SimNode | undefined;
  /** Resolves once the condition holds. The run fails if that takes too long. */
  readonly until: (what: string, isMet: () => Promise<boolean>) => Promise<void>;
  readonly log: (text: string) => void;
}

/**
 * Sends one request of each kind to the healthy cluster. Each must succeed eventually: the safety checks alone would pass a cluster that
 * never does anything.
 */
export class ClosingRequests {
  readonly #options: ClosingRequestsOptions;

  constructor(options: ClosingRequestsOptions) {
    this.#options = options;
  }

  async run(): Promise<void> {
    await this.#writeOnce();
    await this.#readOnEachLevel();
    await this.#changeMembers();
  }

  /** Sends a write with the same session and sequence through every member. It must apply once, and each must return the first result. */
  async #writeOnce(): Promise<void> {
    const { until, members, random } = this.#options;
    let id = 0;
    await until("a session is opened", async () => {
      const { process } = random.pick(members());
      if (process?.sql == null) return false;
      const opened = await process
        .whileAlive(process.sql.openSession({ timeoutMs: TIMEOUT_MS }))
        .catch(endOfWrite);
      if (typeof opened === "number") id = opened;
      return typeof opened === "number";
    });
    // If this were applied twice, the second time would find a different value and change nothing.
    const operation = { kind: "cas", key: KEY, from: null, to: KEY } as const;
    for (const node of members()) {
      await until(`node ${node.number} answers a write with a session`, async () => {
        if (!members().includes(node)) return true;
        const answer = await this.#write(node, operation, id);
        if (typeof answer === "string") return false;
        const [result] = answer;
        check(
          result?.kind === "changed" && result.rowsAffected === 1,
          () => `a retried write with a session returned ${JSON.stringify(result)}`,
        );
        return true;
      });
    }
  }

  async #write(
    { process }: SimNode,
    operation: KvOperation,
    id: number,
  ): Promise<CommandResult | RequestEnd> {
    if (process?.sql == null) return "refused";
    const options = { timeoutMs: TIMEOUT_MS, transaction: false, session: { id, sequence: 1 } };
    const answer = await process
      .whileAlive(process.sql.execute([statementOf(operation)], options))
      .catch((error: unknown) => {
        // The faults have ended, so the session has no reason to expire.
        check(!isTrivetError(error, "session-expired"), () => `the session ${id} is gone`);
        return endOfWrite(error);
      });
    return answer;
  }

  async #readOnEachLevel(): Promise<void> {
    const { until, members, random } = this.#options;
    for (const level of READ_LEVELS) {
      await until(`a ${level} read is answered`, async () => {
        const { process } = random.pick(members());
        if (process?.sql == null) return false;
        const statement = statementOf({ kind: "get", key: KEY });
        const answer = await process
          .whileAlive(runQuery(process.sql, [statement], { level, timeoutMs: TIMEOUT_MS }))
          .catch(endOfRead);
        if (typeof answer === "string") return false;
        const [rows] = answer;
        const value = rows?.kind === "rows" ? rows.values[0]?.[0] : undefined;
        const isPromised = level === "linearizable" || level === "strong";
        check(value === KEY || !isPromised, () => `a ${level} read missed an acknowledged write: ${value}`);
        return value === KEY;
      });
    }
  }

  /** Removes lost members. If there are none, promotes or demotes one member, which may be the leader. */
  async #changeMembers(): Promise<void> {
    const { until, leader, members, log } = this.#options;
    await until("the members are changed", async () => {
      const replica = leader()?.process?.replica;
      if (replica == null) return false;
      const target = this.#target(replica.status());
      // A single member has no one to swap roles with.
      if (target === null) return members().length < 2;
      log(`final membership change to ${JSON.stringify(target)}`);
      const change = replica.members.change(target, TIMEOUT_MS).then(() => "done", endOfChange);
      return (await change) === "done";
    });
    await until("the leader is a voter", async () => {
      const { memberId, process } = leader() ?? {};
      return memberId !== undefined && process?.replica?.status().voters.includes(memberId) === true;
    });
  }

  #target({
    voters,
    learners,
  }: {
    readonly voters: readonly string[];
    readonly learners: readonly string[];
  }): {
    readonly voters: readonly string[];
    readonly learners: readonly string[];
  } | null {
    const { random, members } = this.#options;
    const well = members().map(({ memberId }) => memberId);
    const isWell = (id: string) => well.includes(id);
    const rest = { voters: voters.filter(isWell), learners: learners.filter(isWell) };
    if (rest.voters.length + rest.learners.length < voters.length + learners.length) return rest;
    if (well.length < 2) return null;
    const moved = random.pick(well);
    const without = (ids: readonly string[]) => ids.filter((id) => id !== moved);
    if (!voters.includes(moved)) return { voters: [...voters, moved], learners: without(learners) };
    // One voter must remain, so the last voter swaps roles with another member.
    const remaining = voters.length > 1 ? without(voters) : [random.pick(without(well))];
    return { voters: remaining, learners: [...learners.filter((id) => !remaining.includes(id)), moved] };
  }
}
