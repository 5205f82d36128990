import { createHash } from "node:crypto";
import type { Origin } from "../../config/origins.ts";
import { parseBrokerUrl } from "../broker-url.ts";
import {
  type FleetDocument,
  isJsonObject,
  isSealedValue,
  type JsonObject,
  type NextBroker,
  type Rule,
  type Wanted,
} from "./fleet-document.ts";

export interface SiteDocuments {
  /** Null while there is none. */
  readonly fleet: FleetDocument | null;
  readonly site: FleetDocument | null;
}

/** Whom a rule may be for. */
export interface Place {
  readonly fleet: string;
  readonly site: string;
  /** Null: what holds for the site as a whole. */
  readonly node: string | null;
}

export interface DesiredState {
  readonly settings: ReadonlyMap<string, { readonly value: unknown; readonly origin: Origin }>;
  readonly apps: JsonObject;
}

/** The fleet's document, its rules that fit, the site's document, and its rules: each patches what those before it have made. Pure. */
export function desiredState({ fleet, site }: SiteDocuments, place: Place): DesiredState {
  const labels = site?.labels ?? {};
  const layersOf = (document: FleetDocument | null, origin: "fleet" | "site") => {
    if (document === null) return [];
    const rules = (document.rules ?? []).filter((rule) => fits(rule, place, labels));
    return [
      { origin, wanted: document as Wanted },
      ...rules.map(({ set }) => ({ origin: `${origin} rule` as const, wanted: set })),
    ];
  };
  const settings = new Map<string, { readonly value: unknown; readonly origin: Origin }>();
  let apps: JsonObject = {};
  for (const { origin, wanted } of [...layersOf(fleet, "fleet"), ...layersOf(site, "site")]) {
    for (const [name, value] of Object.entries(wanted.settings ?? {})) {
      if (value === null) settings.delete(name);
      else settings.set(name, { value, origin });
    }
    apps = mergePatch(apps, wanted.apps ?? {}) as JsonObject;
  }
  return { settings, apps };
}

/** The broker that the site is to use, with its URL normalized; null if no document names one. The site's document patches the fleet's. */
export function desiredBroker({ fleet, site }: SiteDocuments): NextBroker | null {
  const [common, own] = [fleet?.broker, site?.broker].map(
    (broker) => broker && { ...broker, url: parseBrokerUrl(broker.url)?.broker ?? broker.url },
  );
  // The fleet's authorities are those of the fleet's broker only.
  return own && own.url === common?.url ? { ...common, ...own } : (own ?? common ?? null);
}

/**
 * `for` names labels of the site, `site`, `node` or `share`; a list means any of its members. A share is that of the sites for which the
 * rule holds, in percent: as it grows, none of them falls out.
 */
export function fits({ for: condition }: Rule, { fleet, site, node }: Place, labels: JsonObject): boolean {
  const known: JsonObject = { ...labels, site, node };
  return Object.entries(condition).every(([name, wanted]) =>
    name === "share"
      ? shareOf(fleet, site) < Number(wanted)
      : (Array.isArray(wanted) ? wanted : [wanted]).includes(
          Object.hasOwn(known, name) ? known[name] : undefined,
        ),
  );
}

/** Of a site among all of its fleet, from 0 to 100: its place in their order, which chance has made and which stays. */
function shareOf(fleet: string, site: string): number {
  return (100 * createHash("sha256").update(`${fleet}/${site}`).digest().readUInt32BE()) / 2 ** 32;
}

/** JSON Merge Patch (RFC 7396), in which a sealed value counts as the text that it stands for. Its depth is bounded: see `checkDocument`. */
function mergePatch(target: unknown, patch: unknown): unknown {
  if (!isJsonObject(patch) || isSealedValue(patch)) return patch;
  const merged = new Map(Object.entries(isJsonObject(target) && !isSealedValue(target) ? target : {}));
  for (const [name, value] of Object.entries(patch)) {
    if (value === null) merged.delete(name);
    else merged.set(name, mergePatch(merged.get(name), value));
  }
  return Object.fromEntries(merged);
}
