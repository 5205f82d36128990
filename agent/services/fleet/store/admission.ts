import { createHash, type KeyObject } from "node:crypto";
import type { JsonObject } from "../../../platform/encoding/codec.ts";
import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import { desiredState, type SiteDocuments } from "../../../protocol/documents/desired-state.ts";
import { type Enrolment, parseEnrolment } from "../../../protocol/documents/enrolment.ts";
import {
  type CheckedDocument,
  checkDocument,
  type DesiredConfig,
  type DocumentName,
  type FleetDocument,
  openDocument,
  openSealedValues,
  refused,
  type SendConfig,
} from "../../../protocol/documents/fleet-document.ts";
import { formatVersion } from "../../../protocol/documents/format-version.ts";
import {
  findSigners,
  idOfKey,
  parseSignedJson,
  parseTrustedKey,
  type SignedJson,
} from "../../../protocol/keys/signature.ts";
import { followSuccessions } from "../../../protocol/keys/succession.ts";
import { programConfigTexts } from "../programs/program-files.ts";

/** The fleet's document is processed first, since it may introduce the keys that sign the site's document. */
const NAMES: readonly DocumentName[] = ["fleet", "site"];
/** The raw bytes of the signed documents. */
export type Documents = { readonly [Name in DocumentName]?: Uint8Array };

const ROTATIONS_MAX = 100;

type StoredDocument = CheckedDocument & Omit<SignedJson, "content"> & { readonly body: Uint8Array };

/** The site's stored enrolment and documents. */
export interface StoredFleet {
  readonly enrolment: Enrolment;
  /** The enrolment as stored, including any fields that this release does not know. */
  readonly enrolmentText: string;
  /**
   * For each key id, the version of the last key rotation that the key signed. A rotation may reset the version numbers, so without this
   * record a broker could replay an old rotation.
   */
  readonly rotations: Readonly<Record<string, number>>;
  /** A document is null if it is missing or has no readable version. */
  readonly documents: Readonly<Record<DocumentName, StoredDocument | null>>;
  /** Why a stored document is unusable, for example because another release of Trivet stored it. Null if all documents are usable. */
  readonly fault: string | null;
  /** Each `send` in a revoked document, including any null. They are ignored, so the other document alone may give the wrong topics. */
  readonly revokedSends: readonly (SendConfig | null)[];
  /** A hash of the documents. It is equal on all nodes and sites that have the same documents. */
  readonly etag: string;
}

/**
 * Parses the stored enrolment and documents, taking any missing document from `before`. Ignores documents for another fleet or site. Throws
 * `enrolment-unusable` for a bad enrolment. A bad document only sets `fault`, so that a newer document can replace it.
 */
export function parseStoredFleet(
  enrolmentText: string,
  stored: { readonly [Name in DocumentName]?: Uint8Array | undefined },
  before?: StoredFleet,
): StoredFleet {
  const enrolment = parseEnrolment(enrolmentText);
  const hash = createHash("sha256");
  const documents: Record<DocumentName, StoredDocument | null> = { fleet: null, site: null };
  let fault: string | null = null;
  const revokedSends: (SendConfig | null)[] = [];
  for (const name of NAMES) {
    const body = stored[name] ?? before?.documents[name]?.body;
    if (body === undefined) continue;
    try {
      const found = parseSignedJson(body, (why) => new TrivetError("document-refused", `${why}.`));
      if (!isFor(found.content, name, enrolment)) continue;
      hash.update(`${name} ${found.signed.length} `).update(found.signed);
      // Record the version before validating, so that older versions are still rejected if this document turns out to be unusable.
      const bare = { fleet: enrolment.fleet, version: Number(found.content["version"]) };
      if (Number.isSafeInteger(bare.version)) documents[name] = { ...found, body, content: bare, notes: [] };
      const { content, notes } = checkDocument(found.content);
      // A document whose key is revoked stays in effect until it is replaced, but the fields that send data off the site are removed.
      const isRevoked = signersAmong(enrolment.operators, found).length === 0;
      const configs = [content, ...(content.rules ?? []).map(({ set }) => set)];
      for (const { send } of configs) if (isRevoked && send !== undefined) revokedSends.push(send);
      documents[name] = {
        ...found,
        body,
        content: isRevoked ? withoutDestinations(content) : content,
        notes,
        isRevoked,
      };
    } catch (error) {
      fault = `The stored ${name} document is unusable: ${messageOf(error)} Publish it again.`;
    }
  }
  const etag = hash.digest("hex").slice(0, 16);
  const { rotations = {} } = JSON.parse(enrolmentText);
  return { enrolment, enrolmentText, rotations, documents, fault, revokedSends, etag };
}

