/** The size of each written value. */
export const VALUE_BYTES = 256;

/** Trivet serves the first three over HTTP. For etcd, all writes are a Put and all reads a Range. */
export type Operation = "write" | "read" | "put an object" | "put" | "range";

/** The port and the trailing arguments for `light-client.c`. */
export type LightRequest = readonly [port: string, ...words: string[]];

/** A read requests the key `row/0`. */
export function etcdRequestOf(url: string, operation: Operation): LightRequest {
  const method = operation === "read" || operation === "range" ? "Range" : "Put";
  return [new URL(url).port, "grpc", method, String(VALUE_BYTES)];
}

/** One member of a contender's cluster, running in its own process. */
export interface Member {
  readonly pid: number;
  /** The URL of its etcd API. */
  readonly etcdUrl: string;
  /** Writes one value of `VALUE_BYTES` under a new key through this member. Rejects if the write is not acknowledged. */
  write(): Promise<void>;
  /** The light client's request for such a write, or for a linearizable read of one such value. */
  requestOf(operation: Operation): LightRequest;
  /** Sends SIGKILL, and resolves when the process has exited. */
  kill(): Promise<void>;
  /** Stops the process as a service manager would, and resolves when it has exited. */
  stop(): Promise<void>;
  /** Restarts the process with its existing data. */
  start(): void;
}

/** A cluster that can be loaded with requests. */
export interface LoadTarget<Each = Pick<Member, "pid" | "requestOf">> {
  readonly members: readonly Each[];
  /** The ports on which the members listen for each other. */
  readonly peerPorts: readonly number[];
  /** Resolves with the leader once all members follow it. */
  untilLed(): Promise<Each>;
}

/** A cluster of three on loopback, with its data in the system's temporary directory. */
export interface Contender extends LoadTarget<Member> {
  readonly name: string;
  /** Ends every process and removes the data. */
  end(): Promise<void>;
}
