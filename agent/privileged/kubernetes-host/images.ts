import { createHash } from "node:crypto";
import { createReadStream, existsSync } from "node:fs";
import { readdir, readFile, rename, rm, stat } from "node:fs/promises";
import { uptime } from "node:os";
import { basename, join } from "node:path";
import { pipeline, Readable } from "node:stream";
import { createGunzip } from "node:zlib";
import { packTar } from "modern-tar";
import { packTar as packArchive } from "modern-tar/fs";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { syncDirectory, unlessMissing } from "../../platform/files/directory.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { ARCHITECTURE } from "../../protocol/artifacts/artifact-policy.ts";
import { isArchiveName } from "../../protocol/kubernetes/names.ts";
import { listArchives } from "../../services/kubernetes/archives.ts";
import { IMAGES_DIRECTORY, PAUSE_IMAGE, RUN_DIRECTORY } from "../../services/kubernetes/box-layout.ts";
import { parseExportRequest } from "../../services/kubernetes/box-spec.ts";
import { IMPORT_MS, type Image } from "../../services/kubernetes/host-client.ts";
import { STATE_DIRECTORY } from "../../services/kubernetes/installation.ts";
import { choosePlatform, OWN_PLATFORM } from "./image-platform.ts";
import { requireTool, runTool } from "./run-tool.ts";

export const CONTAINERD_SOCKET = `${RUN_DIRECTORY}/containerd/containerd.sock`;
/** Images that each box builds itself. `trivet.local/box:1` lets a pod run the box's programs if the pod mounts the box's `/usr`. */
const OWN_IMAGES = { [PAUSE_IMAGE]: pauseImage, "trivet.local/box:1": boxImage };

/** Holds the `Outcome` of each archive import that was attempted since the box booted, keyed by `Archive.stamp`. */
const OUTCOMES_FILE = `${RUN_DIRECTORY}/images.json`;
/** This file exists from the start of an import until the import is synced. It lists the digests of the images that existed before. */
const UNSYNCED_FILE = `${STATE_DIRECTORY}/unsynced-import.json`;
/** containerd's content store. Each file is named by its SHA-256. */
const BLOBS_DIRECTORY = `${STATE_DIRECTORY}/containerd/io.containerd.content.v1.content/blobs/sha256`;
/** A bad archive is retried rarely, since it may be large and each attempt wears the SD card. */
const RETRY_S = 3_600;
/** This label keeps the kubelet from deleting an unused image when the disk fills. Imported images need it, as they cannot be pulled. */
const PINNED = "io.cri-containerd.pinned";
const CTR_FLAGS = ["--address", CONTAINERD_SOCKET, "--namespace", "k8s.io"];
const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];
const READ_BYTES = 1024 * 1024;

/** The result of importing an archive: the names of its images, or the error and the box's uptime when the import failed. */
type Outcome = { readonly names: readonly string[] } | { readonly fault: string; readonly atS: number };

/**
 * Imports new archives, and reimports any whose images containerd has lost. If two archives have the same tag, the newer file wins, even
 * after a reboot. A bad archive does not stop the others. All bad archives are listed in one error at the end.
 */
export async function importImages(): Promise<void> {
  await undoUnsyncedImport();
  const present = await ctr(["images", "list", "--quiet"]);
  const before = await readOutcomes();
  const sources = [
    ...Object.entries(OWN_IMAGES).map(([name, build]) => ({
      stamp: name,
      path: name,
      load: () => importArchive(() => Readable.from(build(name))),
    })),
    ...(await listArchives()).map(({ name, stamp }) => {
      const path = join(IMAGES_DIRECTORY, name);
      return { stamp, path, load: () => importFile(path) };
    }),
  ];
  const outcomes: Record<string, Outcome> = {};
  const renewed = new Set<string>();
  const holds = (outcome: Outcome): boolean =>
    "fault" in outcome
      ? uptime() < outcome.atS + RETRY_S
      : outcome.names.every((name) => present.includes(name) && !renewed.has(name));
  const faults: string[] = [];
  for (const { stamp, path, load } of sources) {
    const known = before[stamp];
    // The box's own images are small and needed by every pod, so a failure is retried at once.
    const isSettled = known && holds(known) && !("fault" in known && stamp in OWN_IMAGES);
    const outcome = isSettled ? known : await toOutcome(load());
    outcomes[stamp] = outcome;
    if ("fault" in outcome)
      faults.push(`Cannot import ${path} (${outcome.fault}). Replace or remove the file.`);
    else if (outcome !== known) for (const name of outcome.names) renewed.add(name);
  }
  await writeOutcomes(outcomes);
  await pin(namesIn(outcomes));
  if (faults.length > 0) throw new TrivetError("failed", faults.join(" "));
}

