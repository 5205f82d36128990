import type { IncomingHttpHeaders } from "node:http";
import { text as readText } from "node:stream/consumers";
import { AwsV4Signer } from "aws4fetch";
import * as v from "valibot";
import { responseTo } from "../../platform/async/http-response.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { startRequest } from "../link/broker-stream.ts";
import type { RepositoryAccess } from "./restic.ts";

/** Reaches a repository's files without restic, which does not tell when they arrived, and retries for a minute before it reports a fault. */

const REQUEST_MS = 120_000;
const RESPONSE_BYTES_MAX = 32 * 1024 * 1024;
/** S3 lists 1,000 files on a page. */
const PAGES_MAX = 300;
const FILE_NAME = /^[0-9a-f]{64}$/;
const REST_LISTING = v.array(v.object({ name: v.string(), arrivedMs: v.number() }));

export interface Listing {
  readonly files: readonly { readonly name: string; readonly arrivedMs: number }[];
  /** The server's time, rounded down to a second. */
  readonly nowMs: number;
  /** The bytes that the site may still add, within its quota and on the server's disk. Infinity if the server does not say. */
  readonly room: { readonly quota: number; readonly disk: number };
  /** The time since the repository was pruned or created, or null if the server does not say. */
  readonly unprunedMs: number | null;
}

/** Lists one of a repository's directories, such as `snapshots`. It is empty if there is no such repository. Rejects with `backup-failed`. */
export async function listFiles(
  access: RepositoryAccess,
  type: string,
  signal: AbortSignal,
): Promise<Listing> {
  const { files, headers } = await (access.protocol === "rest" ? listRest : listBucket)(access, type, signal);
  const left = (what: string) => Number(headers[`trivet-${what}-left`] ?? Infinity);
  return {
    files: files.filter(
      ({ name, arrivedMs }) => FILE_NAME.test(name) && !Number.isNaN(new Date(arrivedMs).getTime()),
    ),
    nowMs: Date.parse(headers.date ?? "") || Date.now(),
    room: { quota: left("quota"), disk: left("disk") },
    unprunedMs: "trivet-unpruned-ms" in headers ? Number(headers["trivet-unpruned-ms"]) : null,
  };
}

/** `path` is relative to the repository. Rejects with `backup-failed`. */
export async function hasFile(access: RepositoryAccess, path: string, signal: AbortSignal): Promise<boolean> {
  return (await send(access, "HEAD", urlOf(access, path), signal)).isFound;
}

/** Does nothing if there is no such file. Rejects with `backup-failed`. */
export async function removeFile(access: RepositoryAccess, path: string, signal: AbortSignal): Promise<void> {
  // On S3, restic spreads the packs over 256 directories.
  const stored = access.protocol === "s3" ? path.replace(/^data\/(..)/, "data/$1/$1") : path;
  await send(access, "DELETE", urlOf(access, stored), signal);
}

/** Tells the fleet's server that the repository has been pruned. Rejects with `backup-failed`. */
export async function markPruned(access: RepositoryAccess, signal: AbortSignal): Promise<void> {
  await send(access, "POST", urlOf(access, "pruned"), signal);
}

async function listRest(access: RepositoryAccess, type: string, signal: AbortSignal) {
  const { body, headers } = await send(access, "GET", urlOf(access, `${type}/`), signal);
  try {
    return { files: v.parse(REST_LISTING, JSON.parse(body)), headers };
  } catch (cause) {
    throw failure(access, "did not respond with a list of files", cause);
  }
}

/** https://docs.aws.amazon.com/AmazonS3/latest/API/API_ListObjectsV2.html */
async function listBucket(access: RepositoryAccess, type: string, signal: AbortSignal) {
  const { origin, pathname } = urlOf(access, `${type}/`);
  const [, bucket, ...prefix] = pathname.split("/");
  const url = new URL(`${origin}/${bucket}?list-type=2&prefix=${prefix.join("%2F")}`);
  const field = (xml: string, name: string) => new RegExp(`<${name}>([^<]*)<`).exec(xml)?.[1] ?? "";
  const files: Listing["files"][number][] = [];
  for (let page = 0; page < PAGES_MAX; page++) {
    const { body, headers } = await send(access, "GET", url, signal);
    if (!body.includes("<ListBucketResult")) throw failure(access, "did not respond as S3 does");
    for (const entry of body.split("<Contents>").slice(1))
      files.push({
        name: field(entry, "Key").replace(/.*\//, ""),
        arrivedMs: Date.parse(field(entry, "LastModified")),
      });
    if (field(body, "IsTruncated") !== "true") return { files, headers };
    url.searchParams.set("continuation-token", field(body, "NextContinuationToken"));
  }
  throw failure(access, `lists too many files in ${type}/`);
}

/** Returns a file's URL, without the login. */
function urlOf({ url }: RepositoryAccess, path: string): URL {
  const { origin, pathname } = new URL(url);
  return new URL(`${origin}${pathname.replace(/\/?$/, "/")}${path}`);
}

async function send(
  access: RepositoryAccess,
  method: "GET" | "HEAD" | "POST" | "DELETE",
  url: URL,
  stop: AbortSignal,
): Promise<{ readonly isFound: boolean; readonly body: string; readonly headers: IncomingHttpHeaders }> {
  const deadline = AbortSignal.timeout(REQUEST_MS);
  const signal = AbortSignal.any([stop, deadline]);
  const exchange = async () => {
    const request = await startRequest(url, access, {
      method,
      headers: await logIn(access, method, url),
      signal,
    });
    const response = await responseTo(request.end(), RESPONSE_BYTES_MAX);
    const body = await readText(response).finally(() => request.destroy());
    return { status: response.statusCode ?? 0, headers: response.headers, body };
  };
  const { status, headers, body } = await exchange().catch((cause: unknown) => {
    stop.throwIfAborted();
    const why = deadline.aborted ? `no response within ${REQUEST_MS / 1_000} s` : messageOf(cause);
    throw failure(access, `is unreachable: ${why}`, cause);
  });
  if (status === 200 || status === 204 || (status === 404 && method !== "GET"))
    return { isFound: status !== 404, body, headers };
  const code = /<Code>(\w{1,64})</.exec(body)?.[1];
  const what = status === 401 || status === 403 ? "refuses the login" : "has failed";
  const advice =
    access.protocol === "s3"
      ? "Check the bucket's URL and its policy"
      : "Check that it has the fleet's current server/ directory, and run install.sh there";
  throw failure(access, `${what} (HTTP ${status}${code ? `, ${code}` : ""}). ${advice}`);
}

async function logIn(access: RepositoryAccess, method: string, url: URL): Promise<Record<string, string>> {
  const { username, password, searchParams } = new URL(access.url);
  const user = decodeURIComponent(username);
  const secret = decodeURIComponent(password);
  if (access.protocol === "rest")
    return { authorization: `Basic ${Buffer.from(`${user}:${secret}`).toString("base64")}` };
  const region = searchParams.get("region");
  const { headers } = await new AwsV4Signer({
    method,
    url: url.href,
    service: "s3",
    accessKeyId: user,
    secretAccessKey: secret,
    ...(region !== null && { region }),
  }).sign();
  return Object.fromEntries(headers);
}

/** `what` completes a sentence about the server. */
export function failure({ url }: RepositoryAccess, what: string, cause?: unknown): TrivetError {
  return new TrivetError("backup-failed", `The backup server ${new URL(url).host} ${what}.`, { cause });
}
