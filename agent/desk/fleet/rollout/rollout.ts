import type { KeyObject } from "node:crypto";
import { isDeepStrictEqual } from "node:util";
import * as v from "valibot";
import { integer, object, type Parsed, record } from "../../../core/config/schema.ts";
import { SETTINGS } from "../../../core/config/settings.ts";
import { isJsonObject, type JsonObject, parseJsonObject } from "../../../platform/encoding/codec.ts";
import { invariant } from "../../../platform/invariant.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import {
  type DesiredConfig,
  type FleetDocument,
  type Rule,
  signDocument,
} from "../../../protocol/documents/fleet-document.ts";

const ROLLOUT_STEP = object({
  /** A label for the operator, such as `pilots 0007, 0421` or `10 %`. */
  label: v.string(),
  version: integer(1),
  /** The rule conditions that select this step's sites. Empty means all sites. */
  for: v.array(record(v.string(), v.unknown())),
  /** Overrides the rollout's soak time. */
  soakMs: v.exactOptional(integer(0)),
  /** The signed document in base64. */
  document: v.pipe(v.string(), v.nonEmpty()),
});
export type RolloutStep = Parsed<typeof ROLLOUT_STEP>;

/** A sequence of documents, each covering more sites. All are signed in advance, so publishing them needs no key. */
const ROLLOUT = object({
  fleet: v.string(),
  /** The version that the sites have before the first step. */
  base: integer(0),
  /** The software that the rollout changes, by name, with the versions that it introduces. */
  software: record(v.string(), v.array(v.string())),
  steps: v.pipe(v.array(ROLLOUT_STEP), v.nonEmpty()),
  /** The step that restores the document's content from before the rollout. It has a higher version than all other steps. */
  undo: ROLLOUT_STEP,
});
export type Rollout = Parsed<typeof ROLLOUT>;

export interface RolloutOptions {
  /** The name of the rollout's file. */
  readonly file: string;
  readonly before: FleetDocument;
  readonly after: FleetDocument;
  readonly pilots: readonly string[];
  /** Increasing percentages of the sites. */
  readonly shares: readonly number[];
  readonly key: KeyObject;
  /** The version of the first step. It must be higher than the version of `before`. */
  readonly version: number;
}

/** A software rollout raises `upgrade-delay` to this minimum, so that new agents keep the old data format and can still be downgraded. */
const DOWNGRADE_DAYS = 14;

/** Builds and signs the steps. Throws `document-refused` if `after` changes the broker, or changes a rule apart from its software. */
export function prepareRollout({
  file,
  pilots,
  shares,
  key,
  version,
  ...documents
}: RolloutOptions): Rollout {
  if (fixedPartOf(documents.before) !== fixedPartOf(documents.after))
    throw new TrivetError(
      "document-refused",
      "A rollout can only change `settings`, `apps`, `software`, `send` and `tokens`. Publish other changes to `rules` or `broker` first, with trivet fleet publish.",
    );
  const { before } = documents;
  const changed = changedSoftware(before, documents.after);
  const [after, undone] =
    changed.length > 0 ? [withLongDelay(documents.after), withLongDelay(before)] : [documents.after, before];
  const set: DesiredConfig = {
    settings: patchFrom(before.settings ?? {}, after.settings ?? {}, false),
    apps: patchFrom(before.apps ?? {}, after.apps ?? {}, true),
    ...(!isDeepStrictEqual(before.send, after.send) && { send: after.send ?? null }),
    ...(!isDeepStrictEqual(before.tokens, after.tokens) && {
      tokens: { ...nullsFor(before.tokens), ...after.tokens },
    }),
  };
  const groups = groupsOf(pilots, shares);
  const sign = (group: Group, nth: number, content: FleetDocument): RolloutStep => {
    const document = signDocument({ ...content, version: version + nth }, [key]).toString("base64");
    return { ...group, version: version + nth, document };
  };
  const steps = groups.map((group, nth) => {
    // Put the step's rules first, so that the existing rules override the new values, as they will after the last step.
    const rules: readonly Rule[] = [
      ...group.for.map((each) => ({ for: each, set })),
      ...(before.rules ?? []),
      ...group.for.flatMap((each) => softwareRules(after, changed, each)),
    ];
    const ownRules = [group.for.length, group.for.length + (before.rules?.length ?? 0)] as const;
    return sign(
      group,
      nth,
      group.for.length === 0
        ? after
        : { ...before, rules, rollout: { file, ownRules, plan: { steps: groups, current: nth } } },
    );
  });
  const software = Object.fromEntries(changed.map((name) => [name, newVersions(name, before, after)]));
  const undo = sign(EVERYONE, steps.length, undone);
  return { fleet: before.fleet, base: before.version, software, steps, undo };
}

/** The sites of one step. */
export type Group = Pick<RolloutStep, "label" | "for">;

export const EVERYONE: Group = { label: "all sites", for: [] };

/** Each group includes the earlier ones, and the last has all sites. */
export function groupsOf(pilots: readonly string[], shares: readonly number[]): readonly Group[] {
  const first = pilots.length === 0 ? [] : [{ site: pilots }];
  return [
    ...(first.length === 0 ? [] : [{ label: `pilots ${pilots.join(", ")}`, for: first }]),
    ...shares
      .filter((share) => share < 100)
      .map((share) => ({ label: `${share} %`, for: [...first, { share }] })),
    EVERYONE,
  ];
}

