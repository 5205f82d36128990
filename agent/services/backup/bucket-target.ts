import { createHash } from "node:crypto";
import { once } from "node:events";
import { createReadStream } from "node:fs";
import { pipeline } from "node:stream";
import { text as readText } from "node:stream/consumers";
import { createGzip } from "node:zlib";
import { AwsV4Signer } from "aws4fetch";
import type { Settings } from "../../core/config/settings.ts";
import type { ObjectsService } from "../../core/datastore/objects-service.ts";
import type { DatabaseService } from "../../core/datastore/sql-service.ts";
import type { AgentStatus } from "../../core/status/agent-status.ts";
import type { Context } from "../../platform/async/context.ts";
import { responseTo } from "../../platform/async/http-response.ts";
import { type Clock, formatTimeStamp } from "../../platform/clock.ts";
import { json, object, text, uint } from "../../platform/encoding/codec.ts";
import type { Scratch } from "../../platform/files/scratch-directory.ts";
import { invariant } from "../../platform/invariant.ts";
import type { MetricsText } from "../../platform/text/metrics-text.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { startRequest } from "../fleet/broker-stream.ts";
import { encryptAge } from "./encryption.ts";
import type { BackupReport, BackupTarget } from "./scheduled-backups.ts";

/** This object records the last upload, so that the schedule survives a leader change. Its `to` field is a hash of the bucket and the age key. */
const LAST_UPLOAD = { kind: "backup", namespace: "", name: "offsite" } as const;
const LAST_UPLOAD_BODY = json(object({ atMs: uint, to: text, name: text }));
const TIMEOUT = { timeoutMs: 60_000 };
/** An upload fails if the server neither reads more of it nor completes its response for this long. */
const STALL_MS = 120_000;
/** How long to wait for "100 Continue" before sending the body anyway. A proxy may ignore `Expect` (RFC 9110, section 10.1.1). */
const CONTINUE_MS = 10_000;
const RESPONSE_BYTES_MAX = 64 * 1024;

interface BucketTargetOptions extends Omit<Context, "random"> {
  /** These settings are read on each use, because they may change. */
  readonly settings: Pick<Settings, "backupTo" | "backupRecipient" | "cluster">;
  readonly database: Pick<DatabaseService, "backUp">;
  readonly objects: Pick<ObjectsService, "get" | "write">;
  readonly scratch: Scratch;
  readonly status: () => AgentStatus;
  /** Returns the proxy through which the site reaches its fleet's broker, or null. */
  readonly proxy: () => string | null;
}

/**
 * On the leader, uploads a compressed and encrypted backup to an S3 bucket. Each backup is a single PUT under a new name, so
 * the credentials need no permission to list, read or delete. A stolen box therefore cannot remove backups. It cannot decrypt them either,
 * because it has only the public key.
 */
export class BucketTarget implements BackupTarget {
  readonly verb = "upload";
  /** The leader and the settings may change at any time. */
  readonly sleepMsMax = 10_000;
  /** Retries back off this far, because each attempt may send the whole database over a metered link. */
  readonly retryMsMax = 4 * 3_600_000;
  readonly #options: BucketTargetOptions;

  constructor(options: BucketTargetOptions) {
    this.#options = options;
  }

  get destination(): string | null {
    const { backupTo, backupRecipient } = this.#options.settings;
    if (backupTo === null || backupRecipient === null) return null;
    return this.#options.status().raft.role === "leader" ? `${backupTo} ${backupRecipient}` : null;
  }

  metrics(text: MetricsText, { newestMs }: BackupReport): void {
    text.gauge(
      "trivet_backup_last_upload_timestamp_seconds",
      "Unix time of the site's latest upload to `backup-to`, or 0 if there is none.",
      (newestMs ?? 0) / 1_000,
    );
  }

  async findNewest(): Promise<number | null> {
    const found = await this.#options.objects.get(LAST_UPLOAD, { level: "applied", ...TIMEOUT });
    const last = found.object && LAST_UPLOAD_BODY.tryDecode(found.object.body);
    return last?.to === this.#hashSettings() ? last.atMs : null;
  }

  async backUp(): Promise<number> {
    const { settings, objects, clock, logger } = this.#options;
    const { backupTo, backupRecipient } = settings;
    invariant(
      backupTo !== null && backupRecipient !== null,
      "only a target with a destination gets a backup",
    );
    const [atMs, to] = [clock.wallMs(), this.#hashSettings()];
    const name = await this.#upload(new URL(backupTo), backupRecipient, atMs);
    const body = LAST_UPLOAD_BODY.encode({ atMs, to, name });
    await objects.write([{ kind: "put", key: LAST_UPLOAD, body, revision: null }], TIMEOUT);
    logger.log("info", "Uploaded a backup.", { name });
    return atMs;
  }

  #hashSettings(): string {
    const { backupTo, backupRecipient } = this.#options.settings;
    // The URL is secret, and any client with the reader role can see the record. New credentials alone need no new upload.
    return createHash("sha256")
      .update(`${backupTo} ${backupRecipient}`.replace(/\/\/.*@/, "//"))
      .digest("hex");
  }

