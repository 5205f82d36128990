import type { KeyObject } from "node:crypto";
import { existsSync } from "node:fs";
import { copyFile, rename, rm } from "node:fs/promises";
import { basename, join } from "node:path";
import { isDeepStrictEqual } from "node:util";
import {
  EXIT_CODE,
  type FlagSpec,
  type ParsedArguments,
  parseCommaList,
  printResult,
  UsageError,
} from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { isWebUrl, optionalTimeWindow } from "../../core/config/setting-kind.ts";
import { fieldsOf } from "../../platform/encoding/codec.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { hashFile } from "../../protocol/artifacts/artifact.ts";
import {
  type FleetDocument,
  openDocument,
  type SoftwareEntry,
  signDocument,
} from "../../protocol/documents/fleet-document.ts";
import { parseConnection } from "../../server/fleet/connection-flags.ts";
import type { FleetBroker } from "../../server/fleet/fleet-broker.ts";
import { exclusively, type Fleet, knownFleet, knownSites, readFleet } from "../../server/fleet/fleet-file.ts";
import { findOfficeLogin, withBroker } from "../../server/fleet/with-broker.ts";
import {
  type Build,
  buildFromFiles,
  type Listed,
  listArtifact,
  planBuilds,
  withSoftware,
} from "./build-artifact.ts";
import { DOCUMENT_FILE, editDocument, parseDocument, recordVersion } from "./directory/document-file.ts";
import { artifactKeyFlag } from "./directory/secrets.ts";
import { assertKnown, parseShares, withSuccessions, writeRollout } from "./publish.ts";
import { ARTIFACTS, Repository, tagOf } from "./registry.ts";
import { assertFinished, bytesOf, lastStepOf } from "./rollout/rollout.ts";
import { log, parseRunLimits, rollOut } from "./rollout/rollout-run.ts";
import { nextVersion, readSigners } from "./signers.ts";

export const ARTIFACT_KEY = artifactKeyFlag("artifact-key");

export const DESTINATION_FLAGS: readonly FlagSpec[] = [
  {
    name: "at",
    placeholder: "URL",
    doc: "where sites download the artifact: the URL of its directory, or one that ends in .tvt (default: the fleet's server, or `updates` in fleet.json)",
  },
  {
    name: "to",
    placeholder: "DIR",
    doc: "put the artifact into this directory, which your web server serves",
  },
];

export const ENTRY_FLAGS: readonly FlagSpec[] = [
  ...DESTINATION_FLAGS,
  {
    name: "attempt",
    placeholder: "N",
    doc: "make sites retry an artifact that has failed there, with a number that you have not used for it",
  },
];

const RESUMED_FLAGS = ["soak", "stop-at", "deadline", "skip"];

/** Where an artifact is published. */
interface Destination {
  /** The URL of the artifact or of its directory, or else the repository that gets it. */
  readonly url: string | Repository;
  /** The directory that the web server serves. Null if the operator uploads the artifact. */
  readonly directory: string | null;
}

interface ListedFile extends Listed {
  readonly path: string;
}

/** Adds an artifact to the software listed in a document file. The default file is `fleet.yaml`. */
export async function add(args: ParsedArguments): Promise<void> {
  const path = args.text("document") ?? DOCUMENT_FILE;
  const { url, directory } = parseDestination(args, readFleet());
  const listed = await listAt(args.operand, url, args);
  await upload(listed, { url, directory });
  await editDocument(path, (document) => withSoftware(document, listed));
  const { manifest, entry } = listed;
  const advice =
    directory === null && typeof url === "string"
      ? ` Upload the artifact to ${withoutLogin(entry.from)}.`
      : "";
  printResult(
    args,
    entry,
    `Added ${manifest.name} ${manifest.version} to ${path}.${advice} To roll it out, run trivet rollout create.`,
  );
}

/** What `rollOutArtifacts` rolls out. */
export interface ArtifactSource {
  /** The paths of existing artifacts, or a function that builds some in `directory` and resolves with their paths. */
  readonly artifacts: readonly string[] | ((directory: string) => Promise<readonly string[]>);
  /** The rollout's file. */
  readonly file: string;
  /** Throws if the rollout must not start from this published document. */
  readonly assertReady?: (published: FleetDocument) => void;
}

/** Rolls out the artifacts that the operands name, or that they are the files of. Resolves with the exit code. */
export function deploy(args: ParsedArguments): Promise<number> {
  if (args.operands.every((path) => path.endsWith(".tvt")))
    return rollOutArtifacts(args, {
      artifacts: args.operands,
      file: `${basename(args.operand, ".tvt")}.rollout`,
    });
  const builds = planBuilds(args.operands, args);
  const [file = ""] = builds.map((each) => `${stemOf(each)}.rollout`);
  return rollOutArtifacts(args, { artifacts: (directory) => build(args, builds, directory), file });
}

