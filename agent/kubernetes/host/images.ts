import { spawn } from "node:child_process";
import { createHash } from "node:crypto";
import { once } from "node:events";
import { createReadStream } from "node:fs";
import { readFile, rm } from "node:fs/promises";
import { uptime } from "node:os";
import { join } from "node:path";
import { pipeline, Readable } from "node:stream";
import { text } from "node:stream/consumers";
import { createGunzip } from "node:zlib";
import { packTar } from "modern-tar";
import { parseJsonObject } from "../../platform/codec.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { syncDirectory, unlessMissing } from "../../platform/files/directory.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { isArchiveName, listArchives } from "../archives.ts";
import { IMAGES_DIRECTORY, RUN_DIRECTORY } from "../box-spec.ts";
import { IMPORT_MS, type Image } from "../host-client.ts";
import { STATE_DIRECTORY } from "../installation.ts";
import { requireTool, runTool } from "./run-tool.ts";

export const CONTAINERD_SOCKET = `${RUN_DIRECTORY}/containerd/containerd.sock`;
/** The image of the pause container, which holds a pod's namespaces. Each box builds it from catatonit, so no registry is needed. */
export const PAUSE_IMAGE = "trivet.local/pause:1";

/** An `Outcome` for each archive that was tried since the box booted, by `Archive.stamp`. */
const OUTCOMES_FILE = `${RUN_DIRECTORY}/images.json`;
/** This file exists from the start of an import until the import is synced. It lists the digests of the images that existed before. */
const UNSYNCED_FILE = `${STATE_DIRECTORY}/unsynced-import.json`;
/** A bad archive is retried rarely, since it may be large and each attempt wears the SD card. */
const RETRY_S = 3_600;
/** The kubelet deletes unused images when the disk fills, unless they have this label. Imported images need it: no registry has them. */
const PINNED = "io.cri-containerd.pinned";
const CTR_FLAGS = ["--address", CONTAINERD_SOCKET, "--namespace", "k8s.io"];
const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];
const ARCHITECTURES: Readonly<Record<string, string>> = { x64: "amd64" };

/** The result of importing an archive: the names of its images, or the error and the box's uptime when the import failed. */
type Outcome = { readonly names: readonly string[] } | { readonly fault: string; readonly atS: number };

/**
 * Imports new archives, and those whose images containerd has lost. If two archives have the same tag, the newer file wins, even after a
 * reboot. A bad archive does not stop the others. All bad archives are listed in a `bad-image` error at the end.
 */
export async function importImages(): Promise<void> {
  await undoUnsyncedImport();
  const present = await ctr(["images", "list", "--quiet"]);
  const before = await readOutcomes();
  const sources = [
    { stamp: PAUSE_IMAGE, path: PAUSE_IMAGE, open: () => Readable.from(pauseImage()) },
    ...(await listArchives()).map(({ name, stamp }) => {
      const path = join(IMAGES_DIRECTORY, name);
      return { stamp, path, open: () => openArchive(path) };
    }),
  ];
  const outcomes: Record<string, Outcome> = {};
  const renewed = new Set<string>();
  const holds = (outcome: Outcome): boolean =>
    "fault" in outcome
      ? uptime() < outcome.atS + RETRY_S
      : outcome.names.every((name) => present.includes(name) && !renewed.has(name));
  const faults: string[] = [];
  for (const { stamp, path, open } of sources) {
    const known = before[stamp];
    const outcome = known && holds(known) ? known : await toOutcome(importArchive(open));
    outcomes[stamp] = outcome;
    if ("fault" in outcome)
      faults.push(`Cannot import ${path} (${outcome.fault}). Replace or remove the file.`);
    else if (outcome !== known) for (const name of outcome.names) renewed.add(name);
  }
  await replaceFileAt(OUTCOMES_FILE, JSON.stringify(outcomes));
  await pin(namesIn(outcomes));
  if (faults.length > 0) throw new TrivetError("bad-image", faults.join(" "));
}

