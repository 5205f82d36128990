import type { KeyObject } from "node:crypto";
import { existsSync } from "node:fs";
import { copyFile, rename, rm } from "node:fs/promises";
import { basename, join } from "node:path";
import { isDeepStrictEqual } from "node:util";
import { EXIT_CODE, type Output, UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { isWebUrl } from "../../core/config/setting-kind.ts";
import { fieldsOf } from "../../platform/encoding/codec.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { hashFile } from "../../protocol/artifacts/artifact.ts";
import {
  type FleetDocument,
  openDocument,
  type SoftwareEntry,
  signDocument,
} from "../../protocol/documents/fleet-document.ts";
import type { FleetBroker } from "../../server/fleet/fleet-broker.ts";
import { exclusively, type Fleet, knownFleet, knownSites, readFleet } from "../../server/fleet/fleet-file.ts";
import { type Connection, findOfficeLogin, withBroker } from "../../server/fleet/with-broker.ts";
import {
  type Build,
  type BuildOptions,
  buildFromFiles,
  type Listed,
  listArtifact,
  planBuilds,
  withSoftware,
} from "./build-artifact.ts";
import { DOCUMENT_FILE, editDocument, parseDocument, recordVersion } from "./directory/document-file.ts";
import { artifactKeyFlag } from "./directory/secrets.ts";
import { assertKnown, type StepsRequest, withSuccessions, writeRollout } from "./publish.ts";
import { ARTIFACTS, Repository, tagOf } from "./registry.ts";
import { assertFinished, bytesOf, lastStepOf } from "./rollout/rollout.ts";
import { log, type RunLimits, rollOut } from "./rollout/rollout-run.ts";
import { nextVersion, readSigners } from "./signers.ts";

export const ARTIFACT_KEY = artifactKeyFlag("artifact-key");

/** Where the sites get artifacts from. */
export interface EntryRequest {
  readonly connection: Connection;
  /** The URL of the artifact or of its directory. The default is the fleet's. */
  readonly url: string | undefined;
  /** The directory that the web server serves. */
  readonly directory: string | undefined;
  /** A new number makes the sites retry an artifact that has failed there. */
  readonly attempt: number | undefined;
}

export interface AddRequest extends EntryRequest {
  readonly artifactPath: string;
  readonly documentPath: string;
}

export interface UpdateRequest extends EntryRequest {
  readonly steps: StepsRequest;
  readonly limits: RunLimits;
  /** The flags that give `trivet rollout run` the same limits, as the user has written them. */
  readonly resumeFlags: readonly string[];
  readonly artifactKeyFile: string | undefined;
  /** A new update window for the sites. */
  readonly window: string | undefined;
}

export interface DeployUpdateRequest extends UpdateRequest {
  /** Artifacts, or else the files to build them from. */
  readonly paths: readonly string[];
  readonly build: BuildOptions;
}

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

/** Adds an artifact to the software listed in a document file.  */
export async function add(request: AddRequest): Promise<Output> {
  const path = request.documentPath;
  const { url, directory } = findDestination(request, readFleet());
  const listed = await listAt(request.artifactPath, url, request);
  await upload(listed, { url, directory });
  await editDocument(path, (document) => withSoftware(document, listed));
  const { manifest, entry } = listed;
  const advice =
    directory === null && typeof url === "string"
      ? ` Upload the artifact to ${withoutLogin(entry.from)}.`
      : "";
  return {
    result: entry,
    text: `Added ${manifest.name} ${manifest.version} to ${path}.${advice} To roll it out, run trivet rollout create.`,
  };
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

/** Rolls out the artifacts in `paths`, or those that it builds from these files. */
export function deploy(request: DeployUpdateRequest): Promise<Output> {
  const { paths } = request;
  if (paths.every((path) => path.endsWith(".tvt")))
    return rollOutArtifacts(request, {
      artifacts: paths,
      file: `${basename(paths[0] ?? "", ".tvt")}.rollout`,
    });
  const builds = planBuilds(paths, request.build);
  const [file = ""] = builds.map((each) => `${stemOf(each)}.rollout`);
  return rollOutArtifacts(request, {
    artifacts: (directory) => build(request.artifactKeyFile, builds, directory),
    file,
  });
}

/** Rolls out artifacts by adding them to the published document.  */
export async function rollOutArtifacts(request: UpdateRequest, source: ArtifactSource): Promise<Output> {
  const { connection, steps, limits, window } = request;
  // Check the key and the sites first, because the build may take a long time.
  const fleet = knownFleet();
  const { key } = readSigners(steps, fleet, {
    fleet: fleet.fleet,
    version: 1,
  });
  knownSites(fleet, steps.pilots);
  knownSites(fleet, steps.skipped);
  const { url, directory } = findDestination(request, fleet);

  const { artifacts, file } = source;
  const paths = typeof artifacts === "function" ? await artifacts(directory ?? ".") : artifacts;
  const removeBuilt = async (): Promise<void> => {
    if (paths !== artifacts) for (const path of paths) await rm(path);
  };
  const listed = await Promise.all(paths.map((path) => listAt(path, url, request)));
  const prepare = async (broker: FleetBroker) => {
    assertDistinct(listed);
    const before = (await broker.documents([""])).get("") ?? (await publishFirst(broker, key));
    assertFinished(before);
    source.assertReady?.(before);
    const settings = window !== undefined && { settings: { ...before.settings, "update-window": window } };
    const after = { ...listed.reduce(withSoftware, before), ...settings };
    const written = await writeRollout(file, { before, after }, broker, steps);
    for (const each of listed) await upload(each, { url, directory });
    return { before, ...written };
  };
  const { before, rollout, summary } = await exclusively(() => withBroker(connection, prepare)).catch(
    async (error: unknown) => {
      // Delete the artifacts that were just built. Otherwise `trivet update publish` on this directory would offer them to the sites.
      await removeBuilt();
      throw error;
    },
  );
  if (typeof url === "string")
    for (const { path, entry } of listed)
      log(`The sites will download ${path} from ${withoutLogin(entry.from)}. They wait until it is there.`);
  else await removeBuilt();
  log(
    `${summary}\nIf this command is interrupted, continue with: trivet rollout run ${[file, ...request.resumeFlags].join(" ")}`,
  );
  const output = await rollOut({ connection, path: file, limits });
  const outcome = output.exitCode === EXIT_CODE.failed ? rollout.undo : lastStepOf(rollout);
  await exclusively(() => updateDocumentFile(before, openDocument(bytesOf(outcome), [key]).content));
  return output;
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
  keyFile: string | undefined,
  builds: readonly Build[],
  directory: string,
): Promise<readonly string[]> {
  const key = ARTIFACT_KEY.read(keyFile);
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

/** Throws a `UsageError`. */
function findDestination(request: EntryRequest, fleet: Fleet | null): Destination {
  if (fleet?.hasServer && request.url === undefined) {
    if (request.directory !== undefined)
      throw new UsageError("Pass the URL of the directory in --to with --at");
    return {
      url: new Repository(fleet, ARTIFACTS, findOfficeLogin("operator"), request.connection),
      directory: null,
    };
  }
  const url = request.url ?? fleet?.updates ?? null;
  if (url === null) throw new UsageError("Pass the URL from which the sites download software with --at");
  if (!isWebUrl(url)) throw new UsageError("--at must be an http:// or https:// URL");
  return { url, directory: request.directory ?? null };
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

async function listAt(path: string, url: Destination["url"], { attempt }: EntryRequest): Promise<ListedFile> {
  const { manifest, entry } = await listArtifact(path, "");
  const inDirectory = (base: string) =>
    new URL(base).pathname.endsWith(".tvt")
      ? base
      : `${base.replace(/\/$/, "")}/${encodeURIComponent(basename(path))}`;
  const from = typeof url === "string" ? inDirectory(url) : url.urlOf(entry);
  return {
    path,
    manifest,
    entry: { ...entry, from, ...(attempt !== undefined && { attempt }) },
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
