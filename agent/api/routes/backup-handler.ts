import { pipeline, Readable } from "node:stream";
import { createGzip } from "node:zlib";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { BackupRequest } from "../../replica/sql-service.ts";
import type { ApiRequest, Outgoing } from "../http/api-request.ts";
import { type ApiResponse, JSON_HEADERS } from "../http/api-response.ts";
import { QueryString } from "../http/query-string.ts";
import { parseTimeoutMs, type RouteContext } from "./route-context.ts";

/** The maximum number of concurrent downloads. Each uses disk space until the client has read it or is disconnected for being slow. */
const DOWNLOADS_MAX = 4;

const PIECE_BYTES = 256 * 1024;

interface Download {
  readonly content: Readable;
  readonly size: number;
}

const TYPES = { database: "application/vnd.sqlite3", sql: "text/plain; charset=utf-8" } as const;

/** One request's access to etcd's key space. */
export interface KeySpaceAccess {
  /** Throws a `TrivetError` unless the caller may read and replace the key space. */
  readonly admit: () => void;
  readonly isInUse: () => boolean;
}

/** Serves backups of the user's data. Only one backup is created at a time. */
export class BackupHandler {
  readonly #api: RouteContext;
  #isCreating = false;
  #downloads = 0;

  constructor(api: RouteContext) {
    this.#api = api;
  }

  /**
   * `GET /db/backup` returns a vacuumed database, or an SQL dump with `fmt=sql`. `compress` gzips it. `noleader` backs up this node's local
   * data, which works even without a quorum.
   *
   * A database includes etcd's key space if the caller may read it and did not pass `only=sql`. Otherwise the `trivet-left-out` header
   * reports the omission.
   *
   * `fmt=raw` streams `app.db` unchanged, which needs no free space on this node: `trivet backup` turns it into a backup on its own disk.
   * It is restricted to administrators because the file contains deleted rows and the stored responses of sessions.
   */
  async download({ incoming, outgoing, target }: ApiRequest, keySpace: KeySpaceAccess): Promise<ApiResponse> {
    const parameters = new QueryString(target.query);
    parameters.refuse("tables", "a backup always includes all tables");
    // rqlite's `delete` format is the same as `binary` here: a single file without a WAL.
    const fmt = parameters.choice("fmt", ["binary", "delete", "sql", "raw"], "binary");
    const part = parameters.choice("only", ["sql", "etcd", "all"], "all");
    if (fmt === "raw" || part === "etcd") keySpace.admit();
    const hasKeys = part !== "sql" && fmt !== "sql" && fmt !== "raw" && isAdmitted(keySpace);
    const request = {
      format: fmt === "sql" ? "sql" : "database",
      only: !hasKeys ? "sql" : part === "all" ? undefined : part,
      level: parameters.flag("noleader") ? "none" : "linearizable",
      timeoutMs: parseTimeoutMs(parameters, this.#api.limits, "queryTimeoutMs"),
    } as const;
    const isGzipped = parameters.flag("compress");
    if (this.#isCreating || this.#downloads >= DOWNLOADS_MAX) throw busy();
    this.#isCreating = true;
    try {
      // The socket is idle while the backup is created, which can take long and has its own deadline.
      incoming.socket.setTimeout(0);
      const { content, size } = await (fmt === "raw" ? this.#openRaw(request) : this.#createFile(request));
      const headers = {
        ...JSON_HEADERS,
        "content-type": isGzipped ? "application/gzip" : TYPES[request.format],
        ...(isGzipped ? {} : { "content-length": String(size) }),
        ...(!hasKeys && keySpace.isInUse() && { "trivet-left-out": "etcd" }),
      };
      this.#downloads += 1;
      content.once("close", () => {
        this.#downloads -= 1;
      });
      const body = this.#send(isGzipped ? gzip(content) : content, outgoing);
      return { status: 200, headers, body, generatedBytes: size };
    } finally {
      this.#isCreating = false;
    }
  }

  async #createFile(request: BackupRequest): Promise<Download> {
    const path = await this.#api.scratch.nextPath();
    await this.#api.database.backUp(path, request);
    const file = await this.#api.scratch.take(path);
    const { size } = await file.stat();
    return { content: file.createReadStream(), size };
  }

  async #openRaw(request: BackupRequest): Promise<Download> {
    const snapshot = await this.#api.database.openSnapshot(request);
    const size = snapshot.files.find(({ name }) => name === "app.db")?.bytes ?? 0;
    async function* pieces(): AsyncGenerator<Uint8Array> {
      for (let at = 0; at < size; at += PIECE_BYTES) yield await snapshot.read("app.db", at, PIECE_BYTES);
    }
    const content = Readable.from(pieces(), { objectMode: false }).once("close", () => void snapshot.close());
    return { content, size };
  }

  /** Streams the file, and closes it when the response ends, even if nothing was read. */
  #send(content: Readable, outgoing: Outgoing): AsyncIterable<Uint8Array> {
    if (outgoing.destroyed) content.destroy();
    outgoing.on("close", () => content.destroy());
    return this.#read(content, outgoing);
  }

  async *#read(content: Readable, outgoing: Outgoing): AsyncGenerator<Uint8Array, void, undefined> {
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

function isAdmitted({ admit }: KeySpaceAccess): boolean {
  try {
    admit();
    return true;
  } catch (error) {
    if (error instanceof TrivetError) return false;
    throw error;
  }
}

function gzip(content: Readable): Readable {
  // An error destroys both streams and is thrown to the reader of the result.
  return pipeline(content, createGzip(), () => undefined);
}

function busy(): TrivetError {
  return new TrivetError(
    "busy",
    "Too many backups are in progress on this node. Try again later, or use another node.",
  );
}
