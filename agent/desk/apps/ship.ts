import { EXIT_CODE, type ParsedArguments, printResult, UsageError } from "../../cli/command.ts";
import { ignore } from "../../platform/trivet-error.ts";
import { type AppDocument, type Target, targetOf } from "../../protocol/apps/app-document.ts";
import type { CatalogEntry } from "../../protocol/apps/catalog.ts";
import { describeBlob, packRelease, type Release, type ReleaseId } from "../../protocol/apps/release.ts";
import { exclusively } from "../../server/fleet/fleet-file.ts";
import { tagOf, type Upload } from "../fleet/registry.ts";
import { EVERYONE, type Group, groupsOf } from "../fleet/rollout/rollout.ts";
import { log, parseRunFlags } from "../fleet/rollout/rollout-run.ts";
import { type AppChange, prepareSteps, rollOutApp, withTargets } from "./app-rollout.ts";
import { type Contents, describeFetched, listBlobs } from "./contents.ts";
import type { PublishedApp } from "./published-app.ts";
import { type Session, withSession } from "./session.ts";

/** Makes releases and rolls them out, whether they have Kubernetes' objects or tables. */

/** What a command wants to release. */
export interface Shipment {
  readonly app: PublishedApp;
  /** The entries that the catalog must get first. */
  readonly entries: Readonly<Record<string, CatalogEntry>>;
  /** `current` is the release that the sites have, or null if there is none or it cannot be read. */
  propose(current: Release | null): Promise<Proposal>;
}

export interface Proposal {
  readonly contents: Contents;
  readonly description: string;
  /** The blobs that the registry may lack. */
  readonly uploads: readonly Upload[];
  /** What differs from the current release, one line each. */
  readonly changes: readonly string[];
  isSameAs(other: Contents): boolean;
  /** Returns how many bytes a site fetches, by the kind of site. `ownBytes` is the size of the release itself. */
  countFetched(ownBytes: number): Readonly<Record<string, number>>;
}

/**
 * Rolls a release out to the pilots, and then to each of the `shares`. With null for `shares`, all sites get it at once, and it is not undone
 * if some fail. Resolves with the exit code.
 */
export async function ship(
  args: ParsedArguments,
  shares: readonly number[] | null,
  open: (session: Session) => Promise<Shipment>,
): Promise<number> {
  const change = await withSession(args, async (session): Promise<AppChange | null> => {
    const { app, entries, propose } = await open(session);
    const { name, document } = app;
    const isKnown = await checkerOf(app);
    const sites = readSites(args, "sites", isKnown);
    const pilots = readSites(args, "pilots", isKnown);
    const flags = parseRunFlags(args, readSites(args, "skip", isKnown) ?? []);
    if (sites !== null && pilots !== null) throw new UsageError("Pass either --sites or --pilots");

    const proposal = await propose(await readIfIntact(app, targetFor(document, sites).release));
    const { contents, description, changes } = proposal;
    const draft = draftRelease(app, contents, description);
    const bytes = proposal.countFetched(draft.id.bytes);
    const lines = [...changes.map((line) => `  ${line}`), `A site fetches ${describeFetched(bytes)}.`];
    const isEverywhere =
      document.rollout === undefined && (sites !== null || Object.keys(document.sites).length === 0);
    const isRefused = [...(await app.sites()).values()].some(({ report }) => app.isRefusedBy(report));
    // Deploying an app's release again brings all sites back to it. Tables are published by timers, which must not undo a pilot.
    const isSettled = isEverywhere ? !isRefused : app.entry.tables !== undefined;
    const isInPlace = isSettled && Object.keys(entries).length === 0;
    if (args.has("dry-run") || (changes.length === 0 && isInPlace)) {
      const text =
        changes.length === 0
          ? ["Nothing has changed."]
          : [`Release ${draft.id.number} of ${name} would be:`, ...lines];
      printResult(args, { app: name, changes, bytes }, text);
      return null;
    }

    if (Object.keys(entries).length > 0 || session.hasNewRegistry)
      await exclusively(() => session.publishCatalog(entries));
    const unfinishedId = document.rollout?.target.release;
    const unfinished = await readIfIntact(app, unfinishedId);
    const resumed = unfinished && proposal.isSameAs(unfinished) ? unfinishedId : null;
    const id = resumed ?? draft.id;
    // The registry may have lost a blob of the release that is resumed.
    await pushRelease(app, { ...draft, id }, proposal.uploads);
    log(
      resumed
        ? `Continuing the rollout of release ${id.number} of ${name}.`
        : [`Release ${id.number} of ${name}:`, ...lines].join("\n"),
    );
    if (unfinishedId && !resumed) log(`This ends the unfinished rollout of release ${unfinishedId.number}.`);
    const after = withRelease(document, sites, id, resumed ? document.latest : id);
    const trials = shares === null ? [] : sites === null ? groupsOf(pilots ?? [], shares) : [groupFor(sites)];
    const everyone = { ...groupFor(sites), ...(shares !== null && { label: "confirmation" }) };
    return {
      ...flags,
      ...(shares === null && { stopAt: 100 }),
      app: name,
      sites,
      release: id.number,
      rollout: await prepareSteps(app, after, targetFor(after, sites), trials, everyone),
    };
  });
  return change === null ? EXIT_CODE.done : rollOutApp(args, change);
}

