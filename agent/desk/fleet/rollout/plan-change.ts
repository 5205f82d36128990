import { count } from "../../../platform/text/count.ts";
import { drawTable } from "../../../platform/text/text-table.ts";
import { ARCHITECTURES } from "../../../protocol/artifacts/artifact-policy.ts";
import {
  desiredBroker,
  desiredState,
  type Place,
  type SiteDocuments,
} from "../../../protocol/documents/desired-state.ts";
import type { FleetDocument, SoftwareEntry } from "../../../protocol/documents/fleet-document.ts";

const CHANGES_SHOWN = 20;
const SITES_SHOWN = 3;
const VALUE_LENGTH_MAX = 40;

/** One value that changes for one site. */
interface PlannedChange {
  readonly site: string;
  /** A box's name, or an architecture. Null if the change applies to all boxes of the site. */
  readonly node: string | null;
  /** The key that changes, such as `settings/log-level` or `apps/till`. */
  readonly what: string;
  /** `before` and `after` are undefined if the key is not set. */
  readonly before: unknown;
  readonly after: unknown;
}

/** Returns the changes for each site when its `after` documents replace its `before` documents. */
export function planChange(
  fleet: string,
  sites: readonly string[],
  documentsOf: (site: string) => { readonly before: SiteDocuments; readonly after: SiteDocuments },
): readonly PlannedChange[] {
  return sites.flatMap((site) => {
    const { before, after } = documentsOf(site);
    const nodes = new Set(
      [before, after].flatMap((documents) => [documents.fleet, documents.site]).flatMap(nodesIn),
    );
    const changesFor = (box: Pick<Place, "node" | "arch">): readonly PlannedChange[] => {
      const place = { fleet, site, ...box };
      const node = box.node ?? box.arch ?? null;
      const now = flatten(before, place);
      const then = flatten(after, place);
      return [...new Set([...now.keys(), ...then.keys()])]
        .map((what) => ({ site, node, what, before: now.get(what), after: then.get(what) }))
        .filter((change) => JSON.stringify(change.before) !== JSON.stringify(change.after));
    };
    const forAll = changesFor({ node: null });
    const isSame = (one: PlannedChange, other: PlannedChange): boolean =>
      one.what === other.what && JSON.stringify(one.after) === JSON.stringify(other.after);
    const forOne = [
      ...[...nodes].map((node) => ({ node })),
      ...ARCHITECTURES.map((arch) => ({ node: null, arch })),
    ]
      .flatMap(changesFor)
      .filter((one) => !forAll.some((other) => isSame(one, other)));
    return [...forAll, ...forOne];
  });
}

/** Returns the box names in a document. Only rules can name individual boxes. */
function nodesIn(document: FleetDocument | null): readonly string[] {
  return (document?.rules ?? []).flatMap(({ for: { node = [] } }) => node as string | readonly string[]);
}

/** Returns the values that apply at `place`, as a flat map with keys such as `settings/log-level`. */
function flatten(documents: SiteDocuments, place: Place): ReadonlyMap<string, unknown> {
  const { settings, programs, software, send, tokens } = desiredState(documents, place);
  const members = { broker: desiredBroker(documents), labels: documents.site?.labels, send };
  return new Map([
    ...Object.entries(members).flatMap(([member, values]) =>
      Object.entries(values ?? {}).map(([name, value]) => [`${member}/${name}`, value] as const),
    ),
    ...[...settings].map(([name, { value }]) => [`settings/${name}`, value] as const),
    ...Object.entries(programs).map(([name, value]) => [`apps/${name}`, value] as const),
    ...[...tokens].map(
      ([name, { hash, role, topics, share }]) =>
        [`tokens/${name}`, `${role} ${topics}${share ? ` ${share} %` : ""} (${hash.slice(-8)})`] as const,
    ),
    ...[...software].map(([name, entry]) => [`software/${name}`, describeEntry(entry)] as const),
  ]);
}

function describeEntry({ version = "", sha256, attempt }: SoftwareEntry): string {
  return `${version} (${sha256.slice(0, 8)})${attempt ? `, attempt ${attempt}` : ""}`.trim();
}

/** Formats the changes as a table. Sites with the same change share one row. */
export function describeChanges(changes: readonly PlannedChange[], sites: number): string {
  const groups = new Map<string, { readonly cells: readonly string[]; readonly sites: string[] }>();
  for (const { site, node, what, before, after } of changes) {
    const cells = [
      what,
      node ?? "all",
      ...[before, after].map((value) => shorten(JSON.stringify(value) ?? "-")),
    ];
    const key = JSON.stringify([what, node, before, after]);
    groups.getOrInsert(key, { cells, sites: [] }).sites.push(site);
  }
  const columns = ["KEY", "BOXES", "BEFORE", "AFTER", "SITES"];
  const rows = [...groups.values()].slice(0, CHANGES_SHOWN).map((group) => {
    const more = group.sites.length - SITES_SHOWN;
    return [
      ...group.cells,
      `${group.sites.slice(0, SITES_SHOWN).join(", ")}${more > 0 ? ` and ${more} more` : ""}`,
    ];
  });
  const more = groups.size > rows.length ? [`and ${groups.size - rows.length} more: see --json`] : [];
  const table = rows.length === 0 ? [] : [...drawTable(columns, rows), ...more];
  const changed = new Set(changes.map(({ site }) => site)).size;
  return [...table, `${changed} of ${count(sites, "site")} affected.`].join("\n");
}

function shorten(text: string): string {
  return text.length > VALUE_LENGTH_MAX ? `${text.slice(0, VALUE_LENGTH_MAX)}...` : text;
}