/** Removes the fields and settings with which an attacker who has stolen the key could get at the site's data. */
function withoutDestinations({ broker: _, ...document }: FleetDocument): FleetDocument {
  // Null in place of a token or a setting also cancels what the other document says, which this one may have restricted.
  const cancel = (entries: object = {}, isCancelled = (_name: string) => true) =>
    Object.fromEntries(
      Object.entries(entries).map(([name, value]) => [name, isCancelled(name) ? null : value]),
    );
  const strip = <Config extends DesiredConfig>({ send: _, ...config }: Config) => {
    const { "backup-to": _to, ...settings } = config.settings ?? {};
    return {
      ...config,
      settings: cancel(settings, (name) => name === "http-origin"),
      tokens: cancel(config.tokens),
    };
  };
  return {
    ...strip(document),
    rules: (document.rules ?? []).map((rule) => ({ ...rule, set: strip(rule.set) })),
  };
}

export function documentContents({ documents: { fleet, site } }: StoredFleet): SiteDocuments {
  return { fleet: fleet?.content ?? null, site: site?.content ?? null };
}

export interface Admission {
  /** The accepted documents, which the caller must store. */
  readonly documents: Documents;
  /** The enrolment with head office's new keys, or null if the keys are unchanged. */
  readonly enrolmentText: string | null;
  /** For each offered document, the reason for rejecting it, or null if it was not rejected. */
  readonly faults: ReadonlyMap<DocumentName, string | null>;
}

/** Decides which documents to accept from the broker, which is untrusted and may send forged or outdated ones. Has no side effects. */
export function admit(offered: Documents, known: StoredFleet): Admission {
  const documents: { [Name in DocumentName]?: Uint8Array } = {};
  const faults = new Map<DocumentName, string | null>();
  let { operators } = known.enrolment;
  let fleet = known.documents.fleet?.content ?? null;
  let enrolmentText: string | null = null;
  for (const name of NAMES) {
    const body = offered[name];
    if (body === undefined) continue;
    faults.set(name, null);
    const stored = known.documents[name];
    // Skip a copy of the stored site document. The broker resends it even after its key is revoked, which the report already shows.
    if (name === "site" && stored && Buffer.compare(stored.body, body) === 0) continue;
    try {
      const opened = openDocument(body, operators);
      const { content } = opened;
      const trusted = content.keys === undefined ? operators : newKeys(body, content.keys);
      // Require a newer version only if the stored document's signer is still trusted, as in The Update Framework (TUF). Otherwise a stolen
      // key could block all later documents by signing the highest possible version.
      const isBinding = stored !== null && signersAmong(trusted, stored).length > 0;
      if (!(isBinding && stored.signed.equals(opened.signed))) {
        const present = isBinding ? stored.content.version : 0;
        const rotated = name === "fleet" ? trusted.map((key) => known.rotations[idOfKey(key)] ?? 0) : [];
        assertNext(content, name, known.enrolment, Math.max(present, ...rotated));
        // Check that the sealed values can be decrypted, or the programs would have no configuration after the next start. A new site document
        // is normally checked together with the fleet document. But if the current two documents already fail to decrypt, as after a key
        // change, the new one is checked alone, so that the operator can fix one document at a time.
        const isPaired =
          name === "site" && canDecrypt({ fleet, site: stored?.content ?? null }, known.enrolment);
        assertDecryptable({ fleet: isPaired ? fleet : null, site: null, [name]: content }, known.enrolment);
        if (name === "fleet") fleet = content;
        documents[name] = body;
      }
      if (trusted.map(idOfKey).join() === operators.map(idOfKey).join()) continue;
      enrolmentText = withKeys(known, content, signersAmong([...operators, ...trusted], opened));
      operators = trusted;
    } catch (error) {
      faults.set(name, messageOf(error));
    }
  }
  const successions = withSuccessions(enrolmentText ?? known.enrolmentText, known.enrolment, fleet);
  return { documents, enrolmentText: successions ?? enrolmentText, faults };
}

