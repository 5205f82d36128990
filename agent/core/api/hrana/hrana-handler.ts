import { randomUUID } from "node:crypto";
import {
  type JsonValue,
  TextPieces,
  writeJson,
  writeJsonInTurns,
} from "../../../platform/encoding/write-json.ts";
import { SqlConnection } from "../../datastore/connection/sql-connection.ts";
import { ParseQueue } from "../../replica/parse-queue.ts";
import { type ApiRequest, readBody } from "../http/api-request.ts";
import { type ApiResponse, jsonText } from "../http/api-response.ts";
import { disconnectSignal } from "../http/disconnect-signal.ts";
import { parseTimeoutMs, type RouteContext } from "../routes/route-context.ts";
import { decodeUtf8, parseLevel } from "../routes/sql-handler.ts";
import { NDJSON_HEADERS } from "../routes/watch-handler.ts";
import { CURSOR, PIPELINE, parseBody, refuseLostState } from "./hrana-requests.ts";
import { type EncodedStep, writeCursorEntries } from "./hrana-results.ts";
import { HranaStream } from "./hrana-stream.ts";

/** The rows of a batch's results are nested this deep in the response. Encoding can pause after each row. */
const ROWS_DEPTH = 8;
const SMALL_BYTES_MAX = 16 * 1024;

/** Who asks, and with which parameters. */
type StreamRequest = Pick<ApiRequest, "incoming" | "listener" | "parameters" | "admit">;

/** Serves Hrana over HTTP, the protocol of libSQL's drivers. */
export class HranaHandler {
  readonly #api: RouteContext;
  readonly #parseQueue: ParseQueue;
  /** Stands for the address of this box's own programs, since 127.0.0.1 is the same on every box. */
  readonly #localAddress = randomUUID();

  constructor(api: RouteContext) {
    this.#api = api;
    this.#parseQueue = new ParseQueue(api.clock);
  }

  pipeline(request: ApiRequest): Promise<ApiResponse> {
    return this.#respond(request, async (body, text) => {
      const { baton, requests } = parseBody(PIPELINE, body);
      refuseLostState(requests);
      const results: JsonValue[] = [];
      const next = await this.#inStream(request, baton, async (stream) => {
        for (const each of requests) if (!request.outgoing.destroyed) results.push(await stream.handle(each));
      });
      const options = { indent: 0, depth: ROWS_DEPTH, clock: this.#api.clock };
      await writeJsonInTurns(text, { baton: next, base_url: null, results }, options);
    });
  }

  /** A cursor is a batch whose response has one line for each row. The baton comes first, so the response begins once all steps have run. */
  async cursor(request: ApiRequest): Promise<ApiResponse> {
    const response = await this.#respond(request, async (body, text) => {
      const { baton, batch } = parseBody(CURSOR, body);
      let steps: readonly EncodedStep[] = [];
      const next = await this.#inStream(request, baton, async (stream) => {
        steps = await stream.runBatch(batch.steps);
      });
      text.add(`${writeJson({ baton: next, base_url: null })}\n`);
      await writeCursorEntries(steps, this.#api.clock, (entry) => text.add(`${entry}\n`));
    });
    return { ...response, headers: NDJSON_HEADERS };
  }

  /** Returns the stream of `baton`, or a new one, for the use of one request. Throws `bad-parameter`, or as `admit` does. */
  openStream(request: StreamRequest, baton: string | null): HranaStream {
    return new HranaStream(baton, (state) => new SqlConnection(this.#optionsFor(request), state));
  }

  #respond(
    request: ApiRequest,
    write: (body: string, text: TextPieces) => Promise<void>,
  ): Promise<ApiResponse> {
    const { budget, limits, unsent } = this.#api;
    return budget.run(async (claim) => {
      // Check only at the start. Once a commit has run, its client must get the response.
      unsent.assertCapacityForRead();
      const text = new TextPieces();
      await write(decodeUtf8(await readBody(request.incoming, limits.bodyBytesMax, claim)), text);
      // Most responses are a single piece, which is cheaper to send as such.
      return jsonText(text.bytes < SMALL_BYTES_MAX ? (text.take() ?? "") : text);
    });
  }

  /** Calls `use` with the stream of `baton`, and resolves with the next baton. */
  async #inStream(
    request: ApiRequest,
    baton: string | null | undefined,
    use: (stream: HranaStream) => Promise<void>,
  ): Promise<string | null> {
    const stream = this.openStream(request, baton ?? null);
    await use(stream);
    request.sql = stream.texts.join("; ");
    // The client will never get the baton, so its transaction would only hold up the others.
    if (request.outgoing.destroyed) stream.close();
    return stream.baton;
  }

  #optionsFor({
    incoming,
    listener,
    parameters,
    admit,
  }: StreamRequest): ConstructorParameters<typeof SqlConnection>[0] {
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
      level: parseLevel(parameters),
      session: parameters.session(),
      signal: disconnectSignal(incoming.socket),
    };
  }
}
