import {
  EXIT_CODE,
  type FlagSpec,
  type ParsedArguments,
  printNote,
  printResult,
  UsageError,
} from "../../cli/command.ts";
import { durationFlag } from "../../cli/duration-flag.ts";
import { parse } from "../../core/config/schema.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import {
  type AppDocument,
  NOT_INSTALLED,
  type Target,
  targetOf,
} from "../../services/apps/format/app-document.ts";
import { APP_NAME, type CatalogEntry, entryOf } from "../../services/apps/format/catalog.ts";
import {
  describeBlob,
  packRelease,
  type Release,
  type ReleaseId,
} from "../../services/apps/format/release.ts";
import { ARCHITECTURES } from "../../services/fleet/artifact-policy.ts";
import { ignore } from "../../services/kubernetes/node/kube-client.ts";
import { exclusively } from "../fleet/directory/fleet-file.ts";
import { parseShares } from "../fleet/publish.ts";
import { tagOf } from "../fleet/registry.ts";
import { EVERYONE, type Group, groupsOf } from "../fleet/rollout/rollout.ts";
import { DEADLINE, log, parseRunFlags } from "../fleet/rollout/rollout-run.ts";
import { type AppChange, prepareSteps, rollOutApp, withTargets } from "./app-rollout.ts";
import {
  assertAllowed,
  type Contents,
  countFetched,
  describeFetched,
  isApplied,
  listChanges,
  sealSecrets,
  warnOfOldSeals,
} from "./contents.ts";
import { pathOfBlob, pinImages } from "./images.ts";
import type { PublishedApp } from "./published-app.ts";
import { type Session, withApp, withSession } from "./session.ts";
import { readSource } from "./source.ts";

/** The commands that change which release the sites run. */

const DEFAULT_ARCHITECTURE = "arm64";
/** Trivet and Kubernetes have their own objects there. */
const RESERVED_NAMESPACE = /^(?:kube-.*|trivet(?:-.*)?)$/;

export const SITES_FLAG: FlagSpec = {
  name: "sites",
  placeholder: "SITES",
  doc: "change only these sites (comma-separated)",
};
export const NAMESPACE_FLAG: FlagSpec = {
  name: "namespace",
  placeholder: "NAME",
  doc: "the namespace of a new app (default: its name)",
};
export const TIMEOUT = durationFlag({
  name: "timeout",
  doc: "how long a site waits for each hook, and then for the pods",
  default: "5m",
  minMs: 1_000,
  maxMs: 86_400_000,
});

/** Makes a release of the operands, and rolls it out. Resolves with the exit code. */
export async function deploy(args: ParsedArguments): Promise<number> {
  const [shares, timeoutS] = [parseShares(args), Math.ceil(TIMEOUT.readMs(args) / 1_000)];
  const source = await readSource(args);
  const change = await withSession(args, async (session): Promise<AppChange | null> => {
    const name = args.text("name") ?? session.shipper.app ?? source.name;
    const app = await session.open(name, findEntry(session, name, args));
    const isKnown = await checkerOf(app);
    const [sites, pilots] = [readSites(args, "sites", isKnown), readSites(args, "pilots", isKnown)];
    const flags = parseRunFlags(args, readSites(args, "skip", isKnown) ?? []);
    if (sites !== null && pilots !== null) throw new UsageError("Pass either --sites or --pilots");

    const rendered = (await source.render(name, app.entry.namespace)).filter(isApplied);
    if (rendered.length === 0)
      throw new UsageError(`The app has no objects. To remove it, run trivet app remove ${name}`);
    assertAllowed(rendered, app.entry);
    printNote(warnOfOldSeals([rendered, source.siteValues], [app.sealingKey]));
    const architectures = await findArchitectures(app, args);
    const { objects, images } = await pinImages(rendered, source.archives, architectures);
    const contents = { objects: sealSecrets(objects, app), images, siteValues: source.siteValues, timeoutS };

    const { document } = app;
    // A release that cannot be read must not keep the next one from being deployed.
    const read = (target?: Target) =>
      target?.release && app.readRelease(target.release).catch(ignore("release-failed"));
    const [current, unfinished] = [
      (await read(targetFor(document, sites))) ?? null,
      await read(document.rollout?.target),
    ];
    const changes = listChanges(current, contents, app.entry.namespace);
    const isResumed = unfinished && listChanges(unfinished, contents, app.entry.namespace).length === 0;
    const draft = draftRelease(app, contents, source.description);
    const bytes = countFetched(current, contents, draft.id.bytes, architectures);
    const lines = [...changes.map((line) => `  ${line}`), `A site fetches ${describeFetched(bytes)}.`];
    const isEverywhere =
      document.rollout === undefined && (sites !== null || Object.keys(document.sites).length === 0);
    if (args.has("dry-run") || (changes.length === 0 && isEverywhere)) {
      const text =
        changes.length === 0
          ? ["Nothing has changed."]
          : [`Release ${draft.id.number} of ${name} would be:`, ...lines];
      printResult(args, { app: name, changes, bytes }, text);
      return null;
    }

    const isNew = !session.names.includes(name);
    if (isNew || session.hasNewRegistry)
      await exclusively(() => session.publishCatalog(isNew ? { [name]: app.entry } : {}))(args);
    const resumed = isResumed && document.rollout?.target.release;
    // The registry may have lost a blob of the release that is resumed.
    const id = await pushRelease(app, resumed ? { ...draft, id: resumed } : draft, true);
    log(
      isResumed
        ? `Continuing the rollout of release ${id.number} of ${name}.`
        : [`Release ${id.number} of ${name}:`, ...lines].join("\n"),
    );
    const after = withRelease(document, sites, id, isResumed ? document.latest : draft.id);
    const trials = sites === null ? groupsOf(pilots ?? [], shares) : [groupFor(sites)];
    const everyone = { ...groupFor(sites), label: "confirmation" };
    return {
      ...flags,
      app: name,
      sites,
      release: id.number,
      rollout: await prepareSteps(app, after, targetFor(after, sites), trials, everyone),
    };
  });
  return change === null ? EXIT_CODE.done : rollOutApp(args, change);
}