/** Returns the enrolment text with the document's successions of the grant key, or null if none of them is new. */
function withSuccessions(
  enrolmentText: string,
  { grantKey, successions: stored = [] }: Enrolment,
  document: FleetDocument | null,
): string | null {
  if (grantKey === undefined || document?.successions?.grant === undefined) return null;
  const { successions } = followSuccessions([grantKey], [...stored, ...document.successions.grant]);
  const added = successions.filter((each) => !stored.includes(each));
  if (added.length === 0) return null;
  return JSON.stringify({
    ...JSON.parse(enrolmentText),
    successions: [...stored, ...added],
    isFromFile: undefined,
  });
}

function assertDecryptable(documents: SiteDocuments, enrolment: Enrolment): void {
  programConfigTexts(documents, enrolment);
  openSealedValues([...desiredState(documents, { ...enrolment, node: null }).settings], enrolment);
}

function canDecrypt(documents: SiteDocuments, enrolment: Enrolment): boolean {
  try {
    assertDecryptable(documents, enrolment);
    return true;
  } catch {
    return false;
  }
}

function signersAmong(keys: readonly KeyObject[], document: Omit<SignedJson, "content">): readonly string[] {
  return findSigners("document", document.signed, document.signatures, keys);
}

/** Returns the enrolment text with the document's new operator keys, and records the rotation for each of `signers`. */
function withKeys(known: StoredFleet, { keys, version }: FleetDocument, signers: readonly string[]): string {
  const rotations = [...Object.entries(known.rotations), ...signers.map((id) => [id, version])];
  return JSON.stringify({
    ...JSON.parse(known.enrolmentText),
    operators: keys,
    rotations: Object.fromEntries(rotations.slice(-ROTATIONS_MAX)),
    // The enrolment no longer matches the site file.
    isFromFile: undefined,
  });
}

function isFor(
  { fleet, site }: FleetDocument | JsonObject,
  name: DocumentName,
  own: Pick<Enrolment, "fleet" | "site">,
): boolean {
  return fleet === own.fleet && site === (name === "site" ? own.site : undefined);
}

/** Throws `document-refused` unless the document is for this site and its version is greater than `present`. */
function assertNext(content: FleetDocument, name: DocumentName, enrolment: Enrolment, present: number): void {
  const { fleet, site, version } = content;
  const whose = site === undefined ? `the fleet ${fleet}` : `site ${site} of ${fleet}`;
  if (!isFor(content, name, enrolment))
    throw refused(`the document is for ${whose}, but this is site ${enrolment.site} of ${enrolment.fleet}`);
  if (version <= present)
    throw refused(
      `version ${formatVersion(version)} is not newer than the site's version ${formatVersion(present)}. Publish the current document again with --replace`,
    );
}

/** Parses the new keys, and requires a signature by one of them so that operators cannot lock themselves out. */
function newKeys(body: Uint8Array, pems: readonly string[]): readonly KeyObject[] {
  const keys = pems.map((pem) => parseTrustedKey(pem, "`keys`"));
  openDocument(body, keys);
  return keys;
}