/** Returns no outcomes if the file is missing or corrupt. The next import rewrites it. */
async function readOutcomes(): Promise<Readonly<Record<string, Outcome>>> {
  const text = (await unlessMissing(readFile(OUTCOMES_FILE, "utf8"))) ?? "";
  return (parseJsonObject(text) ?? {}) as Readonly<Record<string, Outcome>>;
}

function writeOutcomes(outcomes: Readonly<Record<string, Outcome>>): Promise<void> {
  return replaceFileAt(OUTCOMES_FILE, JSON.stringify(outcomes));
}

function namesIn(outcomes: Readonly<Record<string, Outcome>>): readonly string[] {
  return Object.values(outcomes).flatMap((outcome) => ("names" in outcome ? outcome.names : []));
}

/** Lists the imported images whose source still exists. An archive can be added and removed again without `importImages` ever running. */
async function listArchivedNames(): Promise<readonly string[]> {
  const stamps = [...Object.keys(OWN_IMAGES), ...(await listArchives()).map(({ stamp }) => stamp)];
  const outcomes = Object.entries(await readOutcomes()).filter(([stamp]) => stamps.includes(stamp));
  return namesIn(Object.fromEntries(outcomes));
}

/** See `HostVerbs`. The result leaves out `OWN_IMAGES`. */
export async function keepImages(names: unknown): Promise<readonly Image[]> {
  const archived = await listArchivedNames();
  const images = await listImages();
  const kept = images.flatMap(({ name }) =>
    archived.includes(name) || [names].flat().includes(name) ? [name] : [],
  );
  for (const name of await pin(kept))
    if (!kept.includes(name) && !isId(name)) await ctr(["images", "label", name, `${PINNED}=`]);
  return images
    .filter(({ name }) => !(name in OWN_IMAGES) && !isId(name))
    .map(({ name, digest, bytes }) => ({ name, digest, bytes, isArchived: archived.includes(name) }));
}

/** A reference to a blob, as in the OCI image specification. */
interface Descriptor {
  readonly mediaType: string;
  readonly digest: string;
  readonly platform?: { readonly architecture: string };
}

/** See `HostVerbs`. */
export async function listBlobs(): Promise<readonly string[]> {
  return (await unlessMissing(readdir(BLOBS_DIRECTORY))) ?? [];
}

/** See `HostVerbs`. Builds the OCI image layout itself, because `ctr images export` cannot leave blobs out. Throws `not-found`. */
export async function exportImage(argument: unknown): Promise<Readable> {
  const { name, omitted } = parseExportRequest(argument);
  const image = (await listImages()).find((each) => each.name === name);
  if (image === undefined) throw new TrivetError("not-found", "This box does not have the image.");
  const { mediaType, digest } = image;
  const { size } = await stat(blobPath(image));
  const index = {
    schemaVersion: 2,
    manifests: [{ mediaType, digest, size, annotations: { "io.containerd.image.name": name } }],
  };
  const blobs = [...new Set(await findBlobs(image))].filter((path) => !omitted.includes(basename(path)));
  return packArchive([
    { type: "content", target: "oci-layout", content: JSON.stringify({ imageLayoutVersion: "1.0.0" }) },
    { type: "content", target: "index.json", content: JSON.stringify(index) },
    ...blobs.map((source) => ({ type: "file", source, target: `blobs/sha256/${basename(source)}` }) as const),
  ]);
}

