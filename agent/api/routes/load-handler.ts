import type { IncomingMessage } from "node:http";
import { pipeline, Readable } from "node:stream";
import { createGunzip } from "node:zlib";
import type { Clock } from "../../platform/clock.ts";
import type { Scratch } from "../../platform/files/scratch-directory.ts";
import { invariant } from "../../platform/invariant.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { decodeScript, LOAD_AS_DATABASE, splitScript } from "../../replica/split-script.ts";
import type { DatabaseService, SqlService } from "../../replica/sql-service.ts";
import type { ReadingPace } from "../http/answer-deadline.ts";
import type { ApiRequest } from "../http/api-request.ts";
import { QueryString } from "../http/query-string.ts";
import type { ApiLimits } from "../http/request-limits.ts";
import type { CommandResult } from "../http/service-types.ts";
import type { TextPieces } from "../http/write-json.ts";
import type { KeySpaceAccess } from "./backup-handler.ts";
import { encodeResults } from "./encode-results.ts";

const DATABASE_HEAD = "SQLite format 3\0";
const GZIP_HEAD = [0x1f, 0x8b];

/** True for the upload routes, which are exempt from the usual limits on body size and request time. */
export function takesLongBody({ url = "" }: IncomingMessage): boolean {
  return /^\/(?:db\/load|db\/add|boot)(?:$|\?)/.test(url);
}

/**
 * The kind of upload that a route accepts:
 * - `any`: a database, which replaces the current one, or an SQL script, which is run against it (`POST /db/load`);
 * - `database`: only a database (`POST /boot`);
 * - `addition`: a database whose tables are added to the current one (`POST /db/add`).
 */
export type LoadKind = "any" | "database" | "addition";

/** Loads an uploaded file atomically. Only one load runs at a time. */
export class LoadHandler {
  readonly #database: DatabaseService;
  readonly #sql: SqlService;
  readonly #scratch: Scratch;
  readonly #limits: ApiLimits;
  readonly #clock: Clock;
  readonly #pace: ReadingPace;
  #isLoading = false;

  constructor(parts: {
    readonly database: DatabaseService;
    readonly sql: SqlService;
    readonly scratch: Scratch;
    readonly limits: ApiLimits;
    readonly clock: Clock;
    /** The minimum upload rate, which is the same as the minimum download rate. */
    readonly pace: ReadingPace;
  }) {
    this.#database = parts.database;
    this.#sql = parts.sql;
    this.#scratch = parts.scratch;
    this.#limits = parts.limits;
    this.#clock = parts.clock;
    this.#pace = parts.pace;
  }

  /**
   * `only=sql` or `only=etcd` loads one part of a backup. If etcd's key space is involved, the response includes a `Loaded` as `loaded`.
   */
  async load(
    { incoming, target }: ApiRequest,
    kind: LoadKind,
    keySpace: KeySpaceAccess,
  ): Promise<TextPieces | string> {
    const parameters = new QueryString(target.query);
    const { requestTimeoutMsMax } = this.#limits;
    const timeoutMs = parameters.durationMs("timeout", requestTimeoutMsMax, requestTimeoutMsMax);
    const pretty = parameters.flag("pretty");
    const part = parameters.choice("only", ["sql", "etcd", "all"], "all");
    if (this.#isLoading) throw busy();
    this.#isLoading = true;
    let path: string | null = null;
    try {
      path = await this.#scratch.nextPath();
      invariant(!("body" in incoming), "a load is no hot route");
      const size = await this.#scratch.write(path, this.#bodyOf(incoming));
      // The socket is idle while the nodes install the database. Each step of that has its own deadline.
      incoming.socket.setTimeout(0);
      const isDatabase = await this.#isDatabase(path);
      const { bodyBytesMax } = this.#limits;
      if (!isDatabase && (kind !== "any" || part === "etcd" || size > bodyBytesMax))
        throw notLoadable(bodyBytesMax);
      const format = { associative: false, blobArray: false, pretty, seconds: undefined };
      const encode = (results: CommandResult) => encodeResults(results, format, this.#clock);
      if (!isDatabase) return await encode(await this.#runScript(path, size, timeoutMs));
      const only = part === "all" ? undefined : part;
      const loaded = await this.#database.load(path, {
        isAdded: kind === "addition",
        only,
        admitKeys: keySpace.admit,
      });
      const rowsAffected = loaded.rows ?? 0;
      if (loaded.keys === null && !keySpace.isInUse())
        return await encode([{ kind: "changed", lastInsertId: 0, rowsAffected }]);
      return `${JSON.stringify({ results: [{ rows_affected: rowsAffected }], loaded }, null, pretty ? 4 : 0)}\n`;
    } finally {
      this.#isLoading = false;
      if (path !== null) await this.#scratch.remove(path);
    }
  }

  async *#bodyOf(incoming: IncomingMessage): AsyncGenerator<Uint8Array, void, undefined> {
    const { graceMs, bytesPerSecondMin } = this.#pace;
    const startMs = this.#clock.nowMs();
    const { socket } = incoming;
    const bytesBefore = socket.bytesRead;
    try {
      for await (const piece of await unpack(incoming)) {
        const mustHaveMs = graceMs + ((socket.bytesRead - bytesBefore) * 1_000) / bytesPerSecondMin;
        if (this.#clock.nowMs() - startMs > mustHaveMs) throw tooSlow();
        yield piece;
      }
    } catch (cause) {
      if (isTrivetError(cause)) throw cause;
      const message = "The upload was interrupted or is not valid gzip.";
      throw new TrivetError("client-gone", `${message} Nothing was changed.`, { cause });
    }
  }

  async #isDatabase(path: string): Promise<boolean> {
    const head = await this.#scratch.read(path, DATABASE_HEAD.length);
    return head.toString("latin1") === DATABASE_HEAD;
  }

  async #runScript(path: string, size: number, timeoutMs: number): Promise<CommandResult> {
    const text = await this.#scratch.read(path, size);
    const statements = splitScript(decodeScript(text)).map((sql) => ({ sql, parameters: [] }));
    return this.#sql.execute(statements, { transaction: true, timeoutMs });
  }
}

/** Returns the body, decompressed if it is gzipped. Stopping early leaves the connection open, so the client still gets a response. */
async function unpack(incoming: IncomingMessage): Promise<AsyncIterable<Uint8Array>> {
  const sent = (): AsyncIterable<Uint8Array> => incoming.iterator({ destroyOnReturn: false });
  for await (const piece of sent()) {
    incoming.unshift(piece);
    if (!GZIP_HEAD.every((byte, at) => piece[at] === byte)) break;
    // An error destroys both streams and is thrown to the reader of the result.
    return pipeline(Readable.from(sent(), { objectMode: false }), createGunzip(), () => undefined);
  }
  return sent();
}

function busy(): TrivetError {
  return new TrivetError("busy", "Another load is in progress on this node. Try again later.");
}

function tooSlow(): TrivetError {
  return new TrivetError("slow-request", "Timed out: the upload was too slow. Nothing was changed.");
}

function notLoadable(bytesMax: number): TrivetError {
  return new TrivetError(
    "not-a-database",
    `The file is not a SQLite database. Nothing was changed. If it is SQL, use /db/load (up to ${bytesMax} bytes). If it is larger: ${LOAD_AS_DATABASE}`,
  );
}
