import { execFile } from "node:child_process";
import type { KeyObject } from "node:crypto";
import { createReadStream } from "node:fs";
import { mkdtemp, rm, stat, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { basename, join, resolve } from "node:path";
import { isDeepStrictEqual, promisify } from "node:util";
import { boolYaml11Tag, CORE_SCHEMA, intYaml11Tag, loadAll, mergeTag } from "js-yaml";
import { type FlagSpec, type ParsedArguments, parseChoice, UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import {
  type Artifact,
  buildArtifact,
  hashFile,
  KINDS,
  type Manifest,
  OBJECTS_FILE,
  openArtifact,
  verifyFiles,
  writeArtifact,
} from "../../services/fleet/artifact.ts";
import { ARCHITECTURES } from "../../services/fleet/artifact-policy.ts";
import type { FleetDocument, Rule, SoftwareEntry } from "../../services/fleet/document/fleet-document.ts";
import { signWith } from "../../services/fleet/signature.ts";
import { isArchiveName } from "../../services/kubernetes/archives.ts";
import { checkObjects } from "../../services/update/workload-objects.ts";
import { accessSecrets } from "../../services/update/workload-tokens.ts";

export const BUILD_FLAGS: readonly FlagSpec[] = [
  { name: "name", placeholder: "NAME", doc: "the software's name (default: from a file NAME_VERSION...)" },
  { name: "version", placeholder: "VERSION", doc: "its version (default: from the first file's name)" },
  {
    name: "kind",
    placeholder: KINDS.join("|"),
    doc: "what the artifact contains (default: workload for YAML, or else packages)",
  },
  {
    name: "compatible",
    placeholder: "BOARD",
    isList: true,
    doc: "a supported board, as named in /proc/device-tree/compatible, or an architecture such as arm64; repeatable (default: the architecture in a package's file name, or any)",
  },
  { name: "number", placeholder: "N", doc: "orders the releases (default: the current Unix time)" },
  { name: "after", placeholder: "N", doc: "the lowest number that this release may be installed over" },
  { name: "drain", doc: "move the pods off a box before installing" },
];

/** Parses YAML as kubectl does. Integers and booleans follow YAML 1.1, so a file mode such as 0644 is octal. Dates remain strings. */
const SCHEMA = CORE_SCHEMA.withTags(mergeTag, intYaml11Tag, boolYaml11Tag);
const YAML = /\.ya?ml$/;
/** Debian's `NAME_VERSION_ARCHITECTURE.deb`, or `NAME_VERSION.yaml`. */
const FILE_NAME = /^([^_]+)_([^_]+?)(?:_([^_]+))?\.(?:deb|ya?ml)$/;

/** Returns the manifest's fields, from `BUILD_FLAGS` and from the name of the first file. */
export function describeBuild(
  [first = ""]: readonly string[],
  args: ParsedArguments,
): Omit<Manifest, "files"> {
  const [, ownName, ownVersion, architecture] = FILE_NAME.exec(basename(first)) ?? [];
  const [name, version] = [args.text("name") ?? ownName, args.text("version") ?? ownVersion];
  if (name === undefined || version === undefined)
    throw new UsageError(`Pass --name and --version, since ${basename(first)} is not named NAME_VERSION`);
  return {
    name,
    version,
    kind: parseChoice(args, "kind", KINDS) ?? (YAML.test(first) ? "workload" : "packages"),
    number: Number(args.text("number") ?? Math.floor(Date.now() / 1_000)),
    after: Number(args.text("after") ?? 0),
    drain: args.has("drain"),
    compatible: args.has("compatible")
      ? args.list("compatible")
      : ARCHITECTURES.filter((each) => each === architecture),
  };
}

/** Writes an artifact of `files` to `path`, signed unless `key` is null. A workload's YAML is converted to JSON. */
export async function buildFromFiles(
  path: string,
  files: readonly string[],
  description: Omit<Manifest, "files">,
  key: KeyObject | null,
): Promise<void> {
  const scratch = await mkdtemp(join(tmpdir(), "trivet-artifact-"));
  try {
    const packed =
      description.kind === "workload" ? await prepareWorkload(files, join(scratch, OBJECTS_FILE)) : files;
    const artifact = await buildArtifact(description, packed);
    await writeArtifact(path, key === null ? artifact : signed(artifact, key));
  } catch (error) {
    const { code, path: missing } = Object(error);
    throw code === "ENOENT"
      ? new UsageError(`Cannot build ${path}: ${missing}, or its directory, does not exist`)
      : error;
  } finally {
    await rm(scratch, { recursive: true });
  }
}

/** Writes the Kubernetes objects from the YAML files to `objectsPath` as JSON. Returns the paths of the files to pack. */
async function prepareWorkload(files: readonly string[], objectsPath: string): Promise<readonly string[]> {
  const images = files.filter((path) => !YAML.test(path));
  const stray = images.find((path) => !isArchiveName(basename(path)));
  if (stray) throw new UsageError(`${stray} is neither YAML nor an image archive (.tar, .tar.gz or .tgz)`);
  for (const path of images) await checkImageArchive(path);
  const objects = files.filter((path) => YAML.test(path)).flatMap(readManifests);
  if (objects.length === 0)
    throw new UsageError(
      "The workload has no objects. To remove a workload, delete its entry from the document",
    );
  await writeFile(objectsPath, JSON.stringify(objects));
  return [objectsPath, ...images];
}

/** Rejects with a `UsageError` unless the file is a complete tar archive with the index of Docker's or the OCI's format. */
async function checkImageArchive(path: string): Promise<void> {
  const refuse = (why: string): never => {
    throw new UsageError(
      `${path} is not an image archive (${why}). Create it with docker save or skopeo copy`,
    );
  };
  // GNU tar would take a relative path with a colon for one on another machine.
  const { stdout } = await promisify(execFile)("tar", ["-tf", resolve(path)]).catch(({ stderr, message }) =>
    refuse(
      String(stderr || message)
        .split("\n", 1)
        .join(),
    ),
  );
  if (!/^(?:\.\/)?(?:manifest|index)\.json\r?$/m.test(stdout))
    refuse("it has no manifest.json or index.json");
}

function readManifests(path: string): readonly unknown[] {
  const text = readTextFile(path);
  try {
    const documents = loadAll(text, { schema: SCHEMA }).filter((each) => each !== null && each !== undefined);
    const objects = checkObjects(
      documents.flatMap((each) => (Object(each).kind === "List" ? Object(each).items : [each])),
    );
    // This throws for a role that the sites would refuse.
    accessSecrets(objects);
    return objects;
  } catch (error) {
    throw new UsageError(`${path} is invalid: ${messageOf(error)}`);
  }
}

/** Returns the artifact with a signature from `key`, which replaces any earlier signature from that key. */
export function signed<T extends Artifact>(artifact: T, key: KeyObject): T {
  const signature = signWith(key, "artifact", artifact.manifestBytes);
  const others = artifact.signatures.filter(({ keyId }) => keyId !== signature.keyId);
  return { ...artifact, signatures: [...others, signature] };
}

/** An artifact's manifest, and the entry that lists the artifact under `software` in a fleet or channel document. */
export interface Listed {
  readonly manifest: Manifest;
  readonly entry: SoftwareEntry;
}

/** Checks the artifact at `path`, and returns its manifest and document entry. `from` is the URL from which sites will download it. */
export async function listArtifact(path: string, from: string): Promise<Listed> {
  const { size: bytes } = await stat(path).catch((error: unknown) => {
    throw new UsageError(`Cannot read ${path}: ${messageOf(error)}`);
  });
  const artifact = await openArtifact(createReadStream(path));
  const { manifest, signatures } = artifact;
  if (signatures.length === 0)
    throw new UsageError(`${path} is not signed, so boxes would reject it. Run trivet update sign`);
  await verifyFiles(artifact);
  return { manifest, entry: { from, sha256: await hashFile(path), bytes, version: manifest.version } };
}

type Layers = Pick<FleetDocument, "software" | "rules">;

/**
 * Lists the artifact in a copy of `document`. An artifact for certain architectures goes into one rule for each, so that these rules never
 * overlap. A new rule is inserted first, so that the operator's own rules override it. Any other artifact is listed at the top level.
 */
export function withSoftware<T extends Layers>(document: T, { manifest, entry }: Listed): T {
  const add = <Layer extends Layers>(layer: Layer): Layer => ({
    ...layer,
    software: { ...layer.software, [manifest.name]: entry },
  });
  const { rules = [] } = document;
  const architectures = manifest.compatible.every((name) => ARCHITECTURES.includes(name))
    ? manifest.compatible
    : [];
  const isFor = (rule: Rule, arch: string): boolean => isDeepStrictEqual(rule.for, { arch: [arch] });
  const missing = architectures.filter((arch) => !rules.some((rule) => isFor(rule, arch)));
  const all = [...missing.map((arch) => ({ for: { arch: [arch] }, set: {} })), ...rules];
  // An artifact for all boxes also replaces the entries for the same software in architecture-specific rules.
  const isGeneral = architectures.length === 0;
  const isReplaced = (rule: Rule): boolean =>
    isGeneral
      ? Object.keys(rule.for).join() === "arch" && Boolean(rule.set.software?.[manifest.name])
      : architectures.some((arch) => isFor(rule, arch));
  const changed = all.some(isReplaced) && {
    rules: all.map((rule) => (isReplaced(rule) ? { ...rule, set: add(rule.set) } : rule)),
  };
  return { ...(isGeneral ? add(document) : document), ...changed };
}
