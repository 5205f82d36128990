import { isUtf8 } from "node:buffer";
import { createHash } from "node:crypto";
import { createReadStream, createWriteStream } from "node:fs";
import { rename, rm, stat } from "node:fs/promises";
import { basename } from "node:path";
import { Readable } from "node:stream";
import { buffer } from "node:stream/consumers";
import { pipeline } from "node:stream/promises";
import { createTarDecoder, createTarPacker, type ParsedTarEntry, type TarPackController } from "modern-tar";
import * as v from "valibot";
import { integer, object, type Parsed, parse, text } from "../../core/config/schema.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { formatSignature, parseSignature, SIGNATURES_MAX, type Signature } from "../keys/signature.ts";

/**
 * An artifact is a tar file that contains exactly `manifest.json`, `manifest.sig` (one signature per line) and the files listed in the
 * manifest, in that order. A reader can therefore check the signatures before it accepts any file.
 */

/** The kinds of artifact that are built from files. */
export const KINDS = ["packages", "system"] as const;
/**
 * The name and the kind of the one artifact without files. It tells a box to install its distribution's security updates. Its version is
 * the time at which it was built, in a form that sorts as text.
 */
export const PATCHES = "patches";
const FORMAT = 1;
const MANIFEST_BYTES_MAX = 64 * 1024;
const FILES_MAX = 64;
/** Names end up in environment variables, paths and logs, so they must not contain characters that are special there. */
const PLAIN = /^[A-Za-z0-9][A-Za-z0-9._+~,-]{0,99}$/;
export const SHA256 = /^[0-9a-f]{64}$/;

const PLAIN_TEXT = text("1 to 100 letters, digits or . _ + ~ , - and start with a letter or digit", PLAIN);

const ARTIFACT_FILE = object({
  /** The file name, without a directory. */
  name: PLAIN_TEXT,
  bytes: integer(0),
  sha256: text("64 hex digits", SHA256),
});
type ArtifactFile = Parsed<typeof ARTIFACT_FILE>;

/** Describes an artifact's contents and target boards. The signatures cover the manifest, which covers the files through their hashes. */
const MANIFEST = object({
  /** The name of the software, such as `shop-app`. */
  name: PLAIN_TEXT,
  version: PLAIN_TEXT,
  /** The installer's hooks tell by this how to install it. */
  kind: v.picklist([...KINDS, PATCHES]),
  /** Determines the order of releases that have the same name. By default it is the build time, in Unix seconds. */
  number: integer(0),
  /** This release can be installed only over a release whose `number` is at least this value. */
  after: integer(0),
  /** True if the pods must move to other boxes before the installation. */
  drain: v.boolean(),
  /** The supported boards, as `boardNames` lists them. Empty means any board. */
  compatible: v.array(PLAIN_TEXT),
  files: v.pipe(
    v.array(ARTIFACT_FILE),
    v.maxLength(FILES_MAX, `must list at most ${FILES_MAX} files`),
    v.check(
      (files) => new Set(files.map(({ name }) => name)).size === files.length,
      "must not list a name twice",
    ),
  ),
});
export type Manifest = Parsed<typeof MANIFEST>;

/** Throws `refused`. */
function parseManifest(bytes: Uint8Array): Manifest {
  const manifest = isUtf8(bytes) ? parseJsonObject(bytes) : null;
  if (manifest === null) throw unusable("the manifest is not a valid JSON object");
  const { format } = manifest;
  if (format !== FORMAT)
    throw unusable(
      `manifest format ${JSON.stringify(format)} is not supported (expected ${FORMAT}). Upgrade Trivet`,
    );
  const parsed = parse(MANIFEST, manifest, (faults) => unusable(`in the manifest, ${faults}`));
  const isPatches = parsed.kind === PATCHES;
  if (isPatches !== (parsed.name === PATCHES))
    throw unusable(`the name ${PATCHES} is reserved for trivet update patch`);
  if (isPatches !== (parsed.files.length === 0))
    throw unusable(`the manifest must list ${isPatches ? "no files" : "at least one file"}`);
  return parsed;
}

function unusable(reason: string, cause?: unknown): TrivetError {
  return new TrivetError("refused", `Invalid artifact: ${reason}.`, { cause });
}

