import { randomUUID } from "node:crypto";
import { type JsonValue, TextPieces, writeJsonInTurns } from "../../../platform/encoding/write-json.ts";
import { SqlConnection } from "../../datastore/connection/sql-connection.ts";
import { ParseQueue } from "../../replica/parse-queue.ts";
import { type ApiRequest, readBody } from "../http/api-request.ts";
import { type ApiResponse, jsonText } from "../http/api-response.ts";
import { parseTimeoutMs, type RouteContext } from "../routes/route-context.ts";
import { decodeUtf8 } from "../routes/sql-handler.ts";
import { parsePipeline } from "./hrana-requests.ts";
import { HranaStream } from "./hrana-stream.ts";

/** The rows of a batch's results are nested this deep in the response. Encoding can pause after each row. */
const ROWS_DEPTH = 8;
const SMALL_BYTES_MAX = 16 * 1024;

/** Serves `POST /v2/pipeline`: Hrana over HTTP, the protocol of libSQL's drivers. */
export class HranaHandler {
  readonly #api: RouteContext;
  readonly #parseQueue: ParseQueue;
  /** Stands for the address of this box's own programs, since 127.0.0.1 is the same on every box. */
  readonly #localAddress = randomUUID();

  constructor(api: RouteContext) {
    this.#api = api;
    this.#parseQueue = new ParseQueue(api.clock);
  }

  handle(request: ApiRequest): Promise<ApiResponse> {
    const { budget, limits, unsent, clock } = this.#api;
    const { incoming, outgoing } = request;
    return budget.run(async (claim) => {
      // Check only at the start. Once a commit has run, its client must get the response.
      unsent.assertCapacityForRead();
      const { baton, requests } = parsePipeline(
        decodeUtf8(await readBody(incoming, limits.bodyBytesMax, claim)),
      );
      const stream = new HranaStream(
        baton ?? null,
        (state) => new SqlConnection(this.#optionsFor(request), state),
      );
      const results: JsonValue[] = [];
      for (const each of requests) if (!outgoing.destroyed) results.push(await stream.handle(each));
      request.sql = stream.texts.join("; ");
      // The client will never get the baton, so its transaction would only hold up the others.
      if (outgoing.destroyed) stream.close();
      const text = new TextPieces();
      await writeJsonInTurns(
        text,
        { baton: stream.baton, base_url: null, results },
        { indent: 0, depth: ROWS_DEPTH, clock },
      );
      // Most responses are a single piece, which is cheaper to send as such.
      return jsonText(text.bytes < SMALL_BYTES_MAX ? (text.take() ?? "") : text);
    });
  }

  #optionsFor({
    incoming,
    listener,
    parameters,
    admit,
  }: ApiRequest): ConstructorParameters<typeof SqlConnection>[0] {
    const { sql, limits } = this.#api;
    const { who, role } = admit("reader");
    let mayWrite = false;
    return {
      sql,
      parseQueue: this.#parseQueue,
      client: `${who} ${listener === "network" ? incoming.socket.remoteAddress : this.#localAddress}`,
      isReader: role === "reader",
      createKey: randomUUID,
      admitWrite() {
        if (!mayWrite) admit("writer");
        mayWrite = true;
      },
      queryTimeoutMs: parseTimeoutMs(parameters, limits, "queryTimeoutMs"),
      writeTimeoutMs: parseTimeoutMs(parameters, limits, "requestTimeoutMs"),
      longTimeoutMs: parseTimeoutMs(parameters, limits, "requestTimeoutMsMax"),
    };
  }
}
