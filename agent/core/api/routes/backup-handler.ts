import type { ServerResponse } from "node:http";
import { pipeline, Readable } from "node:stream";
import { createGzip } from "node:zlib";
import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import type { BackupRequest, Replaced } from "../../datastore/sql-service.ts";
import type { ApiRequest } from "../http/api-request.ts";
import { type ApiResponse, JSON_HEADERS, json } from "../http/api-response.ts";
import { admitToKeySpace, isAdmitted, parseTimeoutMs, type RouteContext } from "./route-context.ts";

/** The maximum number of concurrent downloads. Each uses disk space until the client has read it or is disconnected for being slow. */
const DOWNLOADS_MAX = 4;

const PIECE_BYTES = 256 * 1024;

interface Download {
  readonly content: Readable;
  readonly size: number;
}

const TYPES = { database: "application/vnd.sqlite3", sql: "text/plain; charset=utf-8" } as const;

/** Serves backups of the user's data. Only one backup is created at a time. */
export class BackupHandler {
  readonly #api: RouteContext;
  #isCreating = false;
  #downloads = 0;

  constructor(api: RouteContext) {
    this.#api = api;
  }

  /**
   * `GET /db/backup` returns a vacuumed database, or an SQL dump with `fmt=sql`. The `compress` parameter gzips the response. The
   * `noleader` parameter backs up this node's local data, which works even without a quorum.
   *
   * A database backup includes the etcd keys if the caller may read them and did not pass `only=sql`. If etcd has keys that the backup
   * omits, the response has a `trivet-left-out` header. It includes the access tokens only for an admin.
   *
   * `fmt=raw` streams `app.db` unchanged, so this node needs no free space. `trivet backup create` then builds the backup on the client's disk.
   * This format is restricted to administrators, because the file contains deleted rows and the stored responses of sessions.
   */
  async download(request: ApiRequest, replaced?: Replaced["paths"]): Promise<ApiResponse> {
    const { incoming, outgoing, parameters } = request;
    parameters.refuse("tables", "a backup always includes all tables");
    // rqlite's `delete` format is the same as `binary` here: a single file without a WAL.
    const fmt = parameters.choice("fmt", ["binary", "delete", "sql", "raw"], "binary");
    const part = parameters.choice("only", ["sql", "etcd", "all"], "all");
    if (fmt === "raw" || part === "etcd") admitToKeySpace(this.#api, request);
    const hasKeys =
      part !== "sql" &&
      fmt !== "sql" &&
      fmt !== "raw" &&
      isAdmitted(() => admitToKeySpace(this.#api, request));
    const backup = {
      format: fmt === "sql" ? "sql" : "database",
      only: !hasKeys ? "sql" : part === "all" ? undefined : part,
      objects: isAdmitted(() => request.admit("admin")) ? "with-tokens" : "without-tokens",
      replaced,
      level: parameters.flag("noleader") ? "none" : "linearizable",
      timeoutMs: parseTimeoutMs(parameters, this.#api.limits, "queryTimeoutMs"),
    } as const;
    const isGzipped = parameters.flag("compress");
    if (this.#isCreating || this.#downloads >= DOWNLOADS_MAX) throw busy();
    this.#isCreating = true;
    try {
      // Disable the socket's idle timeout, because creating the backup can take a long time and has its own deadline.
      incoming.socket.setTimeout(0);
      const { content, size } = await (fmt === "raw" ? this.#openRaw(backup) : this.#createFile(backup));
      const headers = {
        ...JSON_HEADERS,
        "content-type": isGzipped ? "application/gzip" : TYPES[backup.format],
        ...(isGzipped ? {} : { "content-length": String(size) }),
        ...(!hasKeys && this.#api.status().etcd.bytes > 0 && { "trivet-left-out": "etcd" }),
      };
      this.#downloads += 1;
      content.once("close", () => {
        this.#downloads -= 1;
      });
      // The callback can ignore errors: `pipeline` destroys both streams, so whoever reads `body` gets the error.
      const body = isGzipped ? pipeline(content, createGzip(), () => undefined) : content;
      // Close the file when the response ends, even if nothing was read.
      if (outgoing.destroyed) body.destroy();
      outgoing.on("close", () => body.destroy());
      return { status: 200, headers, body: this.#stream(body, outgoing), generatedBytes: size };
    } finally {
      this.#isCreating = false;
    }
  }

  /** `GET /db/replaced` is like `download`, but for the data as it was just before `POST /boot?keep`. `DELETE` discards that data. */
  async serveReplaced(request: ApiRequest): Promise<ApiResponse> {
    const { replaced } = this.#api.database;
    if (request.incoming.method === "DELETE") {
      const revision = request.parameters.integer("revision", 1);
      if (revision === undefined)
        throw new TrivetError("bad-parameter", "The parameter revision is missing.");
      await replaced.release(revision);
      return json({});
    }
    const found = await replaced.find();
    if (found === null)
      throw new TrivetError("not-found", "This node keeps no data that a restore has replaced.");
    const response = await this.download(request, found.paths);
    return { ...response, headers: { ...response.headers, "trivet-revision": `${found.revision}` } };
  }

  async #createFile(request: BackupRequest): Promise<Download> {
    const path = await this.#api.scratch.nextPath();
    await this.#api.database.backUp(path, request);
    const file = await this.#api.scratch.take(path);
    const { size } = await file.stat();
    return { content: file.createReadStream(), size };
  }

  async #openRaw(request: BackupRequest): Promise<Download> {
    const kept = request.replaced?.sql;
    if (kept !== undefined) return this.#api.database.replaced.open(kept);
    const snapshot = await this.#api.database.openSnapshot(request);
    const size = snapshot.files.find(({ name }) => name === "app.db")?.bytes ?? 0;
    async function* pieces(): AsyncGenerator<Uint8Array> {
      for (let at = 0; at < size; at += PIECE_BYTES) yield await snapshot.read("app.db", at, PIECE_BYTES);
    }
    const content = Readable.from(pieces(), { objectMode: false }).once("close", () => void snapshot.close());
    return { content, size };
  }

  async *#stream(content: Readable, outgoing: ServerResponse): AsyncGenerator<Uint8Array, void, undefined> {
    try {
      yield* content;
    } catch (error) {
      // Abort the connection, so that the client does not mistake a truncated backup for a complete one.
      if (!outgoing.destroyed)
        this.#api.logger.log("error", "Failed to read a backup.", { reason: messageOf(error) });
      outgoing.destroy();
    }
  }
}

function busy(): TrivetError {
  return new TrivetError(
    "busy",
    "Too many backups are in progress on this node. Try again later, or use another node.",
  );
}
