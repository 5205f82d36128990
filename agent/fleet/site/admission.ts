import { createHash, type KeyObject } from "node:crypto";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import {
  type CheckedDocument,
  checkDocument,
  type FleetDocument,
  type JsonObject,
  openDocument,
  refused,
} from "../document/fleet-document.ts";
import { parseSignedJson, parseTrustedKey, type SignedJson } from "../signature.ts";
import { appTexts } from "./apps.ts";
import { type Enrolment, parseEnrolment } from "./enrolment.ts";

/** The fleet's document comes first: it may name the keys that the site's is signed with. */
export const NAMES = ["fleet", "site"] as const;
export type DocumentName = (typeof NAMES)[number];
/** As the operator signed them. */
export type Documents = { readonly [Name in DocumentName]?: Uint8Array };

/** What a site has of its fleet. */
export interface Known {
  readonly enrolment: Enrolment;
  /** As it was written, which has more than this release may know. */
  readonly enrolmentText: string;
  readonly bodies: Documents;
  /** The same documents, parsed. One that cannot be parsed is missing from both. */
  readonly parsed: { readonly [Name in DocumentName]?: SignedJson };
  readonly documents: Readonly<Record<DocumentName, CheckedDocument | null>>;
  /** Why this release cannot go by what another one has stored; null if it can. */
  readonly fault: string | null;
  /** The same on each node of the site, and of sites with the same documents. */
  readonly etag: string;
}

/**
 * Reads what the store has. A document of another fleet or site does not count. A document that cannot be used gives a `fault` and never
 * throws, so the next one can replace it. Throws `enrolment-unusable`.
 */
export function knownFrom(enrolmentText: string, stored: Documents): Known {
  const enrolment = parseEnrolment(enrolmentText);
  const hash = createHash("sha256");
  const bodies: { [Name in DocumentName]?: Uint8Array } = {};
  const parsed: { [Name in DocumentName]?: SignedJson } = {};
  const documents: Record<DocumentName, CheckedDocument | null> = { fleet: null, site: null };
  let fault: string | null = null;
  for (const name of NAMES) {
    const body = stored[name];
    if (body === undefined) continue;
    try {
      // Its signature was verified before it was stored, and that key may have been replaced since.
      const found = parseSignedJson(body, (why) => new TrivetError("document-refused", `${why}.`));
      if (!isFor(found.content, name, enrolment)) continue;
      bodies[name] = body;
      parsed[name] = found;
      hash.update(`${name} ${found.signed.length} `).update(found.signed);
      // Its version still keeps older documents out if the rest fails the check.
      const { version } = found.content;
      if (Number.isSafeInteger(version))
        documents[name] = { content: { fleet: enrolment.fleet, version: Number(version) }, notes: [] };
      documents[name] = checkDocument(found.content);
    } catch (error) {
      fault = `The stored ${name} document is unusable: ${messageOf(error)} Publish it again.`;
    }
  }
  const etag = hash.digest("hex").slice(0, 16);
  return { enrolment, enrolmentText, bodies, parsed, documents, fault, etag };
}

export interface Admission {
  /** What is to be stored. */
  readonly documents: Documents;
  /** With the operator's new keys; null if they stay. */
  readonly enrolmentText: string | null;
  /** For each document that was offered, why it is refused; null if it is not. */
  readonly faults: ReadonlyMap<DocumentName, string | null>;
}

/** Of what a broker has sent: it may send what anybody has left there, and what was true before. Pure. */
export function admit(offered: Documents, known: Known): Admission {
  const documents: { [Name in DocumentName]?: Uint8Array } = {};
  const faults = new Map<DocumentName, string | null>();
  let { operators } = known.enrolment;
  let fleet = known.documents.fleet?.content ?? null;
  let enrolmentText: string | null = null;
  for (const name of NAMES) {
    const body = offered[name];
    if (body === undefined) continue;
    faults.set(name, null);
    const present = known.bodies[name];
    if (present !== undefined && Buffer.compare(present, body) === 0) continue;
    try {
      const { content, signed } = openDocument(body, operators);
      if (known.parsed[name]?.signed.equals(signed)) continue;
      assertNext(content, name, known);
      // A value that is sealed for another site would leave the programs of this one without any, after the next start.
      appTexts(name === "fleet" ? { fleet: content, site: null } : { fleet, site: content }, known.enrolment);
      if (content.keys !== undefined) {
        operators = newKeys(body, content.keys);
        // No file has these.
        enrolmentText = JSON.stringify({
          ...JSON.parse(known.enrolmentText),
          operators: content.keys,
          isFromFile: undefined,
        });
      }
      if (name === "fleet") fleet = content;
      documents[name] = body;
    } catch (error) {
      faults.set(name, messageOf(error));
    }
  }
  return { documents, enrolmentText, faults };
}

function isFor(
  { fleet, site }: FleetDocument | JsonObject,
  name: DocumentName,
  own: Pick<Enrolment, "fleet" | "site">,
): boolean {
  return fleet === own.fleet && site === (name === "site" ? own.site : undefined);
}

/** Throws `document-refused`. */
function assertNext(content: FleetDocument, name: DocumentName, { enrolment, documents }: Known): void {
  const { fleet, site, version } = content;
  const whose = site === undefined ? `the fleet ${fleet}` : `site ${site} of ${fleet}`;
  if (!isFor(content, name, enrolment))
    throw refused([`it is for ${whose}, and this is site ${enrolment.site} of ${enrolment.fleet}`]);
  const present = documents[name]?.content.version ?? 0;
  if (version <= present)
    throw refused([`its version ${version} is not above ${present}, which the site has`]);
}

/** An operator who cannot sign with them would lock himself out. */
function newKeys(body: Uint8Array, pems: readonly string[]): readonly KeyObject[] {
  const keys = pems.map((pem) => parseTrustedKey(pem, "`keys`"));
  openDocument(body, keys);
  return keys;
}