/** Rolls out artifacts by adding them to the published document. Resolves with the exit code. */
export async function rollOutArtifacts(args: ParsedArguments, source: ArtifactSource): Promise<number> {
  // Check all flags first, because the build may take a long time.
  const shares = parseShares(args);
  const window = args.text("window");
  if (window !== undefined && optionalTimeWindow.parse(window) === undefined)
    throw new UsageError(`--window: ${optionalTimeWindow.allowed}`);
  const fleet = knownFleet();
  const { key } = readSigners({ keyFile: args.text("key"), newKeyFile: args.text("new-key") }, fleet, {
    fleet: fleet.fleet,
    version: 1,
  });
  knownSites(fleet, parseCommaList(args, "pilots"));
  knownSites(fleet, parseRunLimits(args).skipped);
  const { url, directory } = parseDestination(args, fleet);

  const { artifacts, file } = source;
  const paths = typeof artifacts === "function" ? await artifacts(directory ?? ".") : artifacts;
  const removeBuilt = async (): Promise<void> => {
    if (paths !== artifacts) for (const path of paths) await rm(path);
  };
  const listed = await Promise.all(paths.map((path) => listAt(path, url, args)));
  const prepare = async (broker: FleetBroker) => {
    assertDistinct(listed);
    const before = (await broker.documents([""])).get("") ?? (await publishFirst(broker, key));
    assertFinished(before);
    source.assertReady?.(before);
    const settings = window !== undefined && { settings: { ...before.settings, "update-window": window } };
    const after = { ...listed.reduce(withSoftware, before), ...settings };
    const written = await writeRollout(file, { before, after, shares }, broker, args);
    for (const each of listed) await upload(each, { url, directory });
    return { before, ...written };
  };
  const { before, rollout, summary } = await exclusively(() =>
    withBroker(parseConnection(args), prepare),
  ).catch(async (error: unknown) => {
    // Delete the artifacts that were just built. Otherwise `trivet update publish` on this directory would offer them to the sites.
    await removeBuilt();
    throw error;
  });
  const flags = RESUMED_FLAGS.flatMap((name) => args.list(name).map((value) => ` --${name} ${value}`));
  if (typeof url === "string")
    for (const { path, entry } of listed)
      log(`The sites will download ${path} from ${withoutLogin(entry.from)}. They wait until it is there.`);
  else await removeBuilt();
  log(
    `${summary}\nIf this command is interrupted, continue with: trivet rollout run ${file}${flags.join("")}`,
  );
  const code = await rollOut(args, file);
  const outcome = code === EXIT_CODE.failed ? rollout.undo : lastStepOf(rollout);
  await exclusively(() => updateDocumentFile(before, openDocument(bytesOf(outcome), [key]).content));
  return code;
}

/** Throws a `UsageError` if one artifact would take the place of another, on the web server or in the document. */
function assertDistinct(listed: readonly ListedFile[]): void {
  if (new Set(listed.map(({ entry }) => entry.from)).size < listed.length)
    throw new UsageError(
      "Each artifact needs its own URL. Give them different names, and pass their directory's URL with --at",
    );
  const entries = listSoftware(listed.reduce<FleetDocument>(withSoftware, { fleet: "", version: 0 }));
  const replaced = listed.find(({ entry }) => !entries.includes(entry));
  if (replaced)
    throw new UsageError(
      `${replaced.path} and a later artifact are the same software for the same boxes. Pass only one`,
    );
}

/** Builds and signs artifacts in `directory`, and resolves with their paths. */
export async function build(
  args: ParsedArguments,
  builds: readonly Build[],
  directory: string,
): Promise<readonly string[]> {
  const key = ARTIFACT_KEY.read(args.text(ARTIFACT_KEY.name));
  const paths: string[] = [];
  try {
    for (const each of builds) {
      const suffix = builds.length > 1 ? `_${each.description.compatible}` : "";
      const path = join(directory, `${stemOf(each)}${suffix}.tvt`);
      await buildFromFiles(path, each, key);
      paths.push(path);
    }
  } catch (error) {
    // Otherwise `trivet update publish` on this directory would offer half a release.
    for (const path of paths) await rm(path);
    throw error;
  }
  return paths;
}

/** The build number keeps a file from overwriting an earlier build of the same version, which sites may still need. */
function stemOf({ description: { name, version, number } }: Build): string {
  return `${name}_${version}_${number}`;
}

/** Reads `--at` and `--to`. Throws a `UsageError`. */
function parseDestination(args: ParsedArguments, fleet: Fleet | null): Destination {
  if (fleet?.hasServer && !args.has("at")) {
    if (args.has("to")) throw new UsageError("Pass the URL of the directory in --to with --at");
    return {
      url: new Repository(fleet, ARTIFACTS, findOfficeLogin("operator"), parseConnection(args)),
      directory: null,
    };
  }
  const url = args.text("at") ?? fleet?.updates ?? null;
  if (url === null) throw new UsageError("Pass the URL from which the sites download software with --at");
  if (!isWebUrl(url)) throw new UsageError("--at must be an http:// or https:// URL");
  return { url, directory: args.text("to") ?? null };
}

