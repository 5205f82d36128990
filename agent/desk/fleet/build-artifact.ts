import type { KeyObject } from "node:crypto";
import { createReadStream } from "node:fs";
import { stat } from "node:fs/promises";
import { basename } from "node:path";
import { isDeepStrictEqual } from "node:util";
import { UsageError } from "../../cli/command.ts";
import { fieldsOf } from "../../platform/encoding/codec.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import {
  type Artifact,
  buildArtifact,
  hashFile,
  type Manifest,
  openArtifact,
  verifyFiles,
  writeArtifact,
} from "../../protocol/artifacts/artifact.ts";
import { ARCHITECTURES } from "../../protocol/artifacts/artifact-policy.ts";
import type { FleetDocument, Rule, SoftwareEntry } from "../../protocol/documents/fleet-document.ts";
import { signWith } from "../../protocol/keys/signature.ts";

/** Debian's `NAME_VERSION_ARCHITECTURE.deb`. */
const FILE_NAME = /^(?<name>[^_]+)_(?<version>[^_]+?)(?:_(?<architecture>[^_]+))?\.deb$/;

function parseFileName(path: string): Partial<Record<"name" | "version" | "architecture", string>> {
  return FILE_NAME.exec(basename(path))?.groups ?? {};
}

/** What to say about the files in an artifact's manifest. The files' names and the time fill in what is undefined. */
export interface BuildOptions {
  readonly name: string | undefined;
  readonly version: string | undefined;
  readonly kind: Manifest["kind"] | undefined;
  /** Empty for the architectures in the files' names. */
  readonly compatible: readonly string[];
  readonly number: number | undefined;
  readonly after: number;
  readonly drain: boolean;
}

/** What goes into one artifact. */
export interface Build {
  readonly description: Omit<Manifest, "files">;
  readonly files: readonly string[];
}

/**
 * Returns the artifacts to build from `files`. A box rejects a package for another architecture, so each architecture
 * gets an artifact of its own, unless `--compatible` is given. Throws a `UsageError`.
 */
export function planBuilds(files: readonly string[], options: BuildOptions): readonly Build[] {
  assertOneVersion(files);
  const release = describeRelease(findMainFile(files), options);
  const byArchitecture = Map.groupBy(files, (file) =>
    ARCHITECTURES.find((each) => each === parseFileName(file).architecture),
  );
  const architectures = ARCHITECTURES.filter((each) => byArchitecture.has(each));
  if (options.compatible.length > 0 || architectures.length === 0)
    return [{ description: { ...release, compatible: options.compatible }, files }];
  const common = byArchitecture.get(undefined) ?? [];
  const builds = architectures.map((architecture) => ({
    description: { ...release, compatible: [architecture] },
    files: files.filter((file) => common.includes(file) || byArchitecture.get(architecture)?.includes(file)),
  }));
  for (const build of builds) assertComplete(build, files);
  return builds;
}

/** A pattern such as `trivet_*.deb` may also match an older release. Throws a `UsageError` then. */
function assertOneVersion(files: readonly string[]): void {
  const packages = files.filter((file) => parseFileName(file).name !== undefined);
  const byPackage = Map.groupBy(packages, (file) => {
    const { name, architecture } = parseFileName(file);
    return `${name} ${architecture}`;
  });
  const repeated = byPackage.values().find(({ length }) => length > 1);
  if (repeated !== undefined)
    throw new UsageError(`${repeated.join(" and ")} are the same package. Pass only the version to install`);
}

/** Returns the file after which the release is named: the first one, except that Node beside the agent is part of the agent's release. */
function findMainFile(files: readonly string[]): string {
  const [first = ""] = files;
  if (parseFileName(first).name !== "trivet-node") return first;
  return files.find((file) => parseFileName(file).name === "trivet") ?? first;
}

function describeRelease(file: string, options: BuildOptions): Omit<Manifest, "files" | "compatible"> {
  if (/\.(?:ya?ml|tar|tgz|tar\.gz)$/.test(file) && options.kind === undefined)
    throw new UsageError(
      `${basename(file)} is no Debian package. To ship manifests and images, use trivet app deploy`,
    );
  const name = options.name ?? parseFileName(file).name;
  const version = options.version ?? parseFileName(file).version;
  if (name === undefined || version === undefined)
    throw new UsageError(`Pass --name and --version, since ${basename(file)} is not named NAME_VERSION`);
  return {
    name,
    version,
    kind: options.kind ?? "packages",
    number: options.number ?? Math.floor(Date.now() / 1_000),
    after: options.after,
    drain: options.drain,
  };
}

/** Throws a `UsageError` if one architecture's artifact lacks a package that is among `all` files. */
function assertComplete({ description, files }: Build, all: readonly string[]): void {
  const namesOf = (paths: readonly string[]) => new Set(paths.map((path) => parseFileName(path).name));
  const [missing] = namesOf(all).difference(namesOf(files));
  if (missing !== undefined)
    throw new UsageError(
      `There is no package ${missing} for ${description.compatible}. Add it, or pass --compatible to put all files into one artifact`,
    );
}

/** Writes an artifact to `path`, signed unless `key` is null. */
export async function buildFromFiles(
  path: string,
  { description, files }: Build,
  key: KeyObject | null,
): Promise<void> {
  try {
    const artifact = await buildArtifact(description, files);
    await writeArtifact(path, key === null ? artifact : signed(artifact, key));
  } catch (error) {
    const { code, path: missing } = fieldsOf(error);
    throw code === "ENOENT"
      ? new UsageError(`Cannot build ${path}: ${missing}, or its directory, does not exist`)
      : error;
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
