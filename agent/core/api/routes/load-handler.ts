import type { IncomingMessage } from "node:http";
import { pipeline, Readable } from "node:stream";
import { createGunzip } from "node:zlib";
import { errorTraits } from "../../../platform/errors.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import { decodeScript, LOAD_AS_DATABASE, splitScript } from "../../datastore/split-script.ts";
import type { Services } from "../../status/service.ts";
import type { CommandResult } from "../../store/data/types.ts";
import { encodeResults } from "../../store/sql/encode-results.ts";
import type { ApiRequest } from "../http/api-request.ts";
import { type ApiResponse, json, jsonText } from "../http/api-response.ts";
import { admitToKeySpace, isAdmitted, parseTimeoutMs, type RouteContext } from "./route-context.ts";

const DATABASE_HEAD = "SQLite format 3\0";
const GZIP_HEAD = [0x1f, 0x8b];

/**
 * The kind of upload that a route accepts:
 * - `any`: a database, which replaces the current one, or an SQL script, which is run against it (`POST /db/load`);
 * - `database`: only a database (`POST /boot`);
 * - `addition`: a database whose tables are added to the current one (`POST /db/add`).
 */
type LoadKind = "any" | "database" | "addition";

/** Loads an uploaded file atomically. Only one load runs at a time. */
export class LoadHandler {
  readonly #api: RouteContext;
  readonly #services: Pick<Services, "keptKeys">;
  #isLoading = false;

  constructor(api: RouteContext, services: Pick<Services, "keptKeys">) {
    this.#services = services;
    this.#api = api;
  }

  /**
   * Receives an upload and loads it. `only=sql` or `only=etcd` selects one part of a backup. If etcd keys or objects were loaded, or etcd
   * already has data, the response to a database upload has an extra `loaded` field.
   */
  async load(request: ApiRequest, kind: LoadKind): Promise<ApiResponse> {
    const { incoming, parameters } = request;
    const { database, scratch, limits, clock, status } = this.#api;
    const timeoutMs = parseTimeoutMs(parameters, limits, "requestTimeoutMsMax");
    const pretty = parameters.flag("pretty");
    const part = parameters.choice("only", ["sql", "etcd", "all"], "all");
    if (this.#isLoading)
      throw new TrivetError("busy", "Another load is in progress on this node. Try again later.");
    this.#isLoading = true;
    let path: string | null = null;
    try {
      path = await scratch.nextPath();
      const size = await scratch.write(path, this.#readBody(incoming));
      // Disable the idle timeout, since the socket is idle while the nodes install the database. Each step of a load has its own deadline.
      incoming.socket.setTimeout(0);
      const isDatabase =
        (await scratch.read(path, DATABASE_HEAD.length)).toString("latin1") === DATABASE_HEAD;
      const { bodyBytesMax } = limits;
      if (!isDatabase && (kind !== "any" || part === "etcd" || size > bodyBytesMax))
        throw notLoadable(bodyBytesMax);
      const format = { associative: false, blobArray: false, pretty };
      const encode = async (results: CommandResult) => jsonText(await encodeResults(results, format, clock));
      if (!isDatabase) return await encode(await this.#runScript(path, size, timeoutMs));
      const only = part === "all" ? undefined : part;
      const admitKeys = (): void => admitToKeySpace(this.#api, request);
      const keptKeys = () => this.#services.keptKeys();
      const runsHooks =
        kind === "addition" ? undefined : parameters.choice("hooks", ["true", "false"], "true") === "true";
      const isKept = kind === "database" && parameters.flag("keep");
      await using kept = isKept ? await database.replaced.keep("file") : null;
      const keptAfter = kept?.revision ?? Infinity;
      const objects = { keptAfter, mayAddTokens: isAdmitted(() => request.admit("admin")) };
      const loaded = await database
        .load(path, { isAdded: kind === "addition", only, admitKeys, keptKeys, objects, runsHooks })
        .catch(async (error: unknown) => {
          const isRefused = isTrivetError(error) && errorTraits(error.code).outcome !== "unknown";
          // A load of all parts may have failed after its first.
          if (kept && isRefused && (await database.replaced.find()) === null)
            await database.replaced.release(keptAfter);
          throw error;
        });
      const rowsAffected = loaded.rows ?? 0;
      if (loaded.keys === null && loaded.rest === undefined && status().etcd.bytes === 0)
        return await encode([{ kind: "changed", lastInsertId: 0, rowsAffected }]);
      return json({ results: [{ rows_affected: rowsAffected }], loaded }, pretty ? 4 : 0);
    } finally {
      this.#isLoading = false;
      if (path !== null) await scratch.remove(path);
    }
  }

  async *#readBody(incoming: IncomingMessage): AsyncGenerator<Uint8Array, void, undefined> {
    const { clock, pace } = this.#api;
    const startMs = clock.nowMs();
    const { socket } = incoming;
    const bytesBefore = socket.bytesRead;
    try {
      for await (const piece of await gunzip(incoming)) {
        const allowedMs = pace.graceMs + ((socket.bytesRead - bytesBefore) * 1_000) / pace.bytesPerSecondMin;
        if (clock.nowMs() - startMs > allowedMs)
          throw new TrivetError("slow-request", "Timed out: the upload was too slow. Nothing was changed.");
        yield piece;
      }
    } catch (cause) {
      if (isTrivetError(cause)) throw cause;
      const message = "The upload was interrupted or is not valid gzip.";
      throw new TrivetError("client-gone", `${message} Nothing was changed.`, { cause });
    }
  }

  async #runScript(path: string, size: number, timeoutMs: number): Promise<CommandResult> {
    const text = await this.#api.scratch.read(path, size);
    const statements = splitScript(decodeScript(text)).map((sql) => ({ sql, parameters: [] }));
    return this.#api.sql.execute(statements, { transaction: true, timeoutMs });
  }
}

/** Returns the body, decompressed if it is gzipped. If the caller stops reading early, the connection stays open for the response. */
async function gunzip(incoming: IncomingMessage): Promise<AsyncIterable<Uint8Array>> {
  const sent = (): AsyncIterable<Uint8Array> => incoming.iterator({ destroyOnReturn: false });
  for await (const piece of sent()) {
    incoming.unshift(piece);
    if (!GZIP_HEAD.every((byte, at) => piece[at] === byte)) break;
    // The callback can ignore errors: `pipeline` destroys both streams, so whoever reads the returned stream gets the error.
    return pipeline(Readable.from(sent(), { objectMode: false }), createGunzip(), () => undefined);
  }
  return sent();
}

function notLoadable(bytesMax: number): TrivetError {
  return new TrivetError(
    "not-a-database",
    `The file is not a SQLite database. Nothing was changed. If it is SQL, use /db/load (up to ${bytesMax} bytes). If it is larger: ${LOAD_AS_DATABASE}`,
  );
}