  /** Creates, encrypts and uploads one backup. Resolves with the name of the new file. */
  async #upload(bucket: URL, recipient: string, atMs: number): Promise<string> {
    const { database, scratch, settings, status, proxy, scope, clock } = this.#options;
    const [plain, encrypted] = [await scratch.nextPath(), await scratch.nextPath()];
    // The name includes the cluster id, to distinguish sites that share a bucket prefix, and a rebuilt site from its predecessor.
    const name = `${settings.cluster}-${formatTimeStamp(atMs)}-${status().cluster.id?.slice(0, 8)}.db.gz.age`;
    const url = `${bucket.origin}${bucket.pathname.replace(/\/?$/, "/")}${name}`;
    try {
      await database.backUp(plain, { format: "database", level: "linearizable", ...TIMEOUT });
      // S3 needs the length and the hash in advance, so the file is encrypted before the upload begins.
      const bytes = await scratch.write(encrypted, encryptAge(recipient, readGzipped(plain)));
      await scratch.remove(plain);
      await putObject(
        url,
        bucket,
        { path: encrypted, bytes },
        { proxy: proxy(), signal: scope.signal, clock },
      );
      return name;
    } finally {
      await Promise.all([plain, encrypted].map((path) => scratch.remove(path)));
    }
  }
}

/** Opens the file only when the first piece is requested. A stream that is never read would keep the deleted file's disk space in use. */
async function* readGzipped(path: string): AsyncGenerator<Buffer> {
  yield* pipeline(createReadStream(path), createGzip(), () => undefined);
}

/** Uploads a file with AWS Signature Version 4. The server checks the signed hash, so a success means that it has the whole file. */
export async function putObject(
  url: string,
  login: URL,
  file: { readonly path: string; readonly bytes: number },
  {
    proxy,
    signal,
    clock,
  }: { readonly proxy: string | null; readonly signal: AbortSignal; readonly clock: Pick<Clock, "wallMs"> },
): Promise<void> {
  const [sha256, md5] = [createHash("sha256"), createHash("md5")];
  for await (const piece of createReadStream(file.path)) for (const hash of [sha256, md5]) hash.update(piece);
  const region = login.searchParams.get("region");
  const signed = await new AwsV4Signer({
    method: "PUT",
    url,
    service: "s3",
    datetime: formatTimeStamp(clock.wallMs()),
    // A bucket with Object Lock refuses an upload without Content-MD5.
    headers: { "x-amz-content-sha256": sha256.digest("hex"), "content-md5": md5.digest("base64") },
    accessKeyId: decodeURIComponent(login.username),
    secretAccessKey: decodeURIComponent(login.password),
    ...(region !== null && { region }),
  }).sign();
  // Let the server reject the request before the body is sent. A later rejection resets the connection, so its error message is lost.
  const expect = "100-continue";
  const headers = { ...Object.fromEntries(signed.headers), "content-length": file.bytes, expect };
  const request = await startRequest(
    new URL(url),
    { proxy, authorities: null },
    { method: "PUT", headers, signal },
  ).catch((cause: unknown) => {
    throw new TrivetError("backup-failed", `Cannot connect to ${login.host}: ${messageOf(cause)}.`, {
      cause,
    });
  });
  const stall = setTimeout(
    () => request.destroy(new Error(`${login.host} has not responded for ${STALL_MS / 1_000} s.`)),
    STALL_MS,
  );
  const responded = responseTo(request, RESPONSE_BYTES_MAX);
  const continued = once(request, "continue", { signal: AbortSignal.timeout(CONTINUE_MS) });
  const content = createReadStream(file.path).on("error", (error) => request.destroy(error));
  try {
    const isRefused = await Promise.race([
      responded.then(() => true),
      continued.then(
        () => false,
        () => false,
      ),
    ]);
    if (!isRefused) content.on("data", () => stall.refresh()).pipe(request);
    const response = await responded;
    // A captive portal or a web application may also respond with 200. S3 reads the whole body, and responds with a strong ETag.
    const isS3 = content.bytesRead === file.bytes && /^(?!W\/)./.test(response.headers.etag ?? "");
    if (response.statusCode === 200 && isS3) return;
    // The status is worth reporting even if the body is unreadable.
    const body = await readText(response).catch(() => "");
    const [, code = "no S3 error"] = /<Code>(\w+)</.exec(body) ?? [];
    throw new TrivetError(
      "backup-failed",
      `${login.host} responded with HTTP ${response.statusCode} (${code}). Check \`backup-to\`.`,
    );
  } finally {
    clearTimeout(stall);
    content.destroy();
    request.destroy();
  }
}
