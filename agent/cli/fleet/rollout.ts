import type { KeyObject } from "node:crypto";
import {
  type DesiredConfig,
  type FleetDocument,
  type Rule,
  signDocument,
} from "../../fleet/document/fleet-document.ts";
import { isJsonObject, type JsonObject } from "../../platform/codec.ts";
import { TrivetError } from "../../platform/trivet-error.ts";

/** A sequence of documents, each covering more sites. All are signed in advance, so publishing them needs no key. */
export interface Rollout {
  readonly fleet: string;
  /** The version that the sites have before the first step. */
  readonly base: number;
  readonly steps: readonly RolloutStep[];
  /** The step that restores the content from before the rollout. Its version is higher than that of every other step. */
  readonly undo: RolloutStep;
}

export interface RolloutStep {
  /** A label for the operator, such as `pilots 0007, 0421` or `10 %`. */
  readonly label: string;
  readonly version: number;
  /** The rule conditions that select this step's sites. Empty means all sites. */
  readonly for: readonly JsonObject[];
  /** The signed document in base64. */
  readonly document: string;
}

interface RolloutOptions {
  readonly before: FleetDocument;
  readonly after: FleetDocument;
  readonly pilots: readonly string[];
  /** Increasing percentages of the sites. */
  readonly shares: readonly number[];
  readonly key: KeyObject;
  /** The version of the first step. It must be higher than the version of `before`. */
  readonly version: number;
}

/** Throws `document-refused` if `before` and `after` differ in their rules or broker. */
export function prepareRollout({ before, after, pilots, shares, key, version }: RolloutOptions): Rollout {
  const fixedOf = ({ rules = [], broker }: FleetDocument): string => JSON.stringify([rules, broker]);
  if (fixedOf(before) !== fixedOf(after))
    throw new TrivetError(
      "document-refused",
      "A rollout can only change `settings` and `apps`. Publish changes to `rules` or `broker` first, with trivet fleet publish.",
    );
  const set: DesiredConfig = {
    settings: patchFrom(before.settings ?? {}, after.settings ?? {}, false),
    apps: patchFrom(before.apps ?? {}, after.apps ?? {}, true),
  };
  const first = pilots.length === 0 ? [] : [{ site: pilots }];
  const everyone = { label: "all sites", for: [] };
  const groups: readonly { readonly label: string; readonly for: readonly JsonObject[] }[] = [
    ...(first.length === 0 ? [] : [{ label: `pilots ${pilots.join(", ")}`, for: first }]),
    ...shares
      .filter((share) => share < 100)
      .map((share) => ({ label: `${share} %`, for: [...first, { share }] })),
    everyone,
  ];
  const sign = (group: (typeof groups)[number], nth: number, content: FleetDocument): RolloutStep => {
    const document = signDocument({ ...content, version: version + nth }, [key]).toString("base64");
    return { ...group, version: version + nth, document };
  };
  const steps = groups.map((group, nth) => {
    // Put the step's rules first, so that the existing rules override the new values, as they will after the last step.
    const rules: readonly Rule[] = [
      ...group.for.map((each) => ({ for: each, set })),
      ...(before.rules ?? []),
    ];
    return sign(group, nth, group.for.length === 0 ? after : { ...before, rules });
  });
  return { fleet: before.fleet, base: before.version, steps, undo: sign(everyone, steps.length, before) };
}

/** Returns the JSON Merge Patch (RFC 7396) from `before` to `after`. Nested objects are diffed if `isDeep`, or else replaced whole. */
function patchFrom(before: JsonObject, after: JsonObject, isDeep: boolean): JsonObject {
  const names = new Set([...Object.keys(before), ...Object.keys(after)]);
  const changed = [...names].filter((name) => JSON.stringify(before[name]) !== JSON.stringify(after[name]));
  return Object.fromEntries(
    changed.map((name) => {
      const [old, next] = [before[name], after[name]];
      if (next === undefined) return [name, null];
      return [name, isDeep && isJsonObject(old) && isJsonObject(next) ? patchFrom(old, next, true) : next];
    }),
  );
}

/** Returns null if `text` is not a rollout file. */
export function parseRollout(text: string): Rollout | null {
  try {
    const rollout: Rollout = JSON.parse(text);
    const isWhole = [...rollout.steps, rollout.undo].every(
      (step) => step.document && Array.isArray(step.for),
    );
    return isWhole && rollout.steps.length > 0 ? rollout : null;
  } catch {
    return null;
  }
}
