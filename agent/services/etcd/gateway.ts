import { once } from "node:events";
import { type IncomingMessage, type ServerResponse, STATUS_CODES } from "node:http";
import { Readable } from "node:stream";
import { isLoopbackHost } from "../../core/config/setting-kind.ts";
import { KV_ERRORS } from "../../core/store/data/kv.ts";
import * as kv from "../../core/store/data/kv-messages.ts";
import type { Context } from "../../platform/async/context.ts";
import { nextTurn } from "../../platform/clock.ts";
import type { Message } from "../../platform/encoding/protobuf.ts";
import { Budget } from "../../platform/limits/budget.ts";
import { fitToMemory } from "../../platform/process/memory-limit.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import type { Backlog } from "../grpc/backlog.ts";
import { type GrpcCall, type GrpcMessage, type GrpcMethod, TIMEOUT_MS, toGrpcStatus } from "../grpc/grpc.ts";
import * as lock from "./concurrency.ts";
import { parseMessages, toJson } from "./json.ts";
import * as rpc from "./messages.ts";

type Route = readonly [method: string, request: Message<unknown>, response: Message<unknown>];
const EMPTY = rpc.HEADER_ONLY;
const ROUTES: Readonly<Record<string, Route>> = {
  "/kv/range": ["Range", kv.RANGE_REQUEST, kv.RANGE_RESPONSE],
  "/kv/put": ["Put", kv.PUT_REQUEST, kv.PUT_RESPONSE],
  "/kv/deleterange": ["DeleteRange", kv.DELETE_RANGE_REQUEST, kv.DELETE_RANGE_RESPONSE],
  "/kv/txn": ["Txn", kv.TXN_REQUEST, kv.TXN_RESPONSE],
  "/kv/compaction": ["Compact", kv.COMPACTION_REQUEST, EMPTY],
  "/lease/grant": ["LeaseGrant", kv.LEASE_GRANT_REQUEST, kv.LEASE_GRANT_RESPONSE],
  "/lease/revoke": ["LeaseRevoke", kv.LEASE_REQUEST, EMPTY],
  "/lease/keepalive": ["LeaseKeepAlive", kv.LEASE_REQUEST, kv.LEASE_GRANT_RESPONSE],
  "/lease/timetolive": ["LeaseTimeToLive", rpc.LEASE_TIME_TO_LIVE_REQUEST, rpc.LEASE_TIME_TO_LIVE_RESPONSE],
  "/lease/leases": ["LeaseLeases", EMPTY, rpc.LEASE_LEASES_RESPONSE],
  "/watch": ["Watch", rpc.WATCH_REQUEST, rpc.WATCH_RESPONSE],
  "/cluster/member/list": ["MemberList", EMPTY, rpc.MEMBER_LIST_RESPONSE],
  "/maintenance/status": ["Status", EMPTY, rpc.STATUS_RESPONSE],
  "/auth/authenticate": ["Authenticate", rpc.AUTHENTICATE_REQUEST, EMPTY],
  "/lock/lock": ["Lock", lock.CAMPAIGN_REQUEST, lock.LOCK_RESPONSE],
  "/lock/unlock": ["Unlock", lock.UNLOCK_REQUEST, EMPTY],
  "/election/campaign": ["Campaign", lock.CAMPAIGN_REQUEST, lock.CAMPAIGN_RESPONSE],
  "/election/proclaim": ["Proclaim", lock.PROCLAIM_REQUEST, EMPTY],
  "/election/leader": ["Leader", lock.CAMPAIGN_REQUEST, lock.LEADER_RESPONSE],
  "/election/observe": ["Observe", lock.CAMPAIGN_REQUEST, lock.LEADER_RESPONSE],
  "/election/resign": ["Resign", lock.PROCLAIM_REQUEST, EMPTY],
};
/** These methods wrap each response in `result`, and an error in `error`. */
const STREAMS = ["LeaseKeepAlive", "Watch", "Observe"];
/** Maps gRPC statuses to HTTP statuses. Any other gRPC status becomes 500. */
const HTTP_STATUS: Readonly<Record<number, number>> = { 3: 400, 5: 404, 8: 429, 9: 412, 11: 400, 14: 503 };
const KIB = 1024;
const MIB = 1024 * 1024;
/** The limits on the body of a unary and of a streaming request. They fit the largest gRPC requests after base64 encoding. */
const BODY_BYTES_MAX = 2 * MIB + 64 * KIB;
const STREAM_BODY_BYTES_MAX = 48 * KIB;
/** The limits on one protobuf response. They are lower than with gRPC, because the conversion to JSON blocks the main thread. */
const RESPONSE_BYTES_MAX = 5 * MIB;
const RESPONSE_FIELDS_MAX = 30_000;
/** The estimated memory overhead of a call, excluding its messages. */
const CALL_BYTES = 64 * KIB;
/** TCP keep-alive probes start after a client has been silent for this long. They detect a machine that has disappeared. */
const PROBE_MS = 60_000;