interface Draft {
  readonly id: ReleaseId;
  readonly release: Release;
  readonly blob: Buffer;
}

export function draftRelease(
  { document, session }: PublishedApp,
  contents: Contents,
  description: string,
  origin?: number,
): Draft {
  const { objects, images, tables, siteValues, timeoutS } = contents;
  // A stolen key may have signed any number.
  const number = Math.min(document.latest?.number ?? 0, document.version) + 1;
  const release = {
    at: Math.floor(Date.now() / 1_000),
    by: session.shipper.name,
    description,
    previous: document.latest,
    replaces: document.all.release?.number ?? null,
    timeoutS,
    siteValues,
    images,
    tables,
    objects,
  };
  const blob = packRelease(release);
  return { id: { ...describeBlob(blob), number, origin: origin ?? number }, release, blob };
}

/** The registry must already have those of the release's blobs that are not among `uploads`. */
export async function pushRelease(
  { repository }: PublishedApp,
  { id, release, blob }: Draft,
  uploads: readonly Upload[],
): Promise<void> {
  await repository.push(tagOf(id), [{ ...id, source: blob }, ...listBlobs(release), ...uploads]);
}

/** Resolves with null for a release that cannot be read, since that must not keep the next one from being made. */
export async function readIfIntact(
  app: PublishedApp,
  id: ReleaseId | null | undefined,
): Promise<Release | null> {
  return (id && (await app.readRelease(id).catch(ignore("release-failed")))) ?? null;
}

export function withRelease(
  document: AppDocument,
  sites: readonly string[] | null,
  release: ReleaseId | null,
  latest: ReleaseId | null,
): AppDocument {
  return { ...withTargets(document, sites, () => ({ ...targetFor(document, sites), release })), latest };
}

/** Returns the target of the first of these sites, or that of all sites for null. */
export function targetFor(document: AppDocument, sites: readonly string[] | null): Target {
  return sites?.[0] === undefined ? document.all : targetOf(document, sites[0]);
}

export function groupFor(sites: readonly string[] | null): Group {
  return sites === null ? EVERYONE : { label: sites.join(", "), for: [{ site: sites }] };
}

/** A team knows only the sites that have connected to the broker. */
export async function checkerOf(app: PublishedApp): Promise<(site: string) => boolean> {
  const sites = await app.sites();
  return (site) => sites.has(site);
}

/** Returns null without the flag. Throws a `UsageError` for an unknown site. */
export function readSites(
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
