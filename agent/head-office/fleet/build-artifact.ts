import type { KeyObject } from "node:crypto";
import { createReadStream } from "node:fs";
import { stat } from "node:fs/promises";
import { basename } from "node:path";
import { isDeepStrictEqual } from "node:util";
import { type FlagSpec, type ParsedArguments, parseChoice, UsageError } from "../../cli/command.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import {
  type Artifact,
  buildArtifact,
  hashFile,
  KINDS,
  type Manifest,
  openArtifact,
  verifyFiles,
  writeArtifact,
} from "../../services/fleet/artifact.ts";
import { ARCHITECTURES } from "../../services/fleet/artifact-policy.ts";
import type { FleetDocument, Rule, SoftwareEntry } from "../../services/fleet/document/fleet-document.ts";
import { signWith } from "../../services/fleet/signature.ts";

export const BUILD_FLAGS: readonly FlagSpec[] = [
  { name: "name", placeholder: "NAME", doc: "the software's name (default: from a file NAME_VERSION...)" },
  { name: "version", placeholder: "VERSION", doc: "its version (default: from the first file's name)" },
  {
    name: "kind",
    placeholder: KINDS.join("|"),
    doc: "what the artifact contains (default: packages)",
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

/** Debian's `NAME_VERSION_ARCHITECTURE.deb`. */
const FILE_NAME = /^([^_]+)_([^_]+?)(?:_([^_]+))?\.deb$/;

/** Returns the manifest's fields, from `BUILD_FLAGS` and from the name of the first file. */
export function describeBuild(
  [first = ""]: readonly string[],
  args: ParsedArguments,
): Omit<Manifest, "files"> {
  if (/\.(?:ya?ml|tar|tgz|tar\.gz)$/.test(first) && !args.has("kind"))
    throw new UsageError(
      `${basename(first)} is no Debian package. To ship manifests and images, use trivet app deploy`,
    );
  const [, ownName, ownVersion, architecture] = FILE_NAME.exec(basename(first)) ?? [];
  const [name, version] = [args.text("name") ?? ownName, args.text("version") ?? ownVersion];
  if (name === undefined || version === undefined)
    throw new UsageError(`Pass --name and --version, since ${basename(first)} is not named NAME_VERSION`);
  return {
    name,
    version,
    kind: parseChoice(args, "kind", KINDS) ?? "packages",
    number: Number(args.text("number") ?? Math.floor(Date.now() / 1_000)),
    after: Number(args.text("after") ?? 0),
    drain: args.has("drain"),
    compatible: args.has("compatible")
      ? args.list("compatible")
      : ARCHITECTURES.filter((each) => each === architecture),
  };
}

/** Writes an artifact of `files` to `path`, signed unless `key` is null. */
export async function buildFromFiles(
  path: string,
  files: readonly string[],
  description: Omit<Manifest, "files">,
  key: KeyObject | null,
): Promise<void> {
  try {
    const artifact = await buildArtifact(description, files);
    await writeArtifact(path, key === null ? artifact : signed(artifact, key));
  } catch (error) {
    const { code, path: missing } = Object(error);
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