/** Returns a request handler that serves gRPC methods as JSON, like etcd's gateway. It limits memory in the same way as `GrpcServer`. */
export function createGateway(
  { scope, clock, logger }: Context,
  methods: ReadonlyMap<string, GrpcMethod>,
  backlog: Backlog,
) {
  const byName = new Map([...methods].map(([path, method]) => [path.split("/")[2], method]));
  const limits = { requestsMax: Infinity, bytesMax: fitToMemory(32 * MIB) };
  const unaryCalls = new Budget(limits);
  const streams = new Budget(limits);
  const untilDrained = (): Promise<void> => backlog.untilDrained();
  // An HTTP/1 client reads each response before it sends its next request.
  const pace: GrpcCall["pace"] = (_, build) => build();
  // Convert one message per turn of the event loop, so that many large messages do not delay heartbeats.
  let turn = Promise.resolve();
  const convert = <T>(work: () => T): Promise<T> => {
    turn = turn.then(() => nextTurn(clock));
    return turn.then(work);
  };

  return async (request: IncomingMessage, response: ServerResponse, origin: string): Promise<unknown> => {
    const { socket, url = "" } = request;
    const route = ROUTES[/^\/v3(?:alpha|beta)?(?:\/kv(?=\/lease))?(\/[^?]*)/.exec(url)?.[1] ?? ""];
    const method = byName.get(route?.[0] ?? "");
    const refuse = (status: number) => response.writeHead(status).end(`${STATUS_CODES[status]}\n`);
    if (route === undefined || method === undefined) return refuse(404);
    if (request.method !== "POST") return refuse(405);
    if (isFromWebPage(request, origin)) return refuse(403);
    const over = new AbortController();
    response.setHeader("content-type", "application/json").once("close", () => over.abort());
    const metadata = { authorization: request.headers.authorization ?? "" };
    const call = { signal: over.signal, timeoutMs: TIMEOUT_MS, metadata, origin, pace, untilDrained };
    const client = { evict: () => socket.destroy() };
    const hold = <T>(bytes: number, wait: Promise<T>): Promise<T> => {
      backlog.hold(client, bytes);
      return wait.finally(() => backlog.release(client));
    };
    const send = async (message: GrpcMessage): Promise<void> => {
      const text = await convert(() => format(route, [message].flat()));
      // An error may have ended the response during the conversion. Writing to it then would cause an unhandled error.
      if (!response.writableEnded && !response.write(text))
        await hold(response.writableLength, once(response, "drain", { signal: call.signal }));
    };
    try {
      const bytesMax = "stream" in method ? STREAM_BODY_BYTES_MAX : BODY_BYTES_MAX;
      const expected = Math.min(Number(request.headers["content-length"] ?? bytesMax), bytesMax);
      const body = await hold(expected, readBody(request, expected));
      socket.setTimeout(0).setKeepAlive(true, PROBE_MS);
      await ("stream" in method ? streams : unaryCalls).run(async (claim) => {
        // Count the body three times, because the log and the bus each make a copy of the request.
        claim(CALL_BYTES + 3 * body.byteLength);
        const requests = await convert(() => parseMessages(route[1], body.toString().trim() || "{}"));
        for (const signal of [scope.signal, call.signal]) signal.throwIfAborted();
        if ("unary" in method) return method.unary(requests[0] ?? new Uint8Array(0), call).then(send);
        scope.signal.addEventListener("abort", client.evict, { signal: call.signal });
        await method.stream({ requests: Readable.from(requests), send }, call);
      });
      return response.end();
    } catch (reason) {
      if (socket.destroyed) return;
      if (!isTrivetError(reason)) logger.log("error", "An etcd request failed.", { method: url, reason });
      const { status: code, message } = toGrpcStatus(reason);
      const status = HTTP_STATUS[code] ?? 500;
      response.statusCode = status;
      const error = { grpc_code: code, http_code: status, message, http_status: STATUS_CODES[status] };
      const json = STREAMS.includes(route[0]) ? { error } : { error: message, message, code };
      return response.end(`${JSON.stringify(json)}\n`);
    }
  };
}

/**
 * True if a request comes from a browser. Any web page can post to a loopback port, and with DNS rebinding it can read the response. This
 * port serves no pages, so every browser request comes from another site. Browsers send the Origin header with each POST. If an extension
 * removes that header, the Host header still reveals DNS rebinding, because it has the other site's name.
 */
function isFromWebPage({ headers }: IncomingMessage, origin: string): boolean {
  if (headers.origin !== undefined || headers["sec-fetch-site"] !== undefined) return true;
  return origin.startsWith("http:") && !isLoopbackHost((headers.host ?? "").replace(/^\[|]?:\d*$|]$/g, ""));
}

/** Reads the request body. An oversized body is still read to its end, so that the client gets an error and not a connection reset. */
async function readBody(request: IncomingMessage, bytesMax: number): Promise<Buffer> {
  const body = Buffer.allocUnsafe(bytesMax);
  let length = 0;
  for await (const chunk of request as AsyncIterable<Buffer>) {
    chunk.copy(body, length);
    length += chunk.byteLength;
  }
  if (length > bytesMax) throw new TrivetError("kv-too-large", KV_ERRORS["kv-too-large"]);
  return length === bytesMax ? body : Buffer.from(body.subarray(0, length));
}

function format([method, , message]: Route, chunks: readonly Uint8Array[]): string {
  const tooLarge = () => new TrivetError("kv-answer-too-large", KV_ERRORS["kv-answer-too-large"]);
  if (chunks.reduce((sum, { length }) => sum + length, 0) > RESPONSE_BYTES_MAX) throw tooLarge();
  const bytes = Buffer.concat(chunks);
  try {
    // Decode the header separately, because most response schemas omit it or include only its revision.
    const result = {
      ...toJson(message, message.decode(bytes, RESPONSE_FIELDS_MAX)),
      ...toJson(EMPTY, EMPTY.decode(bytes)),
    };
    return `${JSON.stringify(STREAMS.includes(method) ? { result } : result)}\n`;
  } catch (error) {
    // This node encoded the response itself, so `malformed-protobuf` can only mean that the response has too many fields.
    throw isTrivetError(error, "malformed-protobuf") ? tooLarge() : error;
  }
}
