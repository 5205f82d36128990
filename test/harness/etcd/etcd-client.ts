import {
  type ClientHttp2Session,
  type ClientHttp2Stream,
  connect,
  type IncomingHttpHeaders,
  type SecureClientSessionOptions,
} from "node:http2";
import {
  type KeyRange,
  KV_EVENT,
  PUT_REQUEST,
  RANGE_REQUEST,
  RANGE_RESPONSE,
  type RangeRequest,
  type RangeResponse,
} from "../../../agent/core/store/data/kv-messages.ts";
import {
  HEADER_ONLY,
  WATCH_REQUEST,
  WATCH_RESPONSE,
  type WatchCreateRequest,
  type WatchResponse,
} from "../../../agent/services/etcd/messages.ts";
import { DEADLINE_MS, until } from "../until.ts";

export const PROGRESS_REQUEST = WATCH_REQUEST.encode({ progress: {} });
const PREFIX_BYTES = 5;

/** One connection to the etcd API that shows every message and retries nothing. etcdctl hides too much for some tests. */
export class EtcdClient {
  readonly session: ClientHttp2Session;

  constructor(url: string, options: SecureClientSessionOptions = {}) {
    this.session = connect(url, { maxSessionMemory: 1_000, ...options });
    // Each call reports its own error.
    this.session.on("error", () => undefined);
  }

  /** `method` is a name such as `KV/Put`, or a full path. */
  open(method: string, metadata: object = {}): Call {
    const path = method.startsWith("/") ? method : `/etcdserverpb.${method}`;
    return new Call(
      this.session.request({
        ":method": "POST",
        ":path": path,
        "content-type": "application/grpc",
        te: "trailers",
        ...metadata,
      }),
    );
  }

  /** Rejects with the gRPC status unless it is 0. */
  async call(method: string, request: Uint8Array = new Uint8Array(0)): Promise<Buffer> {
    const call = this.open(method);
    call.stream.end(frame(request));
    const status = await call.ended;
    if (status !== "0" || call.messages[0] === undefined) throw new Error(status);
    return call.messages[0];
  }

  /** Resolves with the revision of the put. */
  async put(key: string, value = "", lease = 0): Promise<number> {
    const request = PUT_REQUEST.encode({ key: Buffer.from(key), value: Buffer.from(value), lease });
    return revisionOf(HEADER_ONLY.decode(await this.call("KV/Put", request)));
  }

  async range(request: Partial<RangeRequest>): Promise<RangeResponse> {
    return RANGE_RESPONSE.decode(await this.call("KV/Range", RANGE_REQUEST.encode(request)));
  }

  /** Opens a stream with one watch. Resolves once the server has responded to it. */
  async watch(request: Partial<WatchCreateRequest>, metadata: object = {}): Promise<Call> {
    const call = this.open("Watch/Watch", metadata);
    call.send(createRequest(request));
    await call.untilMessages(1);
    return call;
  }

  close(): void {
    this.session.destroy();
  }
}

export class Call {
  readonly stream: ClientHttp2Stream;
  readonly messages: Buffer[] = [];
  /** Resolves with the status and its text, such as "14 etcdserver: no leader"; "cut" if there was none. */
  readonly ended: Promise<string>;
  #chunks: Buffer[] = [];
  #missingBytes = PREFIX_BYTES;

  constructor(stream: ClientHttp2Stream) {
    this.stream = stream;
    let status = "cut";
    const note = ({ "grpc-status": code, "grpc-message": text = "" }: IncomingHttpHeaders): void => {
      if (code !== undefined) status = `${code} ${decodeURI(String(text))}`.trim();
    };
    stream.on("response", note).on("trailers", note);
    stream.on("data", (chunk: Buffer) => this.#take(chunk));
    this.ended = new Promise((resolve) => {
      for (const event of ["end", "close", "error"]) stream.on(event, () => resolve(status));
    });
  }

  send(message: Uint8Array): void {
    this.stream.write(frame(message));
  }

  async untilMessages(count: number): Promise<void> {
    await until(`${count} messages`, DEADLINE_MS, async () => this.messages.length >= count || null);
  }

  #take(chunk: Buffer): void {
    this.#chunks.push(chunk);
    this.#missingBytes -= chunk.length;
    if (this.#missingBytes > 0) return;
    for (let rest = Buffer.concat(this.#chunks); ;) {
      const end = PREFIX_BYTES + (rest.length < PREFIX_BYTES ? 0 : rest.readUInt32BE(1));
      this.#chunks = [rest];
      this.#missingBytes = end - rest.length;
      if (this.#missingBytes > 0) return;
      this.messages.push(rest.subarray(PREFIX_BYTES, end));
      rest = rest.subarray(end);
    }
  }
}

/** Frames a message as gRPC does. */
export function frame(message: Uint8Array): Buffer {
  const framed = Buffer.concat([Buffer.alloc(PREFIX_BYTES), message]);
  framed.writeUInt32BE(message.length, 1);
  return framed;
}

export function createRequest(create: Partial<WatchCreateRequest>): Uint8Array {
  return WATCH_REQUEST.encode({ create: create as WatchCreateRequest });
}

/** All keys that begin with `folder/`. */
export function below(folder: string): KeyRange {
  return { key: Buffer.from(`${folder}/`), rangeEnd: Buffer.from(`${folder}0`) };
}

export function revisionOf({ header }: Pick<RangeResponse, "header">): number {
  return Number(header?.revision);
}

export function responsesOf(watch: Call): readonly WatchResponse[] {
  return watch.messages.map((message) => WATCH_RESPONSE.decode(message));
}

/** The revisions of the response's events. */
export function revisionsIn({ events }: WatchResponse): readonly number[] {
  return events.map((event) => Number(KV_EVENT.decode(event).kv?.modRevision));
}

/** Resolves with the revisions of all events so far, once there are `count` of them. */
export function untilEvents(watch: Call, count: number): Promise<readonly number[]> {
  return until(`${count} events`, DEADLINE_MS, async () => {
    const revisions = responsesOf(watch).flatMap(revisionsIn);
    return revisions.length >= count ? revisions : null;
  });
}

/** Runs `task` for 0 to `count - 1`, with up to `atOnce` running concurrently. */
export async function repeat<T>(
  count: number,
  atOnce: number,
  task: (nth: number) => Promise<T>,
): Promise<T[]> {
  const results: T[] = [];
  let next = 0;
  const work = async (): Promise<void> => {
    for (let nth = next++; nth < count; nth = next++) results[nth] = await task(nth);
  };
  await Promise.all(Array.from({ length: atOnce }, work));
  return results;
}