/** Makes a new release with an earlier one's contents. Without a number, it ends an unfinished rollout, or else undoes the last release. */
export function rollBack(args: ParsedArguments): Promise<number> {
  return changeAtOnce(args, async (app, sites) => {
    const { rollout, ...stable } = app.document;
    const [, given] = args.operands;
    if (given !== undefined && !/^[1-9]\d*$/.test(given))
      throw new UsageError("The release must be a number from trivet app history");
    if (given === undefined && rollout !== undefined && sites === null) return stable;
    const present = targetFor(app.document, sites).release;
    const number =
      given === undefined ? present && (await app.readRelease(present))?.replaces : Number(given);
    if (!number)
      throw new TrivetError(
        "not-found",
        `${app.name} has no earlier release to return to. To remove it, run trivet app remove ${app.name}.`,
      );
    const { id, release } = await app.findRelease(number);
    const draft = draftRelease(app, release, `rollback to ${number}`, id.origin);
    await pushRelease(app, draft, false);
    log(`Release ${draft.id.number} of ${app.name} has the contents of release ${number}.`);
    return withRelease(app.document, sites, draft.id, draft.id);
  });
}

/** Restarts the app's pods, or tries a failed release again. */
export function bump(counter: "restart" | "attempt"): (args: ParsedArguments) => Promise<number> {
  return (args) =>
    changeAtOnce(args, async ({ document, name, nextVersion }, sites) => {
      if (document.rollout !== undefined)
        throw new TrivetError(
          "conflict",
          `A rollout of ${name} is unfinished. Deploy again to finish it, or run trivet app rollback ${name}.`,
        );
      const bumped = (target: Target): Target => ({ ...target, [counter]: nextVersion });
      const exceptions = withTargets(document, sites ?? Object.keys(document.sites), (site) =>
        bumped(targetOf(document, site)),
      );
      return sites === null ? { ...exceptions, all: bumped(document.all) } : exceptions;
    });
}

export function remove(args: ParsedArguments): Promise<number> {
  return changeAtOnce(args, async ({ document }, sites) => withTargets(document, sites, () => NOT_INSTALLED));
}

/** Publishes a change in one step, and waits for the sites. It is not undone if they fail, since it is usually a repair itself. */
async function changeAtOnce(
  args: ParsedArguments,
  change: (app: PublishedApp, sites: readonly string[] | null) => Promise<AppDocument>,
): Promise<number> {
  const flags = { soakMs: 0, deadlineMs: DEADLINE.readMs(args), stopAt: 100, skipped: [] };
  const prepared = await withApp(args, async (app): Promise<AppChange> => {
    const sites = readSites(args, "sites", await checkerOf(app));
    const after = await change(app, sites);
    const target = targetFor(after, sites);
    const rollout = await prepareSteps(app, after, target, [], groupFor(sites));
    return { ...flags, app: app.name, sites, release: target.release?.number ?? null, rollout };
  });
  return rollOutApp(args, prepared);
}

