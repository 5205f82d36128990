import { type FlagSpec, type ParsedArguments, printNote, UsageError } from "../../cli/command.ts";
import { durationFlag } from "../../cli/duration-flag.ts";
import { parse } from "../../core/config/schema.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { type AppDocument, NOT_INSTALLED, type Target, targetOf } from "../../protocol/apps/app-document.ts";
import { APP_NAME, type CatalogEntry, entryOf } from "../../protocol/apps/catalog.ts";
import { ARCHITECTURES } from "../../protocol/artifacts/artifact-policy.ts";
import { parseShares } from "../fleet/publish.ts";
import { DEADLINE, log } from "../fleet/rollout/rollout-run.ts";
import { type AppChange, prepareSteps, rollOutApp, withTargets } from "./app-rollout.ts";
import {
  assertAllowed,
  countFetched,
  isApplied,
  listBlobs,
  listChanges,
  sealSecrets,
  warnOfOldSeals,
} from "./contents.ts";
import { pathOfBlob, pinImages } from "./images.ts";
import type { PublishedApp } from "./published-app.ts";
import { type Session, withApp } from "./session.ts";
import {
  checkerOf,
  draftRelease,
  groupFor,
  pushRelease,
  readIfIntact,
  readSites,
  type Shipment,
  ship,
  targetFor,
  withRelease,
} from "./ship.ts";
import { readSource } from "./source.ts";
import { patchTables } from "./table-lists.ts";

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
  const shares = parseShares(args);
  const timeoutS = Math.ceil(TIMEOUT.readMs(args) / 1_000);
  const source = await readSource(args);
  return ship(args, shares, async (session) => {
    const name = args.text("name") ?? session.shipper.app ?? source.name;
    const app = await session.open(name, findEntry(session, name, args));
    if (app.entry.tables)
      throw new UsageError(`${name} holds tables. Use trivet table publish, or choose another --name`);
    const propose: Shipment["propose"] = async (current) => {
      const rendered = (await source.render(name, app.entry.namespace)).filter(isApplied);
      if (rendered.length === 0)
        throw new UsageError(`The app has no objects. To remove it, run trivet app remove ${name}`);
      assertAllowed(rendered, app.entry);
      printNote(warnOfOldSeals([rendered, source.siteValues], [app.sealingKey]));
      const architectures = await findArchitectures(app, args);
      const { objects, images } = await pinImages(rendered, source.archives, architectures);
      const contents = {
        objects: sealSecrets(objects, app),
        images,
        tables: [],
        siteValues: source.siteValues,
        timeoutS,
      };
      return {
        contents,
        description: source.description,
        uploads: listBlobs(contents).map((blob) => ({ ...blob, source: pathOfBlob(blob) })),
        changes: listChanges(current, contents, app.entry.namespace),
        isSameAs: (other) => listChanges(other, contents, app.entry.namespace).length === 0,
        countFetched: (ownBytes) => countFetched(current, contents, ownBytes, architectures),
      };
    };
    return { app, entries: session.names.includes(name) ? {} : { [name]: app.entry }, propose };
  });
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
    const { tables, uploads } = await patchTables(
      app,
      present && (await readIfIntact(app, present)),
      release.tables,
    );
    const draft = draftRelease(app, { ...release, tables }, `rollback to ${number}`, id.origin);
    await pushRelease(app, draft, uploads);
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
