import type { KeyObject } from "node:crypto";
import * as v from "valibot";
import { integer, NAME, object, type Parsed, parse, record } from "../../core/config/schema.ts";
import { ruleMatches } from "../documents/desired-state.ts";
import { DOCUMENT_BYTES_MAX, ROLLOUT_PLAN, refused } from "../documents/fleet-document.ts";
import { findSigners, keyOfLine, parseSignedJson, signJson } from "../keys/signature.ts";
import { hashDocument } from "../reports/report-format.ts";
import { APP_NAME, type CatalogEntry } from "./catalog.ts";
import { RELEASE_ID } from "./release.ts";

/** What a site should run. */
const TARGET = object({
  /** Null if the site should not have the app. */
  release: v.nullable(RELEASE_ID),
  /** A site restarts the app's pods when this number grows. Like `attempt`, it counts only up to the document's version. */
  restart: integer(0),
  /** A site tries a failed release again when this number grows. */
  attempt: integer(0),
});
export type Target = Parsed<typeof TARGET>;

export const NOT_INSTALLED: Target = { release: null, restart: 0, attempt: 0 };

/** Says which sites should run which release of one app. */
const APP_DOCUMENT = object({
  fleet: NAME,
  app: APP_NAME,
  /** Roughly the Unix time in seconds at which it was signed. */
  version: integer(1),
  /** The newest release, even if no site should run it. Each release names the one before it, so this signs the whole history. */
  latest: v.nullable(RELEASE_ID),
  all: TARGET,
  /** The exceptions to `all`, by site. */
  sites: record(NAME, TARGET),
  /** Present until a rollout has succeeded. It overrides the other fields at the sites that match one of the conditions, or at all without any. */
  rollout: v.exactOptional(object({ for: v.array(record(v.string(), v.unknown())), target: TARGET })),
  /** Present while a release is rolled out, and after that has been undone. */
  plan: v.exactOptional(object({ ...ROLLOUT_PLAN.entries, release: integer(1) })),
});
export type AppDocument = Parsed<typeof APP_DOCUMENT>;

export function targetOf({ fleet, all, sites, rollout }: AppDocument, site: string): Target {
  const matches = (each: Record<string, unknown>) =>
    ruleMatches({ for: each, set: {} }, { fleet, site, node: null }, {});
  if (rollout && (rollout.for.length === 0 || rollout.for.some(matches))) return rollout.target;
  return (Object.hasOwn(sites, site) && sites[site]) || all;
}

/** Throws `document-refused` if the sites would reject it. */
export function signAppDocument(document: AppDocument, key: KeyObject): Buffer {
  const bytes = signJson("app", parse(APP_DOCUMENT, document, refused), [key]);
  if (bytes.length > DOCUMENT_BYTES_MAX)
    throw refused("too many sites have a release of their own. Deploy one release to all sites first");
  return bytes;
}

/** Parses a document without verifying it. Throws `document-refused`. */
export function parseAppDocument(bytes: Uint8Array): AppDocument {
  return parse(APP_DOCUMENT, parseSignedJson(bytes, refused).content, refused);
}

/** Who may sign an app's documents. */
export interface AppTrust {
  readonly fleet: string;
  readonly app: string;
  readonly entry: CatalogEntry;
  readonly artifactKeys: readonly KeyObject[];
}

/**
 * Returns the version with which a document that was once valid competes against others. If its key has been withdrawn, that is at most the
 * time of the withdrawal, so the highest version that a thief has signed never blocks a successor.
 */
export function rankOf(bytes: Uint8Array, trust: AppTrust): number {
  const { version } = parseAppDocument(bytes);
  return signerExpiryS(bytes, trust) === null ? Math.min(version, trust.entry.sinceS) : version;
}

/**
 * Verifies and parses a document, and replaces its version with its `rankOf`. Throws `document-refused`. A key that has expired by the Unix
 * time `nowS` signs nothing new. Pass 0 to accept what it has signed before, which cannot be told from a backdated document.
 */
export function openAppDocument(bytes: Uint8Array, trust: AppTrust, nowS: number): AppDocument {
  const { fleet, app, entry } = trust;
  const document = parseAppDocument(bytes);
  if (document.fleet !== fleet || document.app !== app)
    throw refused(`the document is for the app ${document.app} of the fleet ${document.fleet}`);
  if (digestOf(bytes) === entry.kept) return { ...document, version: rankOf(bytes, trust) };
  const expiresS = signerExpiryS(bytes, trust);
  if (expiresS === null) throw refused(`its key may not ship ${app}, or has been revoked`);
  if (Math.max(nowS, document.version) > expiresS)
    throw refused(`its key has expired. The operator renews it with trivet app key ${app}`);
  if (document.version <= entry.sinceS) throw refused("it was signed before a key of the app was revoked");
  return document;
}

/** Identifies a document by its signed part. Throws `document-refused` if it is malformed. */
export function digestOf(bytes: Uint8Array): string {
  return hashDocument(parseSignedJson(bytes, refused).signed, 32);
}

/** Returns the Unix time in seconds at which the document's key expires, or null if no key of the app has signed it. */
function signerExpiryS(bytes: Uint8Array, { entry, artifactKeys }: AppTrust): number | null {
  const { signed, signatures } = parseSignedJson(bytes, refused);
  const isSignedBy = (keys: readonly KeyObject[]) => findSigners("app", signed, signatures, keys).length > 0;
  if (isSignedBy(artifactKeys)) return Number.POSITIVE_INFINITY;
  return entry.team?.keys.find(({ key }) => isSignedBy([keyOfLine(key)]))?.expiresS ?? null;
}
