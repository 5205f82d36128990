/** Bytes of each value that is written. */
export const VALUE_BYTES = 256;

/** Trivet takes the first three by HTTP. etcd has one way to write and one to read. */
export type Operation = "write" | "read" | "put an object" | "put" | "range";

/** The port, and the last words of the command line of `light-client.c`. */
export type LightRequest = readonly [port: string, ...words: string[]];

/** The read is of the key `row/0`. */
export function etcdRequestOf(url: string, operation: Operation): LightRequest {
  const method = operation === "read" || operation === "range" ? "Range" : "Put";
  return [new URL(url).port, "grpc", method, String(VALUE_BYTES)];
}

/** One member of a contender's cluster: a process of its own. */
export interface Member {
  readonly pid: number;
  /** Of its etcd API. */
  readonly etcdUrl: string;
  /** One value of `VALUE_BYTES` under a key of its own, through this member. Rejects if it is not acknowledged. */
  write(): Promise<void>;
  /** The same for the light client, or a linearizable read of one such value. */
  requestOf(operation: Operation): LightRequest;
  /** kill -9; resolves when the process is gone. */
  kill(): Promise<void>;
  /** Ends it as its system's service manager does; resolves when the process is gone. */
  stop(): Promise<void>;
  /** Starts it anew, with its data. */
  start(): void;
}

/** A cluster of three on loopback, with its data in the system's folder for temporary files. */
export interface Contender {
  readonly name: string;
  readonly members: readonly Member[];
  /** The ports at which members listen for one another. */
  readonly peerPorts: readonly number[];
  /** Resolves with the leader once all members follow it. */
  untilLed(): Promise<Member>;
  /** Ends every process and removes the data. */
  end(): Promise<void>;
}
