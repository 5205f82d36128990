import { createHash } from "node:crypto";
import type { Origin } from "../../core/config/settings.ts";
import { isJsonObject, type JsonObject } from "../../platform/encoding/codec.ts";
import { parseBrokerUrl } from "../link/broker-url.ts";
import {
  type DesiredConfig,
  type DeviceToken,
  type FleetDocument,
  isSealedValue,
  type NextBroker,
  type Rule,
  type SendConfig,
  type SoftwareEntry,
} from "./fleet-document.ts";

export interface SiteDocuments {
  /** The document of the update channel. It has only `software` and `rules`. */
  readonly channel?: FleetDocument | null;
  /** The fleet-wide document, or null if the site has none yet. */
  readonly fleet: FleetDocument | null;
  readonly site: FleetDocument | null;
}

/** The site or node that rules are matched against. */
export interface Place {
  readonly fleet: string;
  readonly site: string;
  /** Null when the desired state is computed for the site as a whole rather than for one node. */
  readonly node: string | null;
  /** The node's CPU architecture, as Debian names it. */
  readonly arch?: string;
}

export interface DesiredState {
  readonly settings: ReadonlyMap<string, { readonly value: unknown; readonly origin: Origin }>;
  /** Each program's configuration, which documents have under `apps`. */
  readonly programs: JsonObject;
  readonly software: ReadonlyMap<string, SoftwareEntry>;
  readonly send: SendConfig | null;
  readonly tokens: ReadonlyMap<string, DeviceToken>;
}

/** Merges the channel, fleet and site documents, in that order. A document's matching rules are applied right after that document. */
export function desiredState({ channel = null, fleet, site }: SiteDocuments, place: Place): DesiredState {
  const labels = site?.labels ?? {};
  const listLayers = (document: FleetDocument | null, origin: "fleet" | "site") => {
    if (document === null) return [];
    const rules = (document.rules ?? []).filter((rule) => ruleMatches(rule, place, labels));
    return [
      { origin, wanted: document as DesiredConfig },
      ...rules.map(({ set }) => ({ origin: `${origin} rule` as const, wanted: set })),
    ];
  };
  const settings = new Map<string, { readonly value: unknown; readonly origin: Origin }>();
  let programs: JsonObject = {};
  let send: SendConfig | null = null;
  const software = new Map<string, SoftwareEntry>();
  const tokens = new Map<string, DeviceToken>();
  for (const { origin, wanted } of [
    ...listLayers(channel, "fleet"),
    ...listLayers(fleet, "fleet"),
    ...listLayers(site, "site"),
  ]) {
    replaceEntries(software, wanted.software);
    replaceEntries(tokens, wanted.tokens);
    for (const [name, value] of Object.entries(wanted.settings ?? {})) {
      if (value === null) settings.delete(name);
      else settings.set(name, { value, origin });
    }
    programs = mergePatch(programs, wanted.apps ?? {}) as JsonObject;
    if (wanted.send !== undefined) send = wanted.send;
  }
  return { settings, programs, software, send, tokens };
}

/** Sets each of `entries` in `target`, or deletes it if it is null. */
function replaceEntries<T>(target: Map<string, T>, entries: Readonly<Record<string, T | null>> = {}): void {
  for (const [name, entry] of Object.entries(entries)) {
    if (entry === null) target.delete(name);
    else target.set(name, entry);
  }
}

/** Returns the desired broker with its URL normalized, or null if no document names one. The site's document overrides the fleet's. */
export function desiredBroker({ fleet, site }: SiteDocuments): NextBroker | null {
  const [common, own] = [fleet?.broker, site?.broker].map(
    (broker) => broker && { ...broker, url: parseBrokerUrl(broker.url)?.broker ?? broker.url },
  );
  // Inherit the CA certificates from the fleet's document only if the site's document names the same broker.
  return own && own.url === common?.url ? { ...common, ...own } : (own ?? common ?? null);
}

/**
 * True if the rule applies to this site or node. Each key of `for` is a site label, `site`, `node`, `arch` or `share`. If a key's value is
 * a list, any item may match. `share` selects a percentage of the sites, and raising that percentage never deselects a site.
 */
export function ruleMatches(
  { for: condition }: Rule,
  { fleet, site, node, arch }: Place,
  labels: JsonObject,
): boolean {
  const known: JsonObject = { ...labels, site, node, arch };
  return Object.entries(condition).every(([name, wanted]) =>
    name === "share"
      ? sitePercentile(fleet, site) < Number(wanted)
      : (Array.isArray(wanted) ? wanted : [wanted]).includes(
          Object.hasOwn(known, name) ? known[name] : undefined,
        ),
  );
}

/** Maps a site to a stable, pseudo-random number from 0 to 100. */
export function sitePercentile(fleet: string, site: string): number {
  return (100 * createHash("sha256").update(`${fleet}/${site}`).digest().readUInt32BE()) / 2 ** 32;
}

/** Applies a JSON Merge Patch (RFC 7396), treating a sealed value as a scalar. `checkDocument` limits the recursion depth. */
function mergePatch(target: unknown, patch: unknown): unknown {
  if (!isJsonObject(patch) || isSealedValue(patch)) return patch;
  const merged = new Map(Object.entries(isJsonObject(target) && !isSealedValue(target) ? target : {}));
  for (const [name, value] of Object.entries(patch)) {
    if (value === null) merged.delete(name);
    else merged.set(name, mergePatch(merged.get(name), value));
  }
  return Object.fromEntries(merged);
}
