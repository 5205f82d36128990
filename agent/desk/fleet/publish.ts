import { isUtf8 } from "node:buffer";
import { EXIT_CODE, type Output, printNote, UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { didYouMean } from "../../core/config/config-error.ts";
import { SETTINGS } from "../../core/config/settings.ts";
import { asciiLowerCase } from "../../core/store/sql/sql-tokens.ts";
import { readAtMost } from "../../platform/async/read-at-most.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { PATCHES } from "../../protocol/artifacts/artifact.ts";
import { desiredBroker } from "../../protocol/documents/desired-state.ts";
import { type FleetDocument, sealValue, signDocument } from "../../protocol/documents/fleet-document.ts";
import { formatVersion } from "../../protocol/documents/format-version.ts";
import { parseTrustedKey } from "../../protocol/keys/signature.ts";
import { connectToBroker } from "../../protocol/link/broker-stream.ts";
import type { FleetBroker } from "../../server/fleet/fleet-broker.ts";
import { type Fleet, knownFleet, knownSites, toText, writeFleet } from "../../server/fleet/fleet-file.ts";
import {
  type Connection,
  publicPem,
  readConnectionOptions,
  withBroker,
} from "../../server/fleet/with-broker.ts";
import { formatYaml, parseDocument, recordVersion, UNPUBLISHED } from "./directory/document-file.ts";
import { refreshEditorSchema } from "./directory/editor-schema.ts";
import { publishRevocations } from "./grants.ts";
import { describeChanges, planChange } from "./rollout/plan-change.ts";
import {
  assertFinished,
  entriesOf,
  lastStepOf,
  prepareRollout,
  type Rollout,
  type RolloutOptions,
  withoutRollout,
} from "./rollout/rollout.ts";
import { describeProgress, progressOf, sentDocument, sitesAt } from "./rollout/site-progress.ts";
import { assertAcceptable, isImplausible, nextVersion, readSigners, type SignerFiles } from "./signers.ts";

const REVOKED = "\nThe old key is revoked. Publish each per-site document again with the new key.";

export interface SiteRequest {
  readonly connection: Connection;
  /** Empty for the whole fleet. */
  readonly site: string;
}

export interface DocumentRequest {
  readonly connection: Connection;
  /** The document's file. */
  readonly path: string;
}

export interface PublishRequest extends DocumentRequest, SignerFiles {
  /** True to publish even if the file is not based on the published version. */
  readonly overwrites: boolean;
  /** The reports of these sites are ignored. */
  readonly skipped: readonly string[];
}

/** How the steps of a rollout are cut and signed. */
export interface StepsRequest extends SignerFiles {
  readonly pilots: readonly string[];
  /** The percentages of sites that follow the pilots. */
  readonly shares: readonly number[];
  readonly skipped: readonly string[];
}

export interface PrepareRequest extends DocumentRequest, StepsRequest {}

export async function get({ connection, site }: SiteRequest): Promise<Output> {
  const published = (await withBroker(connection, (broker) => broker.documents([site]))).get(site);
  if (published === undefined)
    throw new TrivetError("not-found", "No document has been published with the fleet's current key.");
  // The output is the base of the next edit, which must not make the rules for the pilots permanent.
  const { successions: _, ...content } = withoutRollout(published);
  if (published.rollout)
    printNote(
      `The rollout ${published.rollout.file} is unfinished. This document omits its changes, so publishing it reverts them.`,
    );
  return { result: content, text: formatYaml(content).trimEnd() };
}

export async function plan({ connection, path }: DocumentRequest): Promise<Output> {
  const { changes, shown } = await withBroker(connection, (broker) => compare(path, broker));
  return { result: changes, text: shown };
}

/** Publishes the document in a file. The exit code is 3 if a site has already refused the new document or failed to apply it. */
export async function publish(request: PublishRequest): Promise<Output> {
  const { connection, path, skipped } = request;
  await refreshEditorSchema();
  return withBroker(connection, async (broker, fleet) => {
    const { text, wanted, before, changes, shown } = await compare(path, broker);
    const signers = readSigners(request, fleet, wanted);
    const { key, newKey, isRotation } = signers;
    const version = nextVersion(wanted.version, before?.version ?? 0, isRotation);
    const isStolenKeyVersion = isRotation && isImplausible(before?.version ?? 0);
    if (!request.overwrites && !isStolenKeyVersion) assertBased(path, wanted, before);
    const keys = newKey === null ? {} : { keys: [publicPem(newKey)] };
    // A new fleet key must not vouch for what a thief has published with the old one.
    const base = isRotation ? withSuccessions(wanted, fleet, null) : wanted;
    const content = { ...base, version, ...(wanted.site === undefined && keys) };
    const bytes = signDocument(content, newKey === null ? [key] : [key, newKey]);
    assertAcceptable(content, signers, await pollSites(broker, wanted, skipped));
    await broker.publish(wanted.site ?? "", bytes);
    // Append the new key to `fleet.json`. Later commands, and sites that are enrolled later, trust only the last key in that list.
    if (newKey !== null && isRotation)
      await writeFleet({ ...fleet, operators: [...fleet.operators, publicPem(newKey)] });
    // Record the version, because the next edit of this file will be based on it.
    await recordVersion(path, text, version);
    // The list must be signed with the current key, and the broker may have lost it.
    if (wanted.site === undefined) await publishRevocations(broker, newKey ?? key);
    const trust = await followAuthorities(wanted, connection);
    const done = `Published version ${formatVersion(version)}, and updated \`version\` in ${path}.${isRotation ? REVOKED : ""}${trust}`;
    const sent = sentDocument(wanted.site === undefined ? "fleet" : "site", version, bytes);
    const sites = (await pollSites(broker, wanted, skipped)).map(([site, polled]) =>
      progressOf(site, polled, sent),
    );
    const summary = `${shown}\n${done}\nSites so far: ${describeProgress(sites)}`;
    return {
      result: { version, changes, sites },
      text: summary,
      exitCode: sitesAt(sites, "failed").length > 0 ? EXIT_CODE.degraded : EXIT_CODE.done,
    };
  });
}

/** Encrypts a secret from stdin for one site. The output is the value to put into a document's `apps`. */
export async function seal(site: string): Promise<Output> {
  const { fleet, sites } = knownFleet();
  const key = sites[site]?.key;
  if (key === undefined) throw new UsageError(`fleet.json has no site ${JSON.stringify(site)}`);
  const text = await readSecret(`trivet fleet seal ${site}`);
  const value = sealValue(text, { fleet, site, identity: parseTrustedKey(key, "fleet.json") });
  return { result: value, text: `{ sealed: ${value.sealed} }` };
}

/** Kubernetes' limit for a Secret. */
const SECRET_BYTES_MAX = 1024 * 1024;

/** Reads a text from stdin, without its last line break. Rejects with a `UsageError`. */
export async function readSecret(command: string): Promise<string> {
  const bytes = await readAtMost(process.stdin, SECRET_BYTES_MAX);
  if (bytes === null) throw new UsageError("The secret exceeds the limit of 1 MiB");
  if (!isUtf8(bytes))
    throw new UsageError("The input is not valid UTF-8. Convert it, or encode it with base64");
  const text = new TextDecoder().decode(bytes).replace(/\r?\n$/, "");
  if (text === "") throw new UsageError(`No secret on standard input. Run ${command} <FILE`);
  return text;
}

/** Signs a rollout's steps and writes them to `PATH.rollout`, so that `trivet rollout run` can publish them without the key. */
export async function prepare(request: PrepareRequest): Promise<Output> {
  const { connection, path } = request;
  return withBroker(connection, async (broker) => {
    const { text, wanted, before, shown } = await compare(path, broker);
    if (before === null || wanted.site !== undefined)
      throw new UsageError(
        "A rollout can only update an existing fleet-wide document. Use trivet fleet publish instead",
      );
    const file = `${path}.rollout`;
    assertFinished(before);
    assertBased(path, wanted, before);
    const { rollout, summary } = await writeRollout(file, { before, after: wanted }, broker, request);
    await recordVersion(path, text, lastStepOf(rollout).version);
    return {
      result: { file },
      text: `${shown}\n${summary}\nTo start, run trivet rollout run ${file}, here or on a machine without the key.`,
    };
  });
}

/** Signs a rollout and writes it to `file`. Resolves with the rollout and a summary for the operator. */
export async function writeRollout(
  file: string,
  change: Pick<RolloutOptions, "before" | "after">,
  broker: FleetBroker,
  request: StepsRequest,
): Promise<{ readonly rollout: Rollout; readonly summary: string }> {
  const { before, after } = change;
  const signers = readSigners(request, broker.fleet, after);
  const version = nextVersion(after.version, before.version, false);
  assertAcceptable({ version }, signers, await pollSites(broker, after, request.skipped));
  const pilots = knownSites(broker.fleet, request.pilots);
  const rollout = prepareRollout({
    ...change,
    file,
    pilots,
    shares: request.shares,
    key: signers.key,
    version,
  });
  await replaceFileAt(file, toText(rollout));
  const warnings = Object.keys(rollout.software)
    .filter((name) => entriesOf(before, name).length === 0)
    .filter((name) => name !== PATCHES)
    .map(
      (name) =>
        `This is the fleet's first release of ${name}, so an undo has none to return to. It would leave the package installed.`,
    );
  const steps = rollout.steps.map(({ label }) => label).join("; ");
  return { rollout, summary: [...warnings, `Wrote ${file} with these signed steps: ${steps}.`].join("\n") };
}

/** Polls the sites to which a document applies, and returns their reports. The `skipped` sites are left out. */
async function pollSites(broker: FleetBroker, { site }: FleetDocument, skipped: readonly string[]) {
  const ignored = knownSites(broker.fleet, skipped);
  return [...(await broker.reports({ only: site }))].filter(([each]) => !ignored.includes(each));
}

/** Reads the document in a file and compares it with the published documents. */
async function compare(path: string, broker: FleetBroker) {
  const { fleet } = broker;
  const text = readTextFile(path);
  const wanted = parseDocument(path, text);
  const { site } = wanted;
  assertKnown(path, wanted, fleet);
  const sites = site === undefined ? broker.sites : [site];
  const present = await broker.documents(["", ...sites]);
  const before = present.get(site ?? "") ?? null;
  const changes = planChange(fleet.fleet, sites, (each) => {
    const now = { fleet: present.get("") ?? null, site: present.get(each) ?? null };
    return { before: now, after: site === undefined ? { ...now, fleet: wanted } : { ...now, site: wanted } };
  });
  const shown = [describeChanges(changes, sites.length), ...describeUncaptured(wanted)].join("\n");
  return { text, wanted: withSuccessions(wanted, fleet, before), before, changes, shown };
}

/**
 * Every fleet-wide document must carry all successions, for the sites that have been offline since. The `published` document may have more
 * than `fleet.json`, if another desk has replaced a key.
 */
export function withSuccessions(
  { successions: _, ...document }: FleetDocument,
  { successions: own }: Fleet,
  published: FleetDocument | null,
): FleetDocument {
  const chains = (["grant", "artifact"] as const).flatMap((which) => {
    const chain = [...new Set([own, published?.successions].flatMap((each) => each?.[which] ?? []))];
    return chain.length > 0 ? [[which, chain] as const] : [];
  });
  return document.site === undefined && chains.length > 0
    ? { ...document, successions: Object.fromEntries(chains) }
    : document;
}

/** A typo in `keep-purged` would let a site's purge delete its rows at head office. It is no error, since other documents may capture more. */
function describeUncaptured({ send, settings }: FleetDocument): readonly string[] {
  const captured = SETTINGS.capture.kind.parse(settings?.["capture"])?.map(asciiLowerCase);
  return (send?.["keep-purged"] ?? [])
    .filter((table) => captured?.includes(asciiLowerCase(table)) === false)
    .map(
      (table) =>
        `Warning: keep-purged names ${table}, which is not captured${didYouMean(table, captured ?? [])}`,
    );
}

/** Throws if the document is for an unknown fleet or site. No site would accept it, but the broker could retain it over a valid one. */
export function assertKnown(path: string, wanted: FleetDocument, { fleet, sites }: Fleet): void {
  if (wanted.fleet !== fleet)
    throw new UsageError(`${path} is for the fleet ${wanted.fleet}, but fleet.json is for ${fleet}`);
  if (wanted.site !== undefined && !Object.hasOwn(sites, wanted.site))
    throw new UsageError(
      `${path}: fleet.json has no site ${wanted.site}${didYouMean(wanted.site, Object.keys(sites))}`,
    );
}

/** Requires the file to be based on the published version, so that two operators do not overwrite each other's changes. */
function assertBased(path: string, { version, site }: FleetDocument, before: FleetDocument | null): void {
  if (before === null || before.version === version) return;
  const based =
    version === UNPUBLISHED ? "has no base version" : `is based on version ${formatVersion(version)}`;
  const get = `trivet fleet get${site === undefined ? "" : ` ${site}`}`;
  throw new TrivetError(
    "conflict",
    `${path} ${based}, but version ${formatVersion(before.version)} has been published. Nothing was published.\nMerge the output of ${get} into the file and set \`version: ${before.version}\`, or overwrite with --replace.`,
  );
}

/**
 * Copies the broker's CA certificates from a published document into `fleet.json`, where later commands and enrolments need them. Tests the
 * certificates first by connecting to the broker, as a site does. Resolves with a message for the operator, or "".
 */
async function followAuthorities(document: FleetDocument, connection: Connection): Promise<string> {
  const fleet = knownFleet();
  const { url, authorities = fleet.authorities } = desiredBroker({ fleet: document, site: null }) ?? {};
  if (document.site !== undefined || url !== fleet.broker || authorities === fleet.authorities) return "";
  try {
    (await connectToBroker({ broker: url, authorities, ...readConnectionOptions(connection) })).destroy();
  } catch (error) {
    return `\nThe new CA certificates do not work with the broker yet: ${messageOf(error)}.\nfleet.json keeps the old ones. Once the broker has its new certificate, publish again with --broker-ca FILE.`;
  }
  await writeFleet({ ...fleet, authorities });
  return "\nSaved the broker's new CA certificates in fleet.json.";
}