/** Returns the step that reaches all sites. */
export function lastStepOf({ steps }: Rollout): RolloutStep {
  const last = steps.at(-1);
  invariant(last !== undefined, "a rollout has at least one step");
  return last;
}

/** Returns the step's signed document. */
export function bytesOf({ document }: RolloutStep): Buffer {
  return Buffer.from(document, "base64");
}

/** Throws `conflict` if `published` is a step of an unfinished rollout. A rollout on top of it would keep its pilots' rules for good. */
export function assertFinished({ rollout }: FleetDocument): void {
  if (rollout === undefined) return;
  const lines = [
    `The rollout ${rollout.file} is unfinished. Nothing was published. End that rollout first:`,
    `- To finish it: trivet rollout run ${rollout.file}`,
    `- To revert it: trivet rollout undo ${rollout.file}`,
    "- To revert it without that file: trivet fleet get > before.yaml && trivet fleet publish before.yaml",
  ];
  throw new TrivetError("conflict", lines.join("\n"));
}

/** Returns the document without the changes of an unfinished rollout. Publishing the result has the effect of that rollout's undo. */
export function withoutRollout({ rollout, ...step }: FleetDocument): FleetDocument {
  if (rollout === undefined) return step;
  const before = { ...step, rules: step.rules?.slice(...rollout.ownRules) ?? [] };
  return changedSoftware(before, step).length > 0 ? withLongDelay(before) : before;
}

function nullsFor(entries: object = {}): Readonly<Record<string, null>> {
  return Object.fromEntries(Object.keys(entries).map((name) => [name, null]));
}

function fixedPartOf({ rules = [], broker }: FleetDocument): string {
  const others = rules.map(({ set: { software: _, ...set }, ...rule }) => ({ ...rule, set }));
  return JSON.stringify([others.filter(({ set }) => Object.keys(set).length > 0), broker]);
}

/** Returns the document's rules, preceded by its top-level configuration in the form of a rule for all sites. */
function layersOf(document: FleetDocument): readonly Rule[] {
  return [{ for: {}, set: document }, ...(document.rules ?? [])];
}

/** Returns the document's entries for the software `name`, in order. Each entry comes with the condition under which it applies. */
export function entriesOf(document: FleetDocument, name: string) {
  return layersOf(document).flatMap(({ for: condition, set: { software = {} } }) =>
    Object.hasOwn(software, name) ? [{ condition, entry: software[name] ?? null }] : [],
  );
}

function newVersions(name: string, before: FleetDocument, after: FleetDocument): readonly string[] {
  const old = entriesOf(before, name).map(({ entry }) => entry?.sha256);
  return entriesOf(after, name).flatMap(({ entry }) =>
    old.includes(entry?.sha256) ? [] : (entry?.version ?? []),
  );
}

function changedSoftware(before: FleetDocument, after: FleetDocument): readonly string[] {
  const names = [before, after].flatMap(layersOf).flatMap(({ set }) => Object.keys(set.software ?? {}));
  return [...new Set(names)].filter(
    (name) => !isDeepStrictEqual(entriesOf(before, name), entriesOf(after, name)),
  );
}

/** Returns rules that make the software in `names` match `after` at the sites in `group`. These rules override any earlier ones. */
function softwareRules(after: FleetDocument, names: readonly string[], group: JsonObject): readonly Rule[] {
  return names.flatMap((name) =>
    [{ condition: {}, entry: null }, ...entriesOf(after, name)].map(({ condition, entry }) => ({
      for: both(condition, group),
      set: { software: { [name]: entry } },
    })),
  );
}

/** Combines two rule conditions into one that matches only where both match. */
function both(one: JsonObject, other: JsonObject): JsonObject {
  const common = Object.keys(one)
    .filter((name) => name in other)
    .map((name) => {
      const ours = [one[name]].flat();
      const theirs = [other[name]].flat();
      return [
        name,
        name === "share"
          ? Math.min(Number(one[name]), Number(other[name]))
          : ours.filter((each) => theirs.includes(each)),
      ];
    });
  return { ...one, ...other, ...Object.fromEntries(common) };
}

function withLongDelay(document: FleetDocument): FleetDocument {
  const { name, kind } = SETTINGS.upgradeDelayS;
  const delay = `${DOWNGRADE_DAYS}d`;
  const isLong = (kind.parse(document.settings?.[name]) ?? 0) >= (kind.parse(delay) ?? 0);
  return isLong ? document : { ...document, settings: { ...document.settings, [name]: delay } };
}

/** Returns the JSON Merge Patch (RFC 7396) from `before` to `after`. Nested objects are diffed if `isDeep`, or else replaced whole. */
function patchFrom(before: JsonObject, after: JsonObject, isDeep: boolean): JsonObject {
  const names = new Set([...Object.keys(before), ...Object.keys(after)]);
  const changed = [...names].filter((name) => JSON.stringify(before[name]) !== JSON.stringify(after[name]));
  return Object.fromEntries(
    changed.map((name) => {
      const old = before[name];
      const next = after[name];
      if (next === undefined) return [name, null];
      return [name, isDeep && isJsonObject(old) && isJsonObject(next) ? patchFrom(old, next, true) : next];
    }),
  );
}

/** Returns null if `text` is not a rollout file. */
export function parseRollout(text: string): Rollout | null {
  const found = parseJsonObject(text);
  return v.is(ROLLOUT, found) ? found : null;
}
