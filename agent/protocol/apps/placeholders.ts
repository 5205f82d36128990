import { isUtf8 } from "node:buffer";
import { isJsonObject } from "../../platform/encoding/codec.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { ruleMatches } from "../documents/desired-state.ts";
import type { Manifest } from "./manifest.ts";
import type { Release } from "./release.ts";

/** Only these are placeholders, so a shell script's `${HOME}` stays as it is. A second dollar sign in front keeps one as text. */
const PLACEHOLDER = /(\$?)\$\{(site|(?:labels|values)\.[\w./-]+|sealed:[\w:-]+)\}/g;
/** Kubernetes wants strings in these fields, so a number or a boolean becomes text there. */
const TEXT_FIELDS = [
  "value",
  "args",
  "command",
  "data",
  "stringData",
  "labels",
  "annotations",
  "matchLabels",
];
/** A small release could otherwise fill the agent's memory, by using a long value many times. */
const INSERTED_LENGTH_MAX = 8 * 1024 * 1024;

export interface RenderOptions {
  readonly fleet: string;
  readonly site: string;
  readonly labels: Readonly<Record<string, string>>;
  /** Returns null if the site cannot decrypt the text. */
  readonly unseal: (sealed: string) => string | null;
}

export function hasPlaceholder(text: string): boolean {
  return text.search(PLACEHOLDER) >= 0;
}

/** Returns the sealed texts in the placeholders of any JSON. */
export function listSealed(json: unknown): readonly string[] {
  return Array.from(JSON.stringify(json).matchAll(/\$\{sealed:([\w:-]+)\}/g), ([, sealed = ""]) => sealed);
}

/**
 * Returns the release's objects as one site applies them: with their Secrets decrypted, and their placeholders replaced. Values go into
 * parsed strings, so no value can change an object's structure. Throws `value-missing`, which names all that the site lacks.
 */
export function render({ objects, siteValues }: Release, options: RenderOptions): readonly Manifest[] {
  const { fleet, site, labels } = options;
  const rules = (siteValues.rules ?? []).filter((rule) =>
    ruleMatches({ for: rule.for, set: {} }, { fleet, site, node: null }, labels),
  );
  const values = [siteValues.values ?? {}, ...rules.map(({ set }) => set)].flatMap(Object.entries);
  const known = new Map<string, unknown>([
    ["site", site],
    ...Object.entries(labels).map(([name, value]) => [`labels.${name}`, value] as const),
    ...values.map(([name, value]) => [`values.${name}`, value] as const),
  ]);
  const missing = new Set<string>();
  let inserted = 0;

  const unseal = (sealed: string): string | null => {
    const plain = options.unseal(sealed);
    if (plain === null)
      missing.add(`the key for a sealed value (${sealed.split(":", 1)}), or it is another app's`);
    return plain;
  };
  /** A value may itself use the site's id, its labels and sealed texts, but no other value. */
  const lookUp = (name: string, isInValue: boolean): unknown => {
    if (name.startsWith("sealed:")) return unseal(name.replace("sealed:", "")) ?? "";
    const isValue = name.startsWith("values.");
    const found = isValue && isInValue ? undefined : known.get(name);
    if (found === undefined) missing.add(name);
    return isValue && typeof found === "string" ? substitute(found, true) : (found ?? "");
  };
  const substitute = (text: string, isInValue = false): string =>
    text.replace(PLACEHOLDER, (all, escaped, name) => {
      const value = escaped ? all.slice(1) : String(lookUp(name, isInValue));
      inserted += value.length;
      if (inserted > INSERTED_LENGTH_MAX) throw new TrivetError("release-failed", "its values exceed 8 MiB");
      return value;
    });
  const walk = (json: unknown, isText: boolean): unknown => {
    if (Array.isArray(json)) return json.map((item) => walk(item, isText));
    if (isJsonObject(json))
      return mapValues(json, (member, field) => walk(member, isText || TEXT_FIELDS.includes(field)));
    if (typeof json !== "string") return json;
    const whole = known.get(/^\$\{(.*)\}$/.exec(json)?.[1] ?? "");
    return !isText && whole !== undefined && typeof whole !== "string" ? whole : substitute(json);
  };
  /** A chart has passed a Secret's placeholders through `b64enc`. */
  const inBase64 = (encoded: unknown): string => {
    const bytes = Buffer.from(String(encoded ?? ""), "base64");
    return (isUtf8(bytes) ? Buffer.from(substitute(bytes.toString())) : bytes).toString("base64");
  };

  const rendered = objects.map((object) => {
    if (!isSecret(object)) return walk(object, false) as Manifest;
    const { sealed, fingerprint: _, ...rest } = object;
    const { data, stringData } = JSON.parse(unseal(String(sealed)) ?? "{}");
    // Server-side apply never removes a key that was given in `stringData`.
    const texts = mapValues(stringData ?? {}, (text) => Buffer.from(String(text)).toString("base64"));
    return { ...(walk(rest, false) as Manifest), data: mapValues({ ...data, ...texts }, inBase64) };
  });
  if (missing.size > 0) throw new TrivetError("value-missing", `the site lacks ${[...missing].join(", ")}`);
  return rendered;
}

export function isSecret({ apiVersion, kind }: Manifest): boolean {
  return apiVersion === "v1" && kind === "Secret";
}

function mapValues(json: object, map: (member: unknown, field: string) => unknown): object {
  return Object.fromEntries(Object.entries(json).map(([field, member]) => [field, map(member, field)]));
}
