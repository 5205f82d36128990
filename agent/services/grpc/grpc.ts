import type { Deadline } from "../../core/replica/deadline.ts";
import { errorTraits, GRPC_STATUS } from "../../platform/errors.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";

/** The types of gRPC methods, and the mapping from errors to gRPC statuses. */

export interface GrpcStatus {
  readonly status: number;
  readonly message: string;
}

export interface GrpcCall {
  /** Aborted when the client disconnects or cancels the call. */
  readonly signal: AbortSignal;
  /** The client's timeout, but at most `TIMEOUT_MS`. */
  readonly timeoutMs: number;
  readonly metadata: Readonly<Record<string, string>>;
  /** The URL at which the client has reached this node: `http://IP:PORT`, `https://IP:PORT` or `unix://PATH`. */
  readonly origin: string;
  /** Runs `build`, which builds a large response, once the client has read most of its earlier ones or `deadline` has passed. */
  readonly pace: <T>(deadline: Deadline, build: () => Promise<T>) => Promise<T>;
  /** Await this before building a large response. See `Backlog.untilDrained`. */
  readonly untilDrained: () => Promise<void>;
}

/** An encoded message, whole or in chunks. Chunks are sent without being joined. */
export type GrpcMessage = Uint8Array | readonly Uint8Array[];

export type UnaryMethod = (request: Uint8Array, call: GrpcCall) => Promise<GrpcMessage>;

export interface MessageStream {
  /** The client's messages, until it half-closes the stream. */
  readonly requests: AsyncIterable<Uint8Array>;
  /** Sends a message. Calls must not overlap. Resolves once the stream can accept another message, so a slow client delays only itself. */
  send(message: Uint8Array): Promise<void>;
}

export type StreamingMethod = (stream: MessageStream, call: GrpcCall) => Promise<void>;

export type GrpcMethod = { readonly unary: UnaryMethod } | { readonly stream: StreamingMethod };

/** The default and maximum timeout of a request. */
export const TIMEOUT_MS = 10_000;

const UNITS_MS: Readonly<Record<string, number>> = {
  H: 3_600_000,
  M: 60_000,
  S: 1_000,
  m: 1,
  u: 1e-3,
  n: 1e-6,
};

export function parseTimeout(header = ""): number {
  const [, amount, unit = ""] = /^(\d{1,8})([HMSmun])$/.exec(header) ?? [];
  return amount === undefined ? TIMEOUT_MS : Math.min(Number(amount) * (UNITS_MS[unit] ?? 0), TIMEOUT_MS);
}

export function toGrpcStatus(error: unknown): GrpcStatus {
  if (!isTrivetError(error)) return { status: GRPC_STATUS.unknown, message: messageOf(error) };
  const [status, message = error.message] = errorTraits(error.code).grpc ?? [GRPC_STATUS.failedPrecondition];
  return { status, message };
}
