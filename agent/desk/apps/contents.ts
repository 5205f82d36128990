import { createHmac, type KeyObject } from "node:crypto";
import { isDeepStrictEqual } from "node:util";
import { UsageError } from "../../cli/command.ts";
import { accessSecrets, whyDenied } from "../../protocol/apps/access-secrets.ts";
import type { CatalogEntry } from "../../protocol/apps/catalog.ts";
import { eventsOf, HOOK_EVENTS } from "../../protocol/apps/hooks.ts";
import type { Manifest } from "../../protocol/apps/manifest.ts";
import { isSecret, listSealed } from "../../protocol/apps/placeholders.ts";
import { type Blob, blobsFor, distinct, type Release } from "../../protocol/apps/release.ts";
import { prefixOf, seal } from "../../protocol/keys/sealing.ts";
import type { PublishedApp } from "./published-app.ts";

/** Checks, seals and compares the contents of releases at the desk. */

/** The parts of a release that the sites act on. */
export type Contents = Pick<Release, "objects" | "images" | "tables" | "siteValues" | "timeoutS">;

/** Kubernetes' own kinds without a namespace. The desk has no cluster to ask, so only the sites can refuse custom ones. */
const CLUSTER_WIDE =
  /^(?:Namespace|Node|PersistentVolume|APIService|CustomResourceDefinition|ClusterRole(?:Binding)?|(?:Storage|Priority|Ingress|Runtime|Device)Class|CSIDriver|(?:Validating|Mutating)(?:Webhook|Admission)\w+)$/;

/** True unless the object is only a hook for an event that never happens at a site, such as a test or a rollback. */
export function isApplied(object: Manifest): boolean {
  const events = eventsOf(object);
  return events.length === 0 || HOOK_EVENTS.some((event) => events.includes(event));
}

/** Throws a `UsageError` for what the sites would refuse. They check for themselves, so this only saves time. */
export function assertAllowed(objects: readonly Manifest[], entry: CatalogEntry): void {
  const { namespace, team } = entry;
  const titles = objects.map((object) => `${titleOf(object, namespace)} ${eventsOf(object)}`.trim());
  const twice = titles.find((title, nth) => titles.indexOf(title) < nth);
  if (twice !== undefined) throw new UsageError(`The app has the ${twice} twice`);
  const [denial] = accessSecrets(objects, entry).flatMap((secret) => whyDenied(secret, entry) ?? []);
  if (denial !== undefined) throw new UsageError(`The sites would refuse this app: ${denial}`);
  const outside = objects.find(
    ({ kind, metadata }) => CLUSTER_WIDE.test(kind) || (metadata.namespace || namespace) !== namespace,
  );
  if (team !== undefined && outside !== undefined)
    throw new UsageError(
      `The ${titleOf(outside, namespace)} is outside the namespace ${namespace}, to which a team's app is confined`,
    );
}

/** Moves the data of each Secret into a field `sealed`. Its `fingerprint` lets the same key see later whether the data has changed. */
export function sealSecrets(
  objects: readonly Manifest[],
  { name, sealingKey, session }: PublishedApp,
): readonly Manifest[] {
  const { fleet, key } = session.publisher;
  return objects.map((object) => {
    if (!isSecret(object)) return object;
    const { data, stringData, ...rest } = object;
    const plain = JSON.stringify({ data, stringData });
    const fingerprint = createHmac("sha256", key.export({ type: "pkcs8", format: "der" }))
      .update(prefixOf(sealingKey) + plain)
      .digest("base64url");
    return { ...rest, sealed: seal(plain, sealingKey, { fleet: fleet.fleet, app: name }), fingerprint };
  });
}

/** Returns a warning if a value was sealed with a key that has been replaced since. */
export function warnOfOldSeals(json: unknown, current: readonly KeyObject[]): readonly string[] {
  const old = listSealed(json).filter((sealed) => !current.some((key) => sealed.startsWith(prefixOf(key))));
  return old.length === 0
    ? []
    : [
        "Warning: A value is sealed with a key that has been replaced, or for one site. If a thief may know it, change it, and seal it again.",
      ];
}

/** Lists what differs, such as `changed Deployment till`. `before` is null for the first release. */
export function listChanges(before: Contents | null, after: Contents, namespace: string): readonly string[] {
  const byTitle = (contents: Contents | null) =>
    new Map(
      contents?.objects.map(({ sealed: _, ...object }) => [
        titleOf(object, namespace),
        JSON.parse(JSON.stringify(object)),
      ]),
    );
  const old = byTitle(before);
  const next = byTitle(after);
  const objects = [...new Set([...next.keys(), ...old.keys()])].flatMap((title) => {
    if (!old.has(title) || !next.has(title)) return `${old.has(title) ? "removed" : "added"} ${title}`;
    return isDeepStrictEqual(old.get(title), next.get(title)) ? [] : `changed ${title}`;
  });
  const hasChanged = (field: keyof Contents) =>
    before !== null && JSON.stringify(before[field]) !== JSON.stringify(after[field]);
  return [
    ...objects,
    ...(hasChanged("siteValues") ? ["changed site values"] : []),
    ...(hasChanged("timeoutS") ? ["changed timeout"] : []),
  ];
}

/** Returns the blobs that a release refers to. */
export function listBlobs({ images, tables }: Contents): readonly Blob[] {
  return [
    ...images.flatMap(({ index, blobs }) => [index, ...Object.values(blobs).flat()]),
    ...tables.flatMap(({ lists }) => lists.flatMap(({ full, patch }) => (patch ? [full, patch] : [full]))),
  ];
}

/** Returns how many bytes a site fetches that has `before`, by architecture. `ownBytes` is the size of the release itself. */
export function countFetched(
  before: Contents | null,
  after: Contents,
  ownBytes: number,
  architectures: readonly string[],
) {
  const blobsOf = (contents: Contents | null, arch: string) =>
    distinct(contents?.images.flatMap((image) => blobsFor(image, arch) ?? []) ?? []);
  return Object.fromEntries(
    architectures.map((arch) => {
      const present = new Set(blobsOf(before, arch).map(({ sha256 }) => sha256));
      return [
        arch,
        blobsOf(after, arch).reduce(
          (sum, { sha256, bytes }) => sum + (present.has(sha256) ? 0 : bytes),
          ownBytes,
        ),
      ];
    }),
  );
}

/** The key of `describeFetched` for a figure that does not depend on a site's architecture. */
export const ANY_ARCHITECTURE = "all";

export function describeFetched(bytes: Readonly<Record<string, number>>): string {
  return Object.entries(bytes)
    .map(([arch, count]) => formatBytes(count) + (arch === ANY_ARCHITECTURE ? "" : ` on ${arch}`))
    .join(", ");
}

function formatBytes(bytes: number): string {
  return bytes < 1_000_000 ? `${(bytes / 1_000).toFixed(1)} kB` : `${(bytes / 1_000_000).toFixed(1)} MB`;
}

function titleOf({ kind, metadata: { name, namespace } }: Manifest, own: string): string {
  return `${kind} ${(namespace || own) === own ? "" : `${namespace}/`}${name}`;
}