/** Returns the app's entry in the catalog, or the one that a new app gets. Throws a `UsageError`. */
export function findEntry({ catalog }: Session, name: string, args: ParsedArguments): CatalogEntry {
  parse(
    APP_NAME,
    name,
    (fault) =>
      new UsageError(
        `Cannot name an app ${JSON.stringify(name)}: ${fault.replace("the content", "its name")}`,
      ),
  );
  const known = catalog && entryOf(catalog, name);
  const namespace = args.text(NAMESPACE_FLAG.name) ?? known?.namespace ?? name;
  if (known && known.namespace !== namespace)
    throw new UsageError(
      `${name} is in the namespace ${known.namespace}. An app cannot move, because its volumes would stay behind`,
    );
  if (known) return known;
  parse(APP_NAME, namespace, (fault) => new UsageError(fault.replace("the content", "--namespace")));
  const [owner] =
    Object.entries(catalog?.apps ?? {}).find(([, entry]) => entry.namespace === namespace) ?? [];
  if (owner !== undefined || RESERVED_NAMESPACE.test(namespace))
    throw new UsageError(
      `The namespace ${namespace} belongs to ${owner ?? "the cluster"}. Choose another with --namespace`,
    );
  return { namespace, sinceS: 0 };
}

async function findArchitectures(app: PublishedApp, args: ParsedArguments): Promise<readonly string[]> {
  const given = args.list("arch").flatMap((list) => list.split(","));
  if (given.some((arch) => !ARCHITECTURES.includes(arch)))
    throw new UsageError(`--arch must be among ${ARCHITECTURES.join(", ")}`);
  if (given.length > 0) return [...new Set(given)].sort();
  const { broker, shipper } = app.session;
  const reportsOf = (
    sites: ReadonlyMap<
      string,
      { readonly report: { readonly architectures?: readonly string[] | undefined } | null }
    >,
  ) => [...sites.values()].flatMap(({ report }) => report?.architectures ?? []);
  const found = reportsOf(await app.sites());
  // The sites report on an app only once it is in the catalog.
  if (found.length === 0 && shipper.app === null) found.push(...reportsOf(await broker.reports()));
  const known = ARCHITECTURES.filter((arch) => found.includes(arch)).sort();
  return known.length > 0 ? known : [DEFAULT_ARCHITECTURE];
}

interface Draft {
  readonly id: ReleaseId;
  readonly release: Release;
  readonly blob: Buffer;
}

function draftRelease(
  { document, session }: PublishedApp,
  contents: Contents,
  description: string,
  origin?: number,
): Draft {
  const { objects, images, siteValues, timeoutS } = contents;
  // A stolen key may have signed any number.
  const number = Math.min(document.latest?.number ?? 0, document.version) + 1;
  const release = {
    ...{ at: Math.floor(Date.now() / 1_000), by: session.shipper.name, description },
    ...{ previous: document.latest, replaces: document.all.release?.number ?? null },
    ...{ timeoutS, siteValues, images, objects },
  };
  const blob = packRelease(release);
  return { id: { ...describeBlob(blob), number, origin: origin ?? number }, release, blob };
}

/** `isCached` is false if the registry must already have the images. */
async function pushRelease(
  { repository }: PublishedApp,
  { id, release, blob }: Draft,
  isCached: boolean,
): Promise<ReleaseId> {
  const blobs = release.images.flatMap(({ index, blobs }) => [index, ...Object.values(blobs).flat()]);
  const uploads = blobs.map((each) => ({ ...each, ...(isCached && { source: pathOfBlob(each) }) }));
  await repository.push(tagOf(id), [{ ...id, source: blob }, ...uploads]);
  return id;
}

function withRelease(
  document: AppDocument,
  sites: readonly string[] | null,
  release: ReleaseId | null,
  latest: ReleaseId | null,
): AppDocument {
  return { ...withTargets(document, sites, () => ({ ...targetFor(document, sites), release })), latest };
}

/** Returns the target of the first of these sites, or that of all sites for null. */
function targetFor(document: AppDocument, sites: readonly string[] | null): Target {
  return sites?.[0] === undefined ? document.all : targetOf(document, sites[0]);
}

function groupFor(sites: readonly string[] | null): Group {
  return sites === null ? EVERYONE : { label: sites.join(", "), for: [{ site: sites }] };
}

/** A team knows only the sites that have connected to the broker. */
async function checkerOf(app: PublishedApp): Promise<(site: string) => boolean> {
  const sites = await app.sites();
  return (site) => sites.has(site);
}

/** Returns null without the flag. Throws a `UsageError` for an unknown site. */
function readSites(
  args: ParsedArguments,
  flag: string,
  isKnown: (site: string) => boolean,
): readonly string[] | null {
  const sites = args.list(flag).flatMap((list) => list.split(","));
  const unknown = sites.find((site) => !isKnown(site));
  if (unknown !== undefined)
    throw new UsageError(
      `--${flag}: the fleet has no site ${JSON.stringify(unknown)}. With a team's key, a site counts only once it has connected`,
    );
  return sites.length > 0 ? sites : null;
}