/** Returns the paths of a blob and of all blobs that it refers to. Skips missing blobs. */
async function findBlobs(descriptor: Descriptor): Promise<readonly string[]> {
  const path = blobPath(descriptor);
  if (!existsSync(path)) return [];
  if (!/manifest|index/.test(descriptor.mediaType)) return [path];
  const { manifests = [], config = [], layers = [] } = JSON.parse(await readFile(path, "utf8"));
  // An import leaves other platforms' blobs to containerd's garbage collector, which could delete one while it is being sent.
  const own = manifests.filter(
    ({ platform }: Descriptor) => (platform?.architecture ?? ARCHITECTURE) === ARCHITECTURE,
  );
  return [path, ...(await Promise.all([own, config, layers].flat().map(findBlobs))).flat()];
}

function blobPath({ digest }: Descriptor): string {
  return join(BLOBS_DIRECTORY, basename(digest.replace("sha256:", "")));
}

/** See `HostVerbs`. */
export async function receiveImage(archive: Readable): Promise<void> {
  await importArchive(() => archive, OWN_PLATFORM);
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

/** See `HostVerbs`. Rejects with `bad-request` for an invalid name, or with the import's error. */
export async function addArchive(name: unknown): Promise<void> {
  if (typeof name !== "string" || !isArchiveName(name))
    throw new TrivetError("bad-request", "Invalid archive name.");
  await adoptArchive(join(IMAGES_DIRECTORY, `.${name}`), name);
}

/**
 * Imports a hidden file, and only then gives it its name, so that a bad archive does not replace a good one. The recorded outcome saves
 * `importImages` a second import. It is left out if another archive is newer, because that archive must then be imported again to win.
 */
async function adoptArchive(hidden: string, name: string): Promise<void> {
  const names = await importFile(hidden);
  await rename(hidden, join(IMAGES_DIRECTORY, name));
  const newest = (await listArchives()).at(-1);
  if (newest?.name === name) await writeOutcomes({ ...(await readOutcomes()), [newest.stamp]: { names } });
}

/** Runs containerd's client on Kubernetes' containers and images. Resolves with the lines that it prints. */
export async function ctr(args: readonly string[]): Promise<readonly string[]> {
  const printed = await runTool("ctr", [...CTR_FLAGS, ...args]);
  return printed.split("\n").filter((line) => line !== "");
}

/** A tar stream, or the path of a tar file, which `ctr` reads faster by itself than through a pipe. */
type Tar = Readable | string;

async function importFile(path: string): Promise<readonly string[]> {
  const isGzipped = path.endsWith("gz");
  const read = (): Readable => {
    const file = createReadStream(path, { highWaterMark: READ_BYTES });
    // The callback can ignore errors, since the returned stream emits them too.
    return isGzipped ? pipeline(file, createGunzip({ chunkSize: READ_BYTES }), () => undefined) : file;
  };
  return importArchive(() => (isGzipped ? read() : path), await choosePlatform(read()));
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
 * file of the same name, containerd appends to the old file. So this function deletes all containerd leases that have an expiry, which lets
 * the garbage collector remove the file. A running pull may lose its lease too, but the kubelet then retries the pull.
 */
async function dropPartialImports(): Promise<void> {
  if (!(await ctr(["content", "active"])).some((row) => row.startsWith("tar-"))) return;
  await ctr(["leases", "create", "--expires", "1h"]);
  const expiring = await ctr(["leases", "list", "--quiet", 'labels."containerd.io/gc.expire"']);
  await ctr(["leases", "delete", "--sync", ...expiring]);
}

async function listImages(): Promise<readonly (Omit<Image, "isArchived"> & Descriptor)[]> {
  const [, ...rows] = await ctr(["images", "list"]);
  return rows.map((row) => {
    const [name = "", mediaType = "", digest = "", size, unit = ""] = row.split(/\s+/);
    return { name, mediaType, digest, bytes: Math.ceil(Number(size) * 1_024 ** UNITS.indexOf(unit)) || 0 };
  });
}

/** containerd also lists each image under its id. */
function isId(name: string): boolean {
  return name.startsWith("sha256:");
}

/** Imports an archive, and resolves with the names of its images, by tag and by digest, once they are durable. */
async function importArchive(open: () => Tar, flags: readonly string[] = []): Promise<readonly string[]> {
  await undoUnsyncedImport();
  await dropPartialImports();
  await replaceFileAt(UNSYNCED_FILE, JSON.stringify((await listImages()).map(({ digest }) => digest)));
  await syncDirectory(STATE_DIRECTORY);
  const names = await runImport(open, flags)
    .then(addDigestNames)
    .finally(async () => {
      await runTool("sync", ["--file-system", STATE_DIRECTORY], "", IMPORT_MS);
      await rm(UNSYNCED_FILE);
    });
  if (names.length === 0) throw new Error("the archive has no tagged image; save the image by its tag");
  return names;
}

/**
 * Resolves with the names of the imported images. Without `--local`, containerd 2 prints only a progress display, which cuts the names
 * short. containerd 1.6 lacks the flag.
 */
async function runImport(open: () => Tar, flags: readonly string[]): Promise<readonly string[]> {
  const help = await ctr(["images", "import", "--help"]);
  const local = help.some((line) => line.includes("--local")) ? ["--local"] : [];
  const tar = open();
  const [file, input] = typeof tar === "string" ? [tar, ""] : ["-", tar];
  const args = [...CTR_FLAGS, "images", "import", ...local, ...flags, file];
  const printed = await runTool("ctr", args, input, IMPORT_MS);
  return printed.split("\n").flatMap((line) => /^unpacking (\S+)/.exec(line)?.[1] ?? []);
}

/** Also names each image `REPOSITORY@DIGEST`, as a pull does, or a pod could not ask for it by digest. Resolves with all the names. */
async function addDigestNames(names: readonly string[]): Promise<readonly string[]> {
  const images = await listImages();
  const all = new Set(names);
  for (const { name, digest } of images.filter(({ name }) => names.includes(name))) {
    const byDigest = `${name.replace(/(?::[\w.-]+)?(?:@.*)?$/, "")}@${digest}`;
    if (name in OWN_IMAGES || all.has(byDigest)) continue;
    await ctr(["images", "tag", "--force", name, byDigest]);
    all.add(byDigest);
  }
  return [...all];
}

/** Pins the `wanted` images. Resolves with the names of all images that were already pinned before this call. */
async function pin(wanted: readonly string[]): Promise<readonly string[]> {
  const pinned = await ctr(["images", "list", "--quiet", `labels."${PINNED}"==pinned`]);
  for (const name of wanted)
    if (!pinned.includes(name)) await ctr(["images", "label", name, `${PINNED}=pinned`]);
  return pinned;
}

async function* pauseImage(name: string): AsyncIterable<Uint8Array> {
  const layer = await packFiles({ pause: await readFile(requireTool("catatonit")) });
  yield packImage(name, layer, { User: "65535:65535", Entrypoint: ["/pause", "-P"] });
}

async function* boxImage(name: string): AsyncIterable<Uint8Array> {
  const links = ["bin", "sbin", "lib", "lib64"].map((name) => ({
    header: { name, type: "symlink" as const, linkname: `usr/${name}`, size: 0, mtime: new Date(0) },
  }));
  yield packImage(name, await packTar(links), {});
}

/** Packs an image in the format of `docker save`. The output is deterministic, so nothing is rewritten after a reboot. */
function packImage(name: string, layer: Uint8Array, settings: object): Promise<Uint8Array> {
  const config = {
    architecture: ARCHITECTURE,
    os: "linux",
    config: settings,
    rootfs: { type: "layers", diff_ids: [`sha256:${createHash("sha256").update(layer).digest("hex")}`] },
  };
  const manifest = [{ Config: "config.json", RepoTags: [name], Layers: ["layer.tar"] }];
  return packFiles({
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
