import type { Clock } from "../../platform/clock.ts";
import { invariant } from "../../platform/invariant.ts";
import { checkRequest, traitsOf } from "../../store/sql/request-check.ts";
import type { Datastore } from "../datastore.ts";
import { Deadline } from "../deadline.ts";
import { ParseQueue } from "../parse-queue.ts";
import type { SqlService } from "../sql-service.ts";
import { planWrite, type WriteContext } from "./write-plan.ts";

type KnownTables = Pick<WriteContext, "actsOnDelete" | "hasSequences">;

/** A write's plan depends on the schema only if its SQL contains one of these words. */
const NEEDS_TABLES = /\bdrop\b|\bsqlite_sequence\b/i;
const ANY_TABLES: KnownTables = { actsOnDelete: () => true, hasSequences: true };

export function clusterSql(datastore: Datastore, clock: Clock): SqlService {
  const parseQueue = new ParseQueue(clock);
  return {
    openSession: ({ timeoutMs }) => openSession(datastore, new Deadline(clock, timeoutMs)),
    async execute(statements, { transaction: isAsked, session = null, timeoutMs }) {
      const deadline = new Deadline(clock, timeoutMs);
      const needsTables = statements.some(({ sql }) => NEEDS_TABLES.test(sql));
      const known = needsTables ? await readTables(datastore, deadline) : ANY_TABLES;
      await parseQueue.wait(statements);
      const checks = checkRequest(statements);
      const plan = planWrite(statements, checks, { isAsked, ...known });
      const { accepted, transaction } = plan;
      if (accepted.length === 0) return plan.complete([]);
      const traits = traitsOf(plan.checks);
      const result = await datastore.write(
        { kind: "sql", session, transaction, statements: accepted, traits },
        deadline,
      );
      if (result.length === accepted.length || result.some(({ kind }) => kind === "error"))
        return plan.complete(result);
      // A retry gets the first attempt's results. That attempt may have dropped tables, so rebuild the plan for the earlier schema.
      const hadMore = result.length > accepted.length;
      return planWrite(statements, checks, { isAsked, ...known, actsOnDelete: () => hadMore }).complete(
        result,
      );
    },
    async query(statements, { level, timeoutMs, unwanted }) {
      const deadline = new Deadline(clock, timeoutMs);
      return (await datastore.read({ kind: "query", statements }, { level, deadline, unwanted })).results;
    },
  };
}

/** See `SqlService.openSession`. Idle sessions expire. */
export async function openSession(writer: Pick<Datastore, "write">, deadline: Deadline): Promise<number> {
  const [opened] = await writer.write({ kind: "open-session" }, deadline);
  invariant(opened?.kind === "session", "open-session was not answered with a session");
  return opened.id;
}

async function readTables(datastore: Datastore, deadline: Deadline): Promise<KnownTables> {
  const { actingOnDelete, hasSequences } = await datastore.read(
    { kind: "tables" },
    { level: "linearizable", deadline },
  );
  return { actsOnDelete: (table) => actingOnDelete.includes(table), hasSequences };
}
