import { type CheckedDocument, isJsonObject, type JsonObject } from "../document/fleet-document.ts";

interface FleetNote {
  readonly what: string;
  /** The box, where it is of one only. */
  readonly node?: string;
  readonly is: "refused" | "failed" | "waiting" | "not known" | "not reached" | "revoked";
  readonly why: string;
}

/** What each node of a site tells the others, with its presence. */
export interface FleetWord {
  /** Of the documents that it goes by; null if there are none. */
  readonly etag: string | null;
  readonly notes: readonly FleetNote[];
  /** The broker answers it. */
  readonly isLinked: boolean;
  /** Who is to hold the link, as the leader says: the id of a node; null from all others. */
  readonly holder: string | null;
}

/** How the site is. */
export interface SiteHealth {
  /** This node. */
  readonly nodeId: string;
  /** Id of its node; null if there is none. */
  readonly leader: string | null;
  readonly voters: number;
  /** How many more voters may fail. */
  readonly tolerates: number;
  readonly agent: string;
  /** Of every node that is there, this one too, by their ids; null from who has not heard of a fleet. */
  readonly words: ReadonlyMap<string, FleetWord | null>;
}

/** What a site tells its operator. */
export interface FleetReport {
  readonly site: string;
  /** Seconds since 1970, by the clock of the site. */
  readonly at: number;
  readonly state: "applied" | "applying" | "failed" | "refused";
  /** Of both documents: the same on every node, and on every site that has the same ones. */
  readonly etag: string;
  /** The versions that the site goes by. */
  readonly seen: { readonly fleet: number | null; readonly site: number | null };
  readonly nodes: number;
  readonly voters: number;
  readonly tolerates: number;
  readonly agent: string;
  /** How many of the notes are of failures: for programs that only take numbers. */
  readonly failed: number;
  readonly notes: readonly FleetNote[];
}

/** Null for what is none: a site signs whatever it likes. */
export function parseReport(found: JsonObject): FleetReport | null {
  const { state, seen, notes } = found;
  const isOne =
    typeof state === "string" && isJsonObject(seen) && Array.isArray(notes) && notes.every(isJsonObject);
  // What is only shown may be anything.
  return isOne ? (found as unknown as FleetReport) : null;
}

/** Null for what another release says that this one does not understand. */
export function parseWord(found: unknown): FleetWord | null {
  const isOne = isJsonObject(found) && Array.isArray(found["notes"]) && found["notes"].every(isJsonObject);
  return isOne ? (found as unknown as FleetWord) : null;
}

const REVOKED = "the site still uses a document of a revoked key: publish it again with the current one";

/** The same on every node of the site. */
export function reportFor(told: {
  readonly site: string;
  readonly atS: number;
  readonly etag: string;
  readonly documents: Readonly<Record<"fleet" | "site", CheckedDocument | null>>;
  readonly health: SiteHealth;
}): FleetReport {
  const { site, atS: at, etag, documents, health } = told;
  const { voters, tolerates, agent, words } = health;
  const all = [...words.values()];
  const notes = [
    ...all.flatMap((word) => word?.notes ?? []),
    ...(["fleet", "site"] as const).flatMap((what) =>
      (documents[what]?.notes ?? []).map((why) => ({ what, is: "not known", why }) as const),
    ),
    ...(["fleet", "site"] as const)
      .filter((what) => documents[what]?.isRevoked)
      .map((what) => ({ what, is: "revoked", why: REVOKED }) as const),
  ];
  const [fleet, own] = [documents.fleet?.content.version ?? null, documents.site?.content.version ?? null];
  const failed = notes.filter(({ is }) => is === "failed").length;
  const isRefused = notes.some(({ is }) => is === "refused");
  const isSound = all.every((word) => word?.etag === etag) ? "applied" : "applying";
  const state = isRefused ? "refused" : failed > 0 ? "failed" : isSound;
  return {
    ...{ site, at, state, etag, seen: { fleet, site: own } },
    ...{ nodes: words.size, voters, tolerates, agent, failed, notes },
  };
}