/** Returns no outcomes if the file is missing or corrupt. The next import rewrites it. */
async function readOutcomes(): Promise<Readonly<Record<string, Outcome>>> {
  const text = (await unlessMissing(readFile(OUTCOMES_FILE, "utf8"))) ?? "";
  return (parseJsonObject(text) ?? {}) as Readonly<Record<string, Outcome>>;
}

function namesIn(outcomes: Readonly<Record<string, Outcome>>): readonly string[] {
  return Object.values(outcomes).flatMap((outcome) => ("names" in outcome ? outcome.names : []));
}

/** See `HostVerbs`. The pause image is left out: each box makes its own. */
export async function keepImages(names: unknown): Promise<readonly Image[]> {
  const archived = namesIn(await readOutcomes());
  const images = await listImages();
  const kept = images.flatMap(({ name }) =>
    archived.includes(name) || [names].flat().includes(name) ? [name] : [],
  );
  for (const name of await pin(kept))
    if (!kept.includes(name) && !isId(name)) await ctr(["images", "label", name, `${PINNED}=`]);
  return images
    .filter(({ name }) => name !== PAUSE_IMAGE && !isId(name))
    .map((image) => ({ ...image, isArchived: archived.includes(image.name) }));
}

/** See `HostVerbs`. Throws `bad-request` or `kubernetes-host`. The export stops when the caller stops reading. */
export async function* exportImage(name: unknown): AsyncIterable<Buffer> {
  if (typeof name !== "string" || !/^\w[\w.:/@-]*$/.test(name))
    throw new TrivetError("bad-request", "Invalid image name.");
  const child = spawn(requireTool("ctr"), [...CTR_FLAGS, "images", "export", "-", name], {
    timeout: IMPORT_MS,
  });
  const ended = Promise.all([once(child, "close"), text(child.stderr)]);
  try {
    yield* child.stdout;
  } finally {
    // Closing the pipe makes ctr exit if it has more to write.
    child.stdout.destroy();
    await ended;
  }
  const [[code], stderr] = await ended;
  if (code !== 0) throw new TrivetError("kubernetes-host", `ctr failed: ${stderr.trim()}`);
}

/** See `HostVerbs`. */
export async function receiveImage(archive: Readable): Promise<void> {
  await importArchive(() => archive);
}

async function toOutcome(importing: Promise<readonly string[]>): Promise<Outcome> {
  try {
    return { names: await importing };
  } catch (error) {
    // If containerd is down, reject instead of blaming the archive.
    await ctr(["version"]);
    return { fault: messageOf(error), atS: uptime() };
  }
}

/** See `HostVerbs`. Rejects with `bad-request`, or as the import does. */
export async function tryImage(name: unknown): Promise<void> {
  if (typeof name !== "string" || !isArchiveName(name))
    throw new TrivetError("bad-request", "Invalid archive name.");
  await importArchive(() => openArchive(join(IMAGES_DIRECTORY, `.${name}`)));
}

/** Runs containerd's client on Kubernetes' containers and images. Resolves with the lines that it prints. */
export async function ctr(args: readonly string[], input?: Readable): Promise<readonly string[]> {
  const printed = await runTool("ctr", [...CTR_FLAGS, ...args], input, input && IMPORT_MS);
  return printed.split("\n").filter((line) => line !== "");
}

function openArchive(path: string): Readable {
  const file = createReadStream(path);
  // The callback can ignore errors, since the returned stream emits them too.
  return path.endsWith("gz") ? pipeline(file, createGunzip(), () => undefined) : file;
}

/**
 * Deletes the images of an interrupted import. containerd does not sync what it unpacks, so after a power cut an image could appear
 * complete but have empty files, and importing it again would not repair it.
 */
