import type { IncomingHttpHeaders } from "node:http2";
import { errorTraits, GRPC_STATUS } from "../platform/errors.ts";
import { isTrivetError, messageOf } from "../platform/trivet-error.ts";

/** What a gRPC method is, and the status that its failures become. */

export interface GrpcStatus {
  readonly status: number;
  readonly message: string;
}

export interface GrpcCall {
  /** Aborted when the client is gone, or gives up. */
  readonly signal: AbortSignal;
  /** When the client gives up, from now; null if it does not say. */
  readonly timeoutMs: number | null;
  readonly metadata: IncomingHttpHeaders;
  /** The URL at which the client has reached this node: `http://IP:PORT`, `https://IP:PORT` or `unix://PATH`. */
  readonly origin: string;
  /** To be awaited before a large answer is made: see `Backlog.untilRoom`. */
  readonly untilRoom: () => Promise<void>;
}

export type UnaryMethod = (request: Uint8Array, call: GrpcCall) => Promise<Uint8Array>;

export interface MessageStream {
  /** What the client sends, until it ends its side. */
  readonly requests: AsyncIterable<Uint8Array>;
  /** One at a time. Resolves once there is room for the next one: a client that does not read holds up nobody but itself. */
  send(message: Uint8Array): Promise<void>;
}

export type StreamingMethod = (stream: MessageStream, call: GrpcCall) => Promise<void>;

export type GrpcMethods = ReadonlyMap<
  string,
  { readonly unary: UnaryMethod } | { readonly stream: StreamingMethod }
>;

/** An answer that is a status. */
export class GrpcError extends Error {
  override readonly name = "GrpcError";
  readonly status: number;

  constructor(status: number, message: string) {
    super(message);
    this.status = status;
  }
}

const UNITS_MS: Readonly<Record<string, number>> = {
  H: 3_600_000,
  M: 60_000,
  S: 1_000,
  m: 1,
  u: 1e-3,
  n: 1e-6,
};

export function timeoutIn(header: unknown): number | null {
  const [, amount, unit = ""] = /^(\d{1,8})([HMSmun])$/.exec(String(header)) ?? [];
  return amount === undefined ? null : Number(amount) * (UNITS_MS[unit] ?? 0);
}

export function statusOf(error: unknown): GrpcStatus {
  if (error instanceof GrpcError) return { status: error.status, message: error.message };
  if (!isTrivetError(error)) return { status: GRPC_STATUS.unknown, message: messageOf(error) };
  const [status, message = error.message] = errorTraits(error.code).grpc ?? [GRPC_STATUS.failedPrecondition];
  return { status, message };
}
