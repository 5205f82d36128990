import { createReadStream } from "node:fs";
import { stat } from "node:fs/promises";
import type { IncomingMessage, ServerResponse } from "node:http";
import { pipeline } from "node:stream/promises";
import { unlessMissing } from "../../platform/files/directory.ts";
import type { BackupPath } from "../gate/backup-path.ts";
import { Refusal, type StoredFile, type StoredRepository } from "./stored-repository.ts";

const LISTING_TYPE = "application/vnd.x.restic.rest.v2";
const LISTING_PIECE_LENGTH = 16 * 1024;

/**
 * Serves one request of restic's REST protocol, version 2. nginx has already checked that the login may make it, and sends a site's quota
 * in a header. There are two additions: a listing gives each file's `arrivedMs`, and its headers say how much room the site has left, and
 * how long ago the repository was pruned.
 */
export async function serve(
  repository: StoredRepository,
  { type, name, untilMs }: BackupPath,
  request: IncomingMessage,
  response: ServerResponse,
): Promise<void> {
  const { method, headers } = request;
  const quotaBytes = headers["trivet-quota"] === "none" ? null : Number(headers["trivet-quota"]) || 0;
  if (type === null) {
    if (method !== "POST") throw new Refusal(405, "Method Not Allowed");
    await repository.create();
    return void response.end();
  }
  if (type === "pruned") {
    if (method !== "POST" || quotaBytes !== null) throw new Refusal(403, "Forbidden");
    await repository.markPruned();
    return void response.end();
  }
  if (type !== "config" && name === null) {
    if (method !== "GET") throw new Refusal(405, "Method Not Allowed");
    const room = quotaBytes === null ? null : await repository.room(quotaBytes);
    response.writeHead(200, {
      "content-type": LISTING_TYPE,
      "trivet-unpruned-ms": await repository.unprunedMs(),
      ...(room && { "trivet-quota-left": room.quota, "trivet-disk-left": room.disk }),
    });
    return pipeline(toJson(repository.list(type), untilMs), response);
  }
  if (method === "GET" || method === "HEAD")
    return sendFile(repository.pathOf({ type, name }), request, response);
  if (method === "DELETE") await repository.remove({ type, name });
  else if (method !== "POST") throw new Refusal(405, "Method Not Allowed");
  else if (headers["content-length"] === undefined) throw new Refusal(411, "Length Required");
  else {
    // After a failed write, the connection must stay open for the response.
    const body = request.iterator({ destroyOnReturn: false });
    await repository.add({ type, name }, { body, bytes: Number(headers["content-length"]), quotaBytes });
  }
  response.end();
}

async function* toJson(files: AsyncIterable<StoredFile>, untilMs: number): AsyncGenerator<string> {
  let text = "[";
  let separator = "";
  for await (const file of files) {
    if (file.arrivedMs > untilMs) continue;
    text += separator + JSON.stringify(file);
    separator = ",";
    if (text.length < LISTING_PIECE_LENGTH) continue;
    yield text;
    text = "";
  }
  yield `${text}]`;
}

async function sendFile(path: string, { method, headers }: IncomingMessage, response: ServerResponse) {
  const { size } = (await unlessMissing(stat(path))) ?? {};
  if (size === undefined) throw new Refusal(404, "Not Found");
  const [isRange, first = 0, last] = /^bytes=(\d+)-(\d+)?$/.exec(headers.range ?? "") ?? [];
  const start = Number(first);
  const end = Math.min(Number(last ?? size), size - 1);
  if (start > end && size > 0) throw new Refusal(416, "Range Not Satisfiable");
  const isPartial = isRange !== undefined && size > 0;
  response.writeHead(isPartial ? 206 : 200, {
    "content-length": isPartial ? end - start + 1 : size,
    ...(isPartial && { "content-range": `bytes ${start}-${end}/${size}` }),
  });
  if (method === "HEAD" || size === 0) response.end();
  else await pipeline(createReadStream(path, { start, end }), response);
}
