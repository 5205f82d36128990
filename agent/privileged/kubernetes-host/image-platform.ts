import { Readable } from "node:stream";
import { text } from "node:stream/consumers";
import { createTarDecoder } from "modern-tar";
import { type JsonObject, parseJsonObject } from "../../platform/encoding/codec.ts";
import { ARCHITECTURE } from "../../protocol/artifacts/artifact-policy.ts";

/** Without this flag, `ctr` also wants the 32-bit image that an index names, although that has rarely been pulled. */
export const OWN_PLATFORM = [`--platform=linux/${ARCHITECTURE}`];
/** The 32-bit architecture that this box runs too. `ctr` unpacks such an image only if it has no index. */
const NARROW = ARCHITECTURE === "amd64" ? "386" : "arm";
const JSON_BYTES_MAX = 1024 * 1024;

/**
 * Resolves with the flags with which `ctr` can import an archive. Rejects if it is for other machines, because `ctr` would first take the
 * tags from the images that work, and then fail without saying why.
 */
export async function choosePlatform(tar: Readable): Promise<readonly string[]> {
  // The configs tell what is in the archive. An index also names the platforms that are not.
  const found = new Set<unknown>();
  let hasIndex = false;
  try {
    for await (const [name, json] of readJsonFiles(tar)) {
      if ("rootfs" in json && json["architecture"] !== "unknown") found.add(json["architecture"]);
      hasIndex ||= "manifests" in json && name.includes("blobs/");
    }
  } catch {
    // The archive is damaged, and ctr will say how.
    return [];
  }
  if (found.has(ARCHITECTURE)) return hasIndex ? OWN_PLATFORM : [];
  if (found.size === 0 || (found.has(NARROW) && !hasIndex)) return [];
  throw new Error(
    `the archive is for ${[...found].join(" and ")}, but this box is ${ARCHITECTURE}; build the image for linux/${ARCHITECTURE}`,
  );
}

/** Yields an empty object for a small file that is not JSON. */
async function* readJsonFiles(tar: Readable): AsyncIterable<readonly [name: string, json: JsonObject]> {
  const entries = (Readable.toWeb(tar) as ReadableStream<Uint8Array>).pipeThrough(createTarDecoder());
  for await (const { header, body } of entries) {
    if (header.size > JSON_BYTES_MAX) await body.cancel();
    else yield [header.name, parseJsonObject(await text(body)) ?? {}];
  }
}
