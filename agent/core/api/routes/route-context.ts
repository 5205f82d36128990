import type { Context } from "../../../platform/async/context.ts";
import type { Clock } from "../../../platform/clock.ts";
import type { Scratch } from "../../../platform/files/scratch-directory.ts";
import type { Budget } from "../../../platform/limits/budget.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { ObjectsService } from "../../datastore/objects-service.ts";
import type { DatabaseService, SqlService } from "../../datastore/sql-service.ts";
import type { StreamService } from "../../datastore/stream-service.ts";
import { Deadline } from "../../replica/deadline.ts";
import type { AgentStatus } from "../../status/agent-status.ts";
import type { ApiRequest } from "../http/api-request.ts";
import type { QueryString } from "../http/query-string.ts";
import type { ReadingPace, UnsentResponses } from "../http/unsent-responses.ts";

/** The services and the shared limits that the handlers use. */
export interface RouteContext extends Pick<Context, "clock" | "logger"> {
  readonly sql: SqlService;
  readonly objects: ObjectsService;
  readonly stream: StreamService;
  readonly database: DatabaseService;
  readonly scratch: Scratch;
  readonly limits: ApiLimits;
  readonly budget: Budget;
  readonly unsent: UnsentResponses;
  /** The minimum rate of both downloads and uploads. */
  readonly pace: ReadingPace;
  readonly status: () => AgentStatus;
  /** True if any local user can use the etcd API. */
  readonly isEtcdOpen?: boolean;
}

/** The limits on a single request, taken from the settings. */
export interface ApiLimits {
  readonly bodyBytesMax: number;
  /** The default timeout of a write. */
  readonly requestTimeoutMs: number;
  /** The default timeout of a query. */
  readonly queryTimeoutMs: number;
  /** The longest timeout that a request may specify. */
  readonly requestTimeoutMsMax: number;
}

/** Parses the `timeout` parameter. If it is absent, returns `limits[otherwise]`. */
export function parseTimeoutMs(
  parameters: QueryString,
  limits: ApiLimits,
  otherwise: Exclude<keyof ApiLimits, "bodyBytesMax">,
): number {
  return parameters.durationMs("timeout", limits[otherwise], limits.requestTimeoutMsMax);
}

/** Throws unless the caller may read and replace etcd's key space, which holds Kubernetes' Secrets. */
export function admitToKeySpace({ isEtcdOpen }: RouteContext, { admit }: ApiRequest): void {
  admit(isEtcdOpen ? "local" : "admin");
}

/** `withDeadline` waits this much longer than the timeout, so that a step that times out can report its own, more precise error first. */
const GRACE_MS = 1_000;

/** Settles like `response`, or rejects with `timeout`. Use it for waits with several steps: a single service call has its own timeout. */
export function withDeadline<T>(clock: Clock, timeoutMs: number, response: Promise<T>): Promise<T> {
  return new Deadline(clock, timeoutMs + GRACE_MS).race(response, () => {
    const message = `Timed out after ${timeoutMs} ms. The request may or may not have been applied.`;
    return new TrivetError("timeout", message);
  });
}

/** Runs `read`, but throws `overloaded` if unsent responses hold too much memory. Checks before and after, as other reads may add more. */
export async function runRead<T>(api: RouteContext, read: () => Promise<T>): Promise<T> {
  api.unsent.assertCapacityForRead();
  const found = await read();
  api.unsent.assertCapacityForRead();
  return found;
}

/** True if `admit`, which checks a client's role, does not throw. */
export function isAdmitted(admit: () => void): boolean {
  try {
    admit();
    return true;
  } catch (error) {
    if (error instanceof TrivetError) return false;
    throw error;
  }
}
