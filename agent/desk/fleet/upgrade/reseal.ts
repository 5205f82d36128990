import type { KeyObject } from "node:crypto";
import { accessSync, constants, existsSync, globSync, readFileSync, realpathSync, statSync } from "node:fs";
import { readTextFile } from "../../../cli/read-text-file.ts";
import { replaceFileAt } from "../../../platform/files/atomic-file.ts";
import { parseEnrolment } from "../../../protocol/documents/enrolment.ts";
import { sealValue } from "../../../protocol/documents/fleet-document.ts";
import type { Fleet } from "../../../server/fleet/fleet-file.ts";
import { PUBLISHED, readPublished } from "../../../server/fleet/published.ts";
import { SECRETS } from "../../../server/fleet/secret-files.ts";
import { DOCUMENT_FILE, formatYaml } from "../directory/document-file.ts";
import { sitePaths } from "../directory/secrets.ts";
import { SERVER } from "../directory/server-templates.ts";
import { withoutRollout } from "../rollout/rollout.ts";
import { decryptOld, isOldEncryption } from "./old-encryption.ts";

/**
 * Converts the values that commit 53a7e0c1 has sealed, with the sites' keys in `secrets/`. It replaces only the values' own characters, so
 * a document keeps its comments and its layout. The plain text is never written.
 */

const SEALED = /(?<=\bsealed["']?\s*:[\s>|"'-]+)[A-Za-z0-9+/]{80,}=*/g;
/** The site of a document in YAML, or in JSON as `trivet fleet get` indents it. */
const SITE = /^(?:site| {2}"site"):\s*["']?([\w.-]+)/m;

export interface Resealed {
  /** The documents that must be published again. */
  readonly converted: readonly string[];
  /** `PATH:LINE` of each value for which this desk has no key. It stays as it is. */
  readonly unconverted: readonly string[];
}

export async function resealDocuments(fleet: Fleet): Promise<Resealed> {
  await recoverDocuments(fleet);
  const converted: string[] = [];
  const unconverted: string[] = [];
  const identities = new Map<string, KeyObject | null>();
  const identityOf = (site: string) => identities.getOrInsertComputed(site, readIdentity);
  for (const path of listDocuments().filter((each) => hasOldValue(readFileSync(each, "utf8")))) {
    const text = readTextFile(path);
    const next = text.replace(SEALED, (value: string, offset: number) => {
      const packet = Buffer.from(value, "base64");
      if (!isOldEncryption(packet)) return value;
      const above = text.slice(0, offset);
      for (const site of listLikelySites(fleet, above)) {
        const identity = identityOf(site);
        const plain = identity && decryptOld(identity, ["sealed value", fleet.fleet, site], packet);
        if (plain) return sealValue(plain.toString(), { fleet: fleet.fleet, site, identity }).sealed;
      }
      unconverted.push(`${path}:${above.split("\n").length}`);
      return value;
    });
    if (next === text) continue;
    // A document may be a link into a repository.
    await replaceFileAt(realpathSync(path), next);
    converted.push(path);
  }
  return { converted, unconverted };
}

/** Writes a file for each published document that has old values and no file. Its signed copy cannot be changed. */
async function recoverDocuments(fleet: Fleet): Promise<void> {
  const withFile = new Set(listDocuments().map((path) => SITE.exec(readFileSync(path, "utf8"))?.[1]));
  for (const site of ["", ...Object.keys(fleet.sites)]) {
    const path = site === "" ? DOCUMENT_FILE : `${site}.yaml`;
    if (withFile.has(site) || existsSync(path)) continue;
    const published = readPublished(fleet, site);
    if (published !== null && hasOldValue(published.bytes.toString()))
      await replaceFileAt(path, formatYaml(withoutRollout(published.content)));
  }
}

function listDocuments(): readonly string[] {
  const exclude = [PUBLISHED, SECRETS, SERVER, "**/node_modules"];
  return globSync("**/*.{yaml,yml,json}", { exclude }).filter(isReadableFile).sort();
}

/** This desk cannot publish a file that it cannot read, so that is none of its documents. */
function isReadableFile(path: string): boolean {
  try {
    accessSync(path, constants.R_OK);
    return statSync(path).isFile();
  } catch {
    return false;
  }
}

function hasOldValue(text: string): boolean {
  return (text.match(SEALED) ?? []).some((value) => isOldEncryption(Buffer.from(value, "base64")));
}

/** A value does not name its site. Lists all sites, but first those that the text `above` it names last, because each attempt takes time. */
function listLikelySites({ sites }: Fleet, above: string): ReadonlySet<string> {
  const named = (above.match(/[\w.-]+/g) ?? []).filter((word) => Object.hasOwn(sites, word));
  return new Set([...named.reverse(), ...Object.keys(sites)]);
}

function readIdentity(site: string): KeyObject | null {
  const path = sitePaths(site).credentials;
  return existsSync(path) ? parseEnrolment(readTextFile(path)).identity : null;
}