/** Passes `body` through, and throws `refused` at the end if its hash does not match the manifest. */
async function* checkedBody(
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

const MANIFEST_ENTRY = "manifest.json";
const SIGNATURES_ENTRY = "manifest.sig";
const SIGNATURES_BYTES_MAX = 4 * 1024;

export interface Artifact {
  /** The bytes that the signatures cover. */
  readonly manifestBytes: Uint8Array;
  readonly signatures: readonly Signature[];
  /**
   * Iterates over the files in order, and can be used only once. Read each body to its end, because its hash is checked only there: a
   * mismatch with the manifest throws `refused`. The artifact is fully validated only when the iteration has finished.
   */
  files(): AsyncIterable<{ readonly file: ArtifactFile; readonly body: AsyncIterable<Uint8Array> }>;
}

export interface OpenArtifact extends Artifact {
  readonly manifest: Manifest;
}

/** Reads the manifest and the signatures, without verifying them. Throws `refused`. */
export async function openArtifact(source: Readable): Promise<OpenArtifact> {
  const entries = tarEntries(source);
  const manifestBytes = await readSmall(await nextEntry(entries, MANIFEST_ENTRY), MANIFEST_BYTES_MAX);
  const signatures = parseSignatures(
    await readSmall(await nextEntry(entries, SIGNATURES_ENTRY), SIGNATURES_BYTES_MAX),
  );
  const manifest = parseManifest(manifestBytes);
  return {
    manifest,
    manifestBytes,
    signatures,
    async *files() {
      for (const file of manifest.files) {
        const entry = await nextEntry(entries, file.name);
        if (entry.header.size !== file.bytes)
          throw unusable(`the size of ${file.name} does not match the manifest`);
        yield { file, body: checkedBody(file, entry.body) };
      }
      if (!(await entries.next()).done)
        throw unusable("the archive contains files that are not in the manifest");
    },
  };
}

/** Reads all files of the artifact, which verifies their checksums. Rejects with `refused`. */
export async function verifyFiles(artifact: Artifact): Promise<void> {
  for await (const { body } of artifact.files()) for await (const _ of body);
}

async function* tarEntries(source: Readable): AsyncGenerator<ParsedTarEntry, void> {
  const decoder = createTarDecoder({ strict: true });
  try {
    yield* (Readable.toWeb(source) as ReadableStream<Uint8Array>).pipeThrough(decoder);
  } catch (error) {
    if (error instanceof TrivetError) throw error;
    throw unusable(`truncated or corrupt tar file (${messageOf(error)})`, error);
  }
}

async function nextEntry(
  entries: AsyncGenerator<ParsedTarEntry, void>,
  expected: string,
): Promise<ParsedTarEntry> {
  const { value: entry } = await entries.next();
  if (entry?.header.name === expected && entry.header.type === "file") return entry;
  throw unusable(
    `expected ${expected}, found ${entry === undefined ? "the end of the archive" : JSON.stringify(entry.header.name)}`,
  );
}

async function readSmall({ header, body }: ParsedTarEntry, bytesMax: number): Promise<Buffer> {
  if (header.size > bytesMax) throw unusable(`${header.name} exceeds the limit of ${bytesMax} bytes`);
  return buffer(body);
}

function parseSignatures(bytes: Uint8Array): readonly Signature[] {
  const lines = Buffer.from(bytes).toString("latin1").split("\n").filter(Boolean);
  if (lines.length > SIGNATURES_MAX) throw unusable(`more than ${SIGNATURES_MAX} signatures`);
  return lines.map((line) => {
    const signature = parseSignature(line);
    if (signature === null) throw unusable("malformed signature");
    return signature;
  });
}

/** A fixed timestamp makes artifacts reproducible. */
const MADE_AT = new Date(0);

/** Writes the artifact to a temporary file, then renames it to `path`. */
export async function writeArtifact(path: string, artifact: Artifact): Promise<void> {
  const unfinished = `${path}.new`;
  const { readable, controller } = createTarPacker();
  const packed = pack(controller, artifact).catch((error: unknown) => {
    controller.error(error);
    throw error;
  });
  try {
    await Promise.all([packed, pipeline(readable, createWriteStream(unfinished))]);
    await rename(unfinished, path);
  } finally {
    await rm(unfinished, { force: true });
  }
}

async function pack(controller: TarPackController, artifact: Artifact): Promise<void> {
  const { manifestBytes, signatures } = artifact;
  await addEntry(controller, MANIFEST_ENTRY, manifestBytes.length, [manifestBytes]);
  const signed = Buffer.from(signatures.map((signature) => `${formatSignature(signature)}\n`).join(""));
  await addEntry(controller, SIGNATURES_ENTRY, signed.length, [signed]);
  for await (const { file, body } of artifact.files())
    await addEntry(controller, file.name, file.bytes, body);
  controller.finalize();
}

async function addEntry(
  controller: TarPackController,
  name: string,
  size: number,
  body: AsyncIterable<Uint8Array> | Iterable<Uint8Array>,
): Promise<void> {
  const writer = controller.add({ name, size, mode: 0o644, mtime: MADE_AT }).getWriter();
  for await (const chunk of body) await writer.write(chunk);
  await writer.close();
}

/** Builds an unsigned artifact from the files at `paths`. Throws `refused` if boxes would reject it. */
export async function buildArtifact(
  description: Omit<Manifest, "files">,
  paths: readonly string[],
): Promise<Artifact> {
  const files: ArtifactFile[] = [];
  for (const path of paths) files.push(await describeFile(path));
  const manifestBytes = Buffer.from(
    `${JSON.stringify({ format: FORMAT, ...description, files }, null, 2)}\n`,
  );
  parseManifest(manifestBytes);
  return {
    manifestBytes,
    signatures: [],
    async *files() {
      for (const [nth, file] of files.entries())
        yield { file, body: checkedBody(file, createReadStream(paths[nth] ?? "")) };
    },
  };
}

async function describeFile(path: string): Promise<ArtifactFile> {
  const name = basename(path);
  if (!PLAIN.test(name))
    throw unusable(`the file name of ${path} may only contain letters, digits and . _ + ~ , -`);
  return { name, bytes: (await stat(path)).size, sha256: await hashFile(path) };
}

/** Resolves with the file's SHA-256 as 64 hex digits. */
export async function hashFile(path: string): Promise<string> {
  const hash = createHash("sha256");
  await pipeline(createReadStream(path), hash);
  return hash.digest("hex");
}
