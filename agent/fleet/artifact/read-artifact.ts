import { Readable } from "node:stream";
import { createTarDecoder, type ParsedTarEntry } from "modern-tar";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { parseSignature, SIGNATURES_MAX, type Signature } from "../signature.ts";
import {
  type ArtifactFile,
  checkedBody,
  MANIFEST_BYTES_MAX,
  type Manifest,
  parseManifest,
  unusable,
} from "./manifest.ts";

/**
 * An artifact is a tar file that contains exactly `manifest.json`, `manifest.sig` (one signature per line) and the files listed in the
 * manifest, in that order. A reader can therefore check the signatures before it accepts any file.
 */
export const MANIFEST_ENTRY = "manifest.json";
export const SIGNATURES_ENTRY = "manifest.sig";
const SIGNATURES_BYTES_MAX = 4 * 1024;

export interface Artifact {
  /** The bytes that the signatures cover. */
  readonly manifestBytes: Uint8Array;
  readonly signatures: readonly Signature[];
  /**
   * Iterates over the files in order, and can be used only once. Read each body to its end, where it throws `artifact-unusable` if it does
   * not match the manifest. The artifact is fully validated only when the iteration has finished.
   */
  files(): AsyncIterable<{ readonly file: ArtifactFile; readonly body: AsyncIterable<Uint8Array> }>;
}

export interface OpenArtifact extends Artifact {
  readonly manifest: Manifest;
}

/** Reads the manifest and the signatures, without verifying them. Throws `artifact-unusable`. */
export async function openArtifact(source: Readable): Promise<OpenArtifact> {
  const entries = tarEntries(source);
  const manifestBytes = await readSmall(await nextEntry(entries, MANIFEST_ENTRY), MANIFEST_BYTES_MAX);
  const signatures = parseSignatures(
    await readSmall(await nextEntry(entries, SIGNATURES_ENTRY), SIGNATURES_BYTES_MAX),
  );
  const manifest = parseManifest(manifestBytes);
  return {
    ...{ manifest, manifestBytes, signatures },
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

async function* tarEntries(source: Readable): AsyncGenerator<ParsedTarEntry, void> {
  const decoder = createTarDecoder({ strict: true });
  try {
    yield* Readable.toWeb(source).pipeThrough(decoder);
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
  const chunks: Uint8Array[] = [];
  for await (const chunk of body) chunks.push(chunk);
  return Buffer.concat(chunks);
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
