import type { IncomingHttpHeaders } from "node:http";
import { isOwnKind } from "../../membership/own-kinds.ts";
import type { Budget } from "../../platform/budget.ts";
import type { Clock } from "../../platform/clock.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { ObjectsService } from "../../replica/objects-service.ts";
import { READ_LEVELS } from "../../replica/sql-service.ts";
import { withDeadline } from "../http/answer-deadline.ts";
import { type ApiRequest, readBody } from "../http/api-request.ts";
import { type Answer, JSON_HEADERS } from "../http/error-response.ts";
import { QueryString } from "../http/query-string.ts";
import type { ApiLimits } from "../http/request-limits.ts";
import type { ObjectPrecondition, ObjectWrite } from "../http/service-types.ts";
import type { UnsentAnswers } from "../http/unsent-answers.ts";
import { encodeObjectList, parseAfter, parseObjectKey, parseObjectPath } from "./object-path.ts";
import type { WatchHandler } from "./watch-handler.ts";

const LIST_LIMIT = 500;
const BYTES_HEADERS = { ...JSON_HEADERS, "content-type": "application/octet-stream" } as const;

/** Handles the `/objects` routes. */
export class ObjectHandler {
  readonly #objects: ObjectsService;
  readonly #limits: ApiLimits;
  readonly #budget: Budget;
  readonly #unsent: UnsentAnswers;
  readonly #clock: Clock;
  readonly #watches: WatchHandler;

  constructor(parts: {
    readonly objects: ObjectsService;
    readonly limits: ApiLimits;
    readonly budget: Budget;
    readonly unsent: UnsentAnswers;
    readonly clock: Clock;
    readonly watches: WatchHandler;
  }) {
    this.#objects = parts.objects;
    this.#limits = parts.limits;
    this.#budget = parts.budget;
    this.#unsent = parts.unsent;
    this.#clock = parts.clock;
    this.#watches = parts.watches;
  }

  /** Handles `/objects/KIND/NAMESPACE/NAME`. */
  async one(request: ApiRequest): Promise<Answer> {
    const parameters = new QueryString(request.target.query);
    switch (request.incoming.method) {
      case "PUT":
      case "DELETE":
        return this.#write(request, parameters);
      default:
        return parameters.flag("watch")
          ? this.#watches.watch(request, parameters)
          : this.#get(request, parameters);
    }
  }

  /** Handles `/objects/KIND` and `/objects/KIND/NAMESPACE`. */
  async many(request: ApiRequest): Promise<Answer> {
    const parameters = new QueryString(request.target.query);
    return parameters.flag("watch")
      ? this.#watches.watch(request, parameters)
      : this.#list(request, parameters);
  }

  /** Handles `/objects`, which supports only watches. */
  async all(request: ApiRequest): Promise<Answer> {
    const parameters = new QueryString(request.target.query);
    if (parameters.flag("watch")) return this.#watches.watch(request, parameters);
    throw new TrivetError(
      "bad-parameter",
      "Specify a kind to list (/objects/KIND), or watch all objects (/objects?watch).",
    );
  }