async function upload(listed: ListedFile, { url, directory }: Destination): Promise<void> {
  const { path, entry, manifest } = listed;
  if (typeof url !== "string") await url.push(tagOf({ ...entry, ...manifest }), [{ ...entry, source: path }]);
  else if (directory !== null) await serve(listed, directory);
}

/** Copies an artifact into the web server's directory. Throws a `UsageError` rather than replace a file that sites may still need. */
async function serve({ path, entry }: ListedFile, directory: string): Promise<void> {
  const served = join(directory, basename(path));
  if (!existsSync(served)) {
    await copyFile(path, `${served}.new`).catch((error: unknown) => {
      throw new UsageError(`Cannot copy ${path} to ${directory}: ${messageOf(error)}`);
    });
    await rename(`${served}.new`, served);
  } else if ((await hashFile(served)) !== entry.sha256)
    throw new UsageError(`${served} is another artifact with the same name. Rename ${path}`);
}

/** Returns the URL without its password and query, which may be secret. */
function withoutLogin(url: string): string {
  const { origin, pathname } = new URL(url);
  return origin + pathname;
}

async function listAt(path: string, url: Destination["url"], args: ParsedArguments): Promise<ListedFile> {
  const { manifest, entry } = await listArtifact(path, "");
  const inDirectory = (base: string) =>
    new URL(base).pathname.endsWith(".tvt")
      ? base
      : `${base.replace(/\/$/, "")}/${encodeURIComponent(basename(path))}`;
  const from = typeof url === "string" ? inDirectory(url) : url.urlOf(entry);
  return {
    path,
    manifest,
    entry: { ...entry, from, ...(args.has("attempt") && { attempt: Number(args.text("attempt")) }) },
  };
}

/** Publishes a new fleet's `fleet.yaml`, or an empty document without one, because a rollout can only change a published document. */
export async function publishFirst(broker: FleetBroker, key: KeyObject): Promise<FleetDocument> {
  const reports = [...(await broker.reports({})).values()];
  if (reports.some(({ report }) => report?.seen.fleet))
    throw new TrivetError(
      "conflict",
      "Neither the broker nor this directory has the fleet's document, which the sites still have. Publish it again first.",
    );
  const text = existsSync(DOCUMENT_FILE) ? readTextFile(DOCUMENT_FILE) : null;
  const wanted =
    text === null ? { fleet: broker.fleet.fleet, version: 0 } : parseDocument(DOCUMENT_FILE, text);
  assertKnown(DOCUMENT_FILE, wanted, broker.fleet);
  if (wanted.site !== undefined)
    throw new UsageError(`${DOCUMENT_FILE} is for one site. Publish a document for the whole fleet first`);
  const document = {
    ...withSuccessions(wanted, broker.fleet, null),
    version: nextVersion(wanted.version, 0, false),
  };
  await broker.publish("", signDocument(document, [key]));
  if (text !== null) {
    await recordVersion(DOCUMENT_FILE, text, document.version);
    log(`Published ${DOCUMENT_FILE}, the fleet's first document.`);
  }
  return document;
}

/**
 * Copies a rollout's changes into `fleet.yaml`, so that the next `publish` does not revert them. The operator's unpublished edits stay. If
 * one is in a field that the rollout has changed too, the file is left alone, and `publish` will ask for a merge.
 */
export async function updateDocumentFile(before: FleetDocument, after: FleetDocument): Promise<void> {
  if (!existsSync(DOCUMENT_FILE)) return;
  const isAsBefore = (name: string, value: unknown): boolean =>
    isDeepStrictEqual(value, fieldsOf(before)[name]);
  const changes = Object.entries(after).filter(([name, value]) => !isAsBefore(name, value));
  await editDocument(DOCUMENT_FILE, (document) => {
    const [conflict] = changes.find(([name]) => !isAsBefore(name, fieldsOf(document)[name])) ?? [];
    if (conflict) throw new Error(`its \`${conflict}\` differs from the document before the rollout`);
    return { ...document, ...Object.fromEntries(changes) };
  }).catch((error: unknown) =>
    log(
      `${DOCUMENT_FILE} was not updated: ${messageOf(error)}. Merge the output of trivet fleet get into it.`,
    ),
  );
}

/** Returns the artifacts that a document names, for all sites or in a rule. */
export function listSoftware({ software, rules = [] }: FleetDocument): readonly SoftwareEntry[] {
  return [software, ...rules.map(({ set }) => set.software)].flatMap((each = {}) =>
    Object.values(each).flatMap((entry) => entry ?? []),
  );
}
