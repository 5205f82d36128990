import { createHash } from "node:crypto";
import { createReadStream, createWriteStream } from "node:fs";
import { rename, rm, stat } from "node:fs/promises";
import { basename } from "node:path";
import { pipeline } from "node:stream/promises";
import { createTarPacker, type TarPackController } from "modern-tar";
import { formatSignature } from "../signature.ts";
import {
  type ArtifactFile,
  checkedBody,
  encodeManifest,
  isPlainName,
  type Manifest,
  parseManifest,
  unusable,
} from "./manifest.ts";
import { type Artifact, MANIFEST_ENTRY, SIGNATURES_ENTRY } from "./read-artifact.ts";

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

/** Builds an unsigned artifact from the files at `paths`. Throws `artifact-unusable` if boxes would reject it. */
export async function buildArtifact(
  description: Omit<Manifest, "files">,
  paths: readonly string[],
): Promise<Artifact> {
  const files: ArtifactFile[] = [];
  for (const path of paths) files.push(await describeFile(path));
  const manifestBytes = encodeManifest({ ...description, files });
  parseManifest(manifestBytes);
  return {
    ...{ manifestBytes, signatures: [] },
    async *files() {
      for (const [nth, file] of files.entries())
        yield { file, body: checkedBody(file, createReadStream(paths[nth] ?? "")) };
    },
  };
}

async function describeFile(path: string): Promise<ArtifactFile> {
  const name = basename(path);
  if (!isPlainName(name))
    throw unusable(`the file name of ${path} may only contain letters, digits and . _ + ~ , -`);
  const hash = createHash("sha256");
  await pipeline(createReadStream(path), hash);
  return { name, bytes: (await stat(path)).size, sha256: hash.digest("hex") };
}
