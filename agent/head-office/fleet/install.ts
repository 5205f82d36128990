import type { KeyObject } from "node:crypto";
import { rm } from "node:fs/promises";
import { basename, join } from "node:path";
import { type FlagSpec, type ParsedArguments, printResult, UsageError } from "../../cli/command.ts";
import { isWebUrl, optionalTimeWindow } from "../../core/config/setting-kind.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { type FleetDocument, signDocument } from "../../services/fleet/document/fleet-document.ts";
import { buildFromFiles, describeBuild, type Listed, listArtifact, withSoftware } from "./build-artifact.ts";
import type { FleetBroker } from "./fleet-broker.ts";
import { exclusively, knownFleet } from "./fleet-file.ts";
import { editDocument, parseShares, writeRollout } from "./publish.ts";
import { assertFinished } from "./rollout.ts";
import { log, parseRunFlags, rollOut } from "./rollout-run.ts";
import { nextVersion, readSigners } from "./signers.ts";
import { operatorKey, parseSitesFlag, withBroker } from "./with-broker.ts";

export const ENTRY_FLAGS: readonly FlagSpec[] = [
  {
    name: "at",
    placeholder: "URL",
    isRequired: true,
    doc: "where sites download the artifact: the URL of its directory, or one that ends in .tvt",
  },
  {
    name: "attempt",
    placeholder: "N",
    doc: "make sites retry an artifact that has failed there, with a number that you have not used for it",
  },
];

const RESUMED_FLAGS = ["soak", "stop-at", "deadline", "skip"];

/** Adds an artifact to the software listed in a document file. The default file is `fleet.yaml`. */
export async function add(args: ParsedArguments): Promise<void> {
  const path = args.text("document") ?? "fleet.yaml";
  const listed = await listAt(args.operand, args);
  await editDocument(path, (document) => withSoftware(document, listed));
  const { manifest, entry } = listed;
  printResult(
    args,
    entry,
    `Added ${manifest.name} ${manifest.version} to ${path}. Upload the artifact to ${withoutLogin(entry.from)}, then prepare a rollout.`,
  );
}

/** Rolls out an artifact by adding it to the published document. Builds the artifact first if needed. Resolves with the exit code. */
export async function install(args: ParsedArguments): Promise<number> {
  // Check all flags first, because the build may take a long time.
  const [shares, window] = [parseShares(args), args.text("window")];
  if (window !== undefined && optionalTimeWindow.parse(window) === undefined)
    throw new UsageError(`--window: ${optionalTimeWindow.allowed}`);
  const fleet = knownFleet();
  const { key } = readSigners(args, fleet, { fleet: fleet.fleet, version: 1 });
  parseSitesFlag(args, "pilots", fleet);
  parseRunFlags(args, fleet);
  urlOf("", args);

  const isBuilt = args.operands.length === 1 && args.operand.endsWith(".tvt");
  const path = isBuilt ? args.operand : await build(args);
  const listed = await listAt(path, args);
  log(
    `The sites will download ${path} from ${withoutLogin(listed.entry.from)}. They wait until it is there.`,
  );
  const file = basename(path).replace(/\.tvt$/, ".rollout");
  const prepare = async (broker: FleetBroker): Promise<void> => {
    const before = (await broker.documents([""])).get("") ?? (await publishEmpty(broker, key));
    assertFinished(before);
    const settings = window !== undefined && { settings: { ...before.settings, "update-window": window } };
    const { summary } = await writeRollout(
      file,
      { before, after: { ...withSoftware(before, listed), ...settings }, shares },
      broker,
      args,
    );
    const flags = RESUMED_FLAGS.flatMap((name) => args.list(name).map((value) => ` --${name} ${value}`));
    log(
      `${summary}\nIf this command is interrupted, continue with: trivet fleet rollout ${file}${flags.join("")}`,
    );
  };
  await exclusively(() => withBroker(args, prepare))(args).catch(async (error: unknown) => {
    // Delete the artifact that was just built. Otherwise `trivet channel publish` on this directory would offer it to the sites.
    if (!isBuilt) await rm(path);
    throw error;
  });
  return rollOut(args, file);
}

/** Builds and signs an artifact in the directory of `--to`, and resolves with its path. */
async function build(args: ParsedArguments): Promise<string> {
  const [directory, { operands }] = [args.text("to"), args];
  if (!args.has("artifact-key")) throw new UsageError("Pass --artifact-key, to sign the artifact");
  const description = describeBuild(operands, args);
  // The build number keeps this file from overwriting an earlier build of the same version, which sites may still need.
  const path = join(directory ?? ".", `${description.name}_${description.version}_${description.number}.tvt`);
  await buildFromFiles(path, operands, description, operatorKey(args, "artifact-key"));
  return path;
}

function urlOf(path: string, args: ParsedArguments): string {
  const at = args.text("at");
  if (!isWebUrl(at)) throw new UsageError("--at must be an http:// or https:// URL");
  return new URL(at).pathname.endsWith(".tvt")
    ? at
    : `${at.replace(/\/$/, "")}/${encodeURIComponent(basename(path))}`;
}

/** Returns the URL without its password and query, which may be secret. */
function withoutLogin(url: string): string {
  const { origin, pathname } = new URL(url);
  return origin + pathname;
}

async function listAt(path: string, args: ParsedArguments): Promise<Listed> {
  const { manifest, entry } = await listArtifact(path, urlOf(path, args));
  return {
    manifest,
    entry: { ...entry, ...(args.has("attempt") && { attempt: Number(args.text("attempt")) }) },
  };
}

/** Publishes an empty document for a new fleet, because a rollout can only change a document that is already published. */
async function publishEmpty(broker: FleetBroker, key: KeyObject): Promise<FleetDocument> {
  const reports = [...(await broker.reports({})).values()];
  if (reports.some(({ report }) => report?.seen.fleet))
    throw new TrivetError(
      "conflict",
      "The broker has lost the fleet's document, which the sites still have. Publish it again first.",
    );
  const document = { fleet: broker.fleet.fleet, version: nextVersion(0, 0, false) };
  await broker.publish("", signDocument(document, [key]));
  return document;
}