  async #get(request: ApiRequest, parameters: QueryString): Promise<Answer> {
    const key = parseObjectKey(request.target);
    const { object } = await this.#read(parameters, (options) => this.#objects.get(key, options));
    if (object === null) {
      throw new TrivetError(
        "no-such-object",
        `There is no ${key.kind} ${JSON.stringify(key.name)} in this namespace.`,
      );
    }
    const { body, revision, createdRevision, uid } = object;
    const headers = {
      etag: etagOf(revision),
      "trivet-uid": uid,
      "trivet-created-revision": String(createdRevision),
      ...BYTES_HEADERS,
    };
    return { status: 200, headers, body };
  }

  async #list(request: ApiRequest, parameters: QueryString): Promise<Answer> {
    const { kind = "", namespace } = parseObjectPath(request.target);
    const after = parameters.text("after");
    const limit = Math.min(parameters.integer("limit", 1) ?? LIST_LIMIT, LIST_LIMIT);
    const wanted = {
      kind,
      limit,
      ...(namespace === undefined ? {} : { namespace }),
      ...(after === undefined ? {} : { after: parseAfter(after) }),
    };
    const list = await this.#read(parameters, (options) => this.#objects.list({ ...wanted, ...options }));
    const body = encodeObjectList(list, parameters.flag("pretty") ? 4 : 0);
    return { status: 200, headers: JSON_HEADERS, body };
  }

  #write(request: ApiRequest, parameters: QueryString): Promise<Answer> {
    const key = parseObjectKey(request.target);
    if (isOwnKind(key.kind)) throw ownKind(key.kind);
    const session = parameters.session();
    const revision = preconditionOf(request.incoming.headers, parameters);
    const { bodyBytesMax, requestTimeoutMs, requestTimeoutMsMax } = this.#limits;
    const timeoutMs = parameters.durationMs("timeout", requestTimeoutMs, requestTimeoutMsMax);
    return this.#budget.run(async (claim) => {
      const write: ObjectWrite =
        request.incoming.method === "DELETE"
          ? { kind: "delete", key, revision }
          : { kind: "put", key, body: await readBody(request.incoming, bodyBytesMax, claim), revision };
      const written = this.#objects.write([write], { session, timeoutMs });
      const answer = await withDeadline(this.#clock, timeoutMs, written);
      const [uid] = answer.uids;
      const headers =
        write.kind === "put" ? { etag: etagOf(answer.revision), ...JSON_HEADERS } : JSON_HEADERS;
      return { status: 200, headers, body: `${JSON.stringify({ revision: answer.revision, uid })}\n` };
    });
  }

  #read<T>(
    parameters: QueryString,
    read: (options: {
      readonly level: (typeof READ_LEVELS)[number];
      readonly timeoutMs: number;
    }) => Promise<T>,
  ): Promise<T> {
    const level = parameters.choice("level", READ_LEVELS, "linearizable");
    const { queryTimeoutMs, requestTimeoutMsMax } = this.#limits;
    const timeoutMs = parameters.durationMs("timeout", queryTimeoutMs, requestTimeoutMsMax);
    return this.#budget.run(async () => {
      this.#unsent.assertCapacityForRead();
      const found = await withDeadline(this.#clock, timeoutMs, read({ level, timeoutMs }));
      this.#unsent.assertCapacityForRead();
      return found;
    });
  }
}

function ownKind(kind: string): TrivetError {
  return new TrivetError(
    "reserved-kind",
    `Objects of kind ${kind} are read-only. Nothing was changed. To remove a node, use \`trivet leave\` or \`trivet remove\`.`,
  );
}

/**
 * Returns the precondition of a write (RFC 9110 13.1):
 * - the revision for `If-Match: "12"` or `?revision=12`;
 * - "any" for `If-Match: *`;
 * - 0 for `If-None-Match: *` or `?revision=0`, which means that the object must not exist;
 * - null for an unconditional write.
 */
function preconditionOf(headers: IncomingHttpHeaders, parameters: QueryString): ObjectPrecondition {
  const { "if-match": match, "if-none-match": noneMatch } = headers;
  const revision = parameters.integer("revision", 0);
  const given = [match, noneMatch, revision].filter((value) => value !== undefined);
  if (given.length > 1) throw refuse("use only one of If-Match, If-None-Match and revision");
  if (revision !== undefined) return revision;
  if (match === "*") return "any";
  if (match !== undefined) {
    const found = /^"([1-9]\d{0,15})"$/.exec(match)?.[1];
    if (found === undefined || !Number.isSafeInteger(Number(found)))
      throw refuse('If-Match must be * or the ETag of one revision, such as "12"');
    return Number(found);
  }
  if (noneMatch === undefined) return null;
  if (noneMatch !== "*") throw refuse("If-None-Match must be * for a write");
  return 0;
}

/** Formats a revision as `If-Match` expects it. */
function etagOf(revision: number): string {
  return `"${revision}"`;
}

function refuse(reason: string): TrivetError {
  return new TrivetError("bad-parameter", `Invalid precondition: ${reason}.`);
}