async function undoUnsyncedImport(): Promise<void> {
  const digests = await unlessMissing(readFile(UNSYNCED_FILE, "utf8"));
  if (digests === null) return;
  const sound = new Set(JSON.parse(digests));
  const doubtful = (await listImages()).flatMap(({ name, digest }) => (sound.has(digest) ? [] : [name]));
  if (doubtful.length > 0) await ctr(["images", "delete", "--sync", ...doubtful]);
  await rm(UNSYNCED_FILE);
}

/**
 * Discards partial imports. containerd keeps a half-written file for a day, keyed by its name within the archive. If the next archive has a
 * file of the same name, containerd appends to the old one. Deleting the file's lease lets the garbage collector remove it. This may also
 * delete the lease of a running pull, which the kubelet then retries.
 */
async function dropPartialImports(): Promise<void> {
  if (!(await ctr(["content", "active"])).some((row) => row.startsWith("tar-"))) return;
  await ctr(["leases", "create", "--expires", "1h"]);
  const expiring = await ctr(["leases", "list", "--quiet", 'labels."containerd.io/gc.expire"']);
  await ctr(["leases", "delete", "--sync", ...expiring]);
}

async function listImages(): Promise<readonly Omit<Image, "isArchived">[]> {
  const [, ...rows] = await ctr(["images", "list"]);
  return rows.map((row) => {
    const [name = "", , digest = "", size, unit = ""] = row.split(/\s+/);
    return { name, digest, bytes: Math.ceil(Number(size) * 1_024 ** UNITS.indexOf(unit)) || 0 };
  });
}

/** containerd also lists each image under its id. */
function isId(name: string): boolean {
  return name.startsWith("sha256:");
}

/** Imports an archive, and resolves with the names of its images once they are durable. */
async function importArchive(open: () => Readable): Promise<readonly string[]> {
  await undoUnsyncedImport();
  await dropPartialImports();
  await replaceFileAt(UNSYNCED_FILE, JSON.stringify((await listImages()).map(({ digest }) => digest)));
  await syncDirectory(STATE_DIRECTORY);
  const lines = await ctr(["images", "import", "-"], open()).finally(async () => {
    await runTool("sync", ["--file-system", STATE_DIRECTORY], "", IMPORT_MS);
    await rm(UNSYNCED_FILE);
  });
  const names = lines.flatMap((line) => /^unpacking (\S+)/.exec(line)?.[1] ?? []);
  if (names.length === 0) throw new Error("the archive has no tagged image; save the image by its tag");
  return names;
}

/** Pins the images, and resolves with the names of the images that were pinned before. */
async function pin(wanted: readonly string[]): Promise<readonly string[]> {
  const pinned = await ctr(["images", "list", "--quiet", `labels."${PINNED}"==pinned`]);
  for (const name of wanted)
    if (!pinned.includes(name)) await ctr(["images", "label", name, `${PINNED}=pinned`]);
  return pinned;
}

/** Builds the pause image in the format of `docker save`. The output is deterministic, so nothing is rewritten after a reboot. */
async function* pauseImage(): AsyncIterable<Uint8Array> {
  const layer = await packFiles({ pause: await readFile(requireTool("catatonit")) });
  const config = {
    architecture: ARCHITECTURES[process.arch] ?? process.arch,
    os: "linux",
    config: { User: "65535:65535", Entrypoint: ["/pause", "-P"] },
    rootfs: { type: "layers", diff_ids: [`sha256:${createHash("sha256").update(layer).digest("hex")}`] },
  };
  const manifest = [{ Config: "config.json", RepoTags: [PAUSE_IMAGE], Layers: ["layer.tar"] }];
  yield packFiles({
    "manifest.json": Buffer.from(JSON.stringify(manifest)),
    "config.json": Buffer.from(JSON.stringify(config)),
    "layer.tar": layer,
  });
}

function packFiles(files: Readonly<Record<string, Uint8Array>>): Promise<Uint8Array> {
  return packTar(
    Object.entries(files).map(([name, body]) => ({
      header: { name, size: body.length, mode: 0o755, mtime: new Date(0) },
      body,
    })),
  );
}
