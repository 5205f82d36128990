import { createReadStream } from "node:fs";
import { request } from "node:http";
import { pipeline, Readable } from "node:stream";
import { text } from "node:stream/consumers";
import { responseTo } from "../../platform/async/http-response.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { parseErrorCode } from "../../platform/errors.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { type InstallRequest, isTransaction, type Transaction } from "./transaction.ts";

/** systemd starts the installer on demand and at a low priority, so a busy box may take this long to respond. */
const RESPONSE_MS = 120_000;
/** An upload can take hours, because the installer first runs the `download-enter` hooks, and each hook may take an hour. */
const UPLOAD_MS = 6 * 3_600_000;
const RESPONSE_BYTES_MAX = 4 * 1024 * 1024;

/** The agent's client for `createInstallerServer`. Methods reject with the installer's error, or with `installer-unreachable`. */
export interface InstallerClient {
  /** Resolves with the current installation, or else the last one, or null. */
  transaction(): Promise<Transaction | null>;
  /** Uploads the artifact at `path`. The installation continues in the background. */
  install(path: string, request: Pick<InstallRequest, "id" | "sha256">): Promise<unknown>;
}

/** What the site's documents say now. */
interface Desired {
  /** See `InstallRequest`. */
  wanted(): InstallRequest["wanted"];
  /** The successions of the artifact key. The installer gets any new ones before the next request. */
  successions(): readonly string[];
}

export function installerAt(socketPath: string, desired?: Desired): InstallerClient {
  let delivered = "[]";
  const ask = async (path: string, upload?: string): Promise<Transaction> => {
    const successions = JSON.stringify(desired?.successions() ?? []);
    if (successions !== delivered) await call(socketPath, "/successions", Readable.from([successions]));
    delivered = successions;
    const body = await call(socketPath, path, upload === undefined ? undefined : createReadStream(upload));
    if (isTransaction(body)) return body;
    throw new TrivetError("internal", "The installer's response is not a transaction.");
  };
  return {
    transaction: () =>
      ask("/transaction").catch((error: unknown) => {
        if (isTrivetError(error, "not-found")) return null;
        throw error;
      }),
    install: (path, { id, sha256 }) => {
      const names = desired?.wanted();
      return ask(`/artifact?id=${id}&sha256=${sha256}${names ? `&wanted=${names.join()}` : ""}`, path);
    },
  };
}

async function call(socketPath: string, path: string, upload?: Readable): Promise<unknown> {
  const signal = AbortSignal.timeout(path.startsWith("/artifact") ? UPLOAD_MS : RESPONSE_MS);
  // `agent: false` disables keep-alive, because an open connection would keep the installer running.
  const sent = request({ socketPath, path, method: upload ? "POST" : "GET", agent: false, signal });
  // Errors here can be ignored, since they also make the request or its response fail.
  if (upload) pipeline(upload, sent, () => undefined);
  else sent.end();
  const body = await responseTo(sent, RESPONSE_BYTES_MAX)
    .then(text)
    .then(parseJsonObject, (cause: unknown) => {
      const message = `cannot reach the installer (${messageOf(cause)}). See: systemctl status trivet-update.socket`;
      throw new TrivetError("installer-unreachable", message, { cause });
    });
  if (body !== null && !("code" in body)) return body;
  throw new TrivetError(parseErrorCode(String(body?.["code"])), String(body?.["error"]));
}
