import { createHash } from "node:crypto";
import { TrivetError } from "../../platform/trivet-error.ts";

/** Describes an artifact's contents and target boards. The signatures cover the manifest, which covers the files through their hashes. */
export interface Manifest {
  /** The name of the software, such as `shop-app`. */
  readonly name: string;
  readonly version: string;
  /** The supported boards, as named in the device tree (`raspberrypi,4-model-b`) or in `/etc/trivet/board`. Empty means any board. */
  readonly compatible: readonly string[];
  readonly files: readonly ArtifactFile[];
}

export interface ArtifactFile {
  /** The file name, without a directory. */
  readonly name: string;
  readonly bytes: number;
  /** 64 hex digits. */
  readonly sha256: string;
}

const FORMAT = 1;
export const MANIFEST_BYTES_MAX = 64 * 1024;
const FILES_MAX = 64;
/** Names end up in environment variables, paths and logs, so they must not contain characters that are special there. */
const PLAIN = /^[A-Za-z0-9][A-Za-z0-9._+~,-]{0,99}$/;
const SHA256 = /^[0-9a-f]{64}$/;

export function isPlainName(value: unknown): value is string {
  return typeof value === "string" && PLAIN.test(value);
}

export function encodeManifest(manifest: Manifest): Buffer {
  return Buffer.from(`${JSON.stringify({ format: FORMAT, ...manifest }, null, 2)}\n`);
}

/** Throws `artifact-unusable`. */
export function parseManifest(bytes: Uint8Array): Manifest {
  const found = fieldsOf(parseJson(bytes));
  const { format, name, version, compatible, files } = found;
  if (format !== FORMAT)
    throw unusable(
      `manifest format ${JSON.stringify(format)} is not supported (expected ${FORMAT}). Upgrade Trivet`,
    );
  if (!isPlainName(name) || !isPlainName(version))
    throw unusable("the name or version is missing or invalid");
  if (!Array.isArray(compatible) || !compatible.every(isPlainName))
    throw unusable("the list of compatible boards is missing or invalid");
  if (!Array.isArray(files) || files.length === 0 || files.length > FILES_MAX)
    throw unusable(`the manifest must list 1 to ${FILES_MAX} files`);
  const parsed = files.map(parseFile);
  if (new Set(parsed.map((file) => file.name)).size < parsed.length)
    throw unusable("two files have the same name");
  return { name, version, compatible, files: parsed };
}

/** Creates an `artifact-unusable` error. */
export function unusable(reason: string, cause?: unknown): TrivetError {
  return new TrivetError("artifact-unusable", `Invalid artifact: ${reason}.`, { cause });
}

function parseJson(bytes: Uint8Array): unknown {
  try {
    return JSON.parse(new TextDecoder("utf-8", { fatal: true }).decode(bytes));
  } catch (error) {
    throw unusable("the manifest is not valid JSON", error);
  }
}

function parseFile(value: unknown): ArtifactFile {
  const { name, bytes, sha256 } = fieldsOf(value);
  if (!isPlainName(name)) throw unusable("the manifest contains an invalid file name");
  if (!Number.isSafeInteger(bytes) || Number(bytes) < 0)
    throw unusable(`the manifest has no valid size for ${name}`);
  if (typeof sha256 !== "string" || !SHA256.test(sha256))
    throw unusable(`the manifest has no valid SHA-256 for ${name}`);
  return { name, bytes: Number(bytes), sha256 };
}

function fieldsOf(value: unknown): Readonly<Record<string, unknown>> {
  if (typeof value !== "object" || value === null || Array.isArray(value))
    throw unusable("expected a JSON object in the manifest");
  return value as Readonly<Record<string, unknown>>;
}

/** Passes `body` through, and throws `artifact-unusable` at the end if its hash does not match the manifest. */
export async function* checkedBody(
  file: ArtifactFile,
  body: AsyncIterable<Uint8Array>,
): AsyncGenerator<Uint8Array, void> {
  const hash = createHash("sha256");
  for await (const chunk of body) {
    hash.update(chunk);
    yield chunk;
  }
  if (hash.digest("hex") !== file.sha256) throw unusable(`checksum mismatch for ${file.name}`);
}
