import { type ClientHttp2Session, connect } from "node:http2";

/** Each message has a prefix: one byte for the compression flag, and four for the length. */
const PREFIX_BYTES = 5;

/**
 * A minimal client for unary gRPC calls over HTTP/2 without TLS (gRPC over HTTP2, "Requests" and "Responses"). It loads etcd through its
 * native protocol, because the JSON gateway would cost etcd a second hop. Concurrent calls each get a connection, like clients on separate
 * machines.
 */
export class GrpcClient {
  readonly #url: string;
  readonly #idle: ClientHttp2Session[] = [];

  constructor(url: string) {
    this.#url = url;
  }

  /** Resolves with the response message, or rejects with the server's status. `path` is `/service/method`. */
  call(path: string, message: Uint8Array): Promise<Buffer> {
    const framed = Buffer.alloc(PREFIX_BYTES + message.length);
    framed.writeUInt32BE(message.length, 1);
    framed.set(message, PREFIX_BYTES);
    const session = this.#connection();
    return new Promise((resolve, reject) => {
      const stream = session.request({
        ":method": "POST",
        ":path": path,
        "content-type": "application/grpc",
        te: "trailers",
      });
      const chunks: Buffer[] = [];
      let status: string | undefined;
      stream.on("response", (headers) => {
        status = headers["grpc-status"]?.toString();
      });
      stream.on("trailers", (trailers) => {
        status = trailers["grpc-status"]?.toString();
      });
      stream.on("data", (chunk: Buffer) => chunks.push(chunk));
      stream.on("error", reject);
      stream.on("close", () => {
        this.#idle.push(session);
        if (status === "0") resolve(Buffer.concat(chunks).subarray(PREFIX_BYTES));
        else reject(new Error(`${path}: gRPC status ${status ?? "missing"}`));
      });
      stream.end(framed);
    });
  }

  /** Returns an idle connection, or a new one. */
  #connection(): ClientHttp2Session {
    for (let session = this.#idle.pop(); session !== undefined; session = this.#idle.pop())
      if (!session.closed && !session.destroyed) return session;
    const session = connect(this.#url);
    // Each call in flight reports its own error.
    session.on("error", () => undefined);
    return session;
  }
}
