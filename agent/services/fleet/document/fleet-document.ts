import type { KeyObject } from "node:crypto";
import { didYouMean } from "../../../core/config/config-error.ts";
import { isWebUrl, plainName } from "../../../core/config/setting-kind.ts";
import { SETTINGS, type Setting } from "../../../core/config/settings.ts";
import { isTopicFilter } from "../../../core/replica/topic-filter.ts";
import { isPasswordHash } from "../../../core/security/access-tokens.ts";
import { decryptWith, encryptFor } from "../../../core/security/keys/wrapped-key.ts";
import { parseCertificates } from "../../../core/tls/server-trust.ts";
import { isJsonObject, type JsonObject } from "../../../platform/codec.ts";
import { publicKeyOf } from "../../../platform/identity-key.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { SHA256 } from "../artifact.ts";
import { parseBrokerUrl } from "../broker-url.ts";
import {
  openJson,
  parseKeyLine,
  parseTrustedKey,
  SIGNATURES_MAX,
  type SignedJson,
  signJson,
} from "../signature.ts";

/** The desired configuration in a document or rule. Each field is a JSON Merge Patch (RFC 7396) on the earlier documents and rules. */
export interface DesiredConfig {
  /** Agent settings by name. Values are not merged: a map such as `labels` replaces the earlier one. */
  readonly settings?: JsonObject;
  /** The configuration of the site's applications: arbitrary JSON, by application name. */
  readonly apps?: JsonObject;
  /** The artifacts to install, by name. An entry replaces the earlier one as a whole. */
  readonly software?: Readonly<Record<string, SoftwareEntry | null>>;
  /** What the site sends to head office. It replaces the earlier value as a whole, and null stops the sending. */
  readonly send?: SendConfig | null;
  /** Access tokens for MQTT devices, by name. An entry replaces the earlier one as a whole. */
  readonly tokens?: Readonly<Record<string, DeviceToken | null>>;
}

export const DEVICE_ROLES = ["reader", "writer"] as const;

/** The broker can read a document, so it has only a token's hash. The topics are mandatory, so that the token never opens the HTTP API. */
export interface DeviceToken {
  /** See `RecordedAccess`, also for `share`. */
  readonly hash: string;
  readonly role: (typeof DEVICE_ROLES)[number];
  /** MQTT topic filters. */
  readonly topics: readonly string[];
  readonly share?: number | undefined;
}

export interface SendConfig {
  /** MQTT topic filters. */
  readonly topics: readonly string[];
  /** The public key of the collector (`trivet fleet collect`), which receives the data at head office. See `formatKeyLine`. */
  readonly to: string;
  readonly "kbit-per-second"?: number;
  /** The tables whose rows stay at head office when the site deletes them. */
  readonly "keep-purged"?: readonly string[];
}

export interface SoftwareEntry {
  /** The URL of the artifact's file. */
  readonly from: string;
  readonly sha256: string;
  readonly bytes: number;
  /** The artifact's version, for display only. */
  readonly version?: string;
  /** Change this number to make sites retry an artifact that has failed. They do not retry it otherwise. */
  readonly attempt?: number;
}

export interface Rule {
  /** The conditions, all of which must match. See `ruleMatches`. */
  readonly for: JsonObject;
  readonly set: DesiredConfig;
}

/** A document that the operator publishes for the whole fleet or for one site. */
export interface FleetDocument extends DesiredConfig {
  readonly fleet: string;
  /** Absent in the fleet-wide document. */
  readonly site?: string;
  /** Must exceed the previous document's version, unless the key that signed the previous document has been revoked. */
  readonly version: number;
  /** The labels that rules can match. Allowed only in a site's document. */
  readonly labels?: Readonly<Record<string, string>>;
  readonly rules?: readonly Rule[];
  /** The operator's new public keys in PEM. Allowed only in the fleet-wide document, which an old and a new key must then both sign. */
  readonly keys?: readonly string[];
  /** The broker that the site should move to. The site switches only after it has received a document from the new broker. */
  readonly broker?: NextBroker;
  /** Present in each step of a rollout but the last. Sites ignore it. */
  readonly rollout?: UnfinishedRollout;
}

interface UnfinishedRollout {
  /** The file with the rollout's steps and its undo. */
  readonly file: string;
  /** The start and end of the slice of `rules` that the operator has written. The rollout has added the others. */
  readonly ownRules: readonly [number, number];
}

export interface NextBroker {
  readonly url: string;
  /** The broker's CA certificates in PEM. Null selects the public CAs. If absent, the current ones are kept. */
  readonly authorities?: string | null;
}

export interface CheckedDocument {
  readonly content: FleetDocument;
  /** One message for each field or setting that this release does not know. */
  readonly notes: readonly string[];
  /** True for a stored document whose signing keys have all been revoked. */
  readonly isRevoked?: boolean;
}

interface OpenDocument extends CheckedDocument, Omit<SignedJson, "content"> {
  /** The id of the operator key that signed the document. */
  readonly keyId: string;
}

export const DOCUMENT_BYTES_MAX = 64 * 1024;
const DEPTH_MAX = 32;
const STRING_OR_NUMBER = /"(?:[^"\\]|\\.)*"|-?\d[\d.eE+-]*/g;
/** The number of apps is limited because they are all written in one log entry. */
const APPS_MAX = 100;
/** The number of software entries is limited because each node reports its progress on all of them in one presence message. */
const SOFTWARE_MAX = 20;
const ENTRY_FIELDS: readonly string[] = [
  "from",
  "sha256",
  "bytes",
  "version",
  "attempt",
] satisfies (keyof SoftwareEntry)[];
const SEND_FIELDS: readonly string[] = [
  "topics",
  "to",
  "kbit-per-second",
  "keep-purged",
] satisfies (keyof SendConfig)[];
const TOKEN_FIELDS: readonly string[] = ["hash", "role", "topics", "share"] satisfies (keyof DeviceToken)[];
const PARTS: readonly string[] = [
  "settings",
  "apps",
  "software",
  "send",
  "tokens",
] satisfies (keyof DesiredConfig)[];
const MEMBERS: readonly string[] = [
  "fleet",
  "site",
  "version",
  "labels",
  "rules",
  "keys",
  "broker",
  "rollout",
  ...PARTS,
];
/** The reserved keys in a rule's `for`, which cannot be label names. */
const PLACES: readonly string[] = ["site", "node", "arch", "share"];

/** Validates and signs a document. Throws `document-refused` if sites would reject it. */
export function signDocument(content: FleetDocument, keys: readonly KeyObject[]): Buffer {
  checkDocument(content);
  const bytes = signJson("document", content, keys);
  if (bytes.length > DOCUMENT_BYTES_MAX) throw tooLarge(bytes);
  return bytes;
}

/** Verifies and validates a document. Throws `document-untrusted`, or `document-refused` with a list of all faults. */
export function openDocument(bytes: Uint8Array, trusted: readonly KeyObject[]): OpenDocument {
  if (bytes.length > DOCUMENT_BYTES_MAX) throw tooLarge(bytes);
  const found = openJson("document", bytes, trusted, (fault) => refused([fault]));
  // A document signed by another tool may contain numbers that `JSON.parse` would round.
  const changed = (found.signed.toString().match(STRING_OR_NUMBER) ?? []).find(
    (token) => !token.startsWith('"') && JSON.stringify(Number(token)) !== token,
  );
  if (changed !== undefined)
    throw refused([`the number ${changed} would change when parsed: put it in quotes`]);
  return { ...found, ...checkDocument(found.content) };
}

/** Validates a document, and throws `document-refused` if it is invalid. Unknown fields only produce notes. */
export function checkDocument(content: unknown): CheckedDocument {
  if (!isJsonObject(content)) throw refused(["expected a JSON object"]);
  // Limit the depth first, since later code walks the document recursively.
  if (!isShallow(content, DEPTH_MAX))
    throw refused([`nesting exceeds ${DEPTH_MAX} levels, or a field is named __proto__`]);
  const { fleet, site, version, labels, rules = [], keys, broker } = content;
  const faults: string[] = [];
  const notes = unknownMembers(content, MEMBERS, "field");
  const expect = (isRight: boolean, fault: string): void => {
    if (!isRight) faults.push(fault);
  };
  expect(plainName.parse(fleet) !== undefined, "`fleet` is not a valid name");
  expect(
    site === undefined || plainName.parse(site) !== undefined,
    "`site` is not a valid name (numbers need quotes)",
  );
  expect(Number.isSafeInteger(version) && Number(version) > 0, "`version` must be a positive integer");
  expect(labels === undefined || site !== undefined, "`labels` is only allowed in a per-site document");
  expect(
    labels === undefined || areLabels(labels),
    "`labels` must be strings (numbers need quotes), and the names `site`, `node`, `arch` and `share` are reserved",
  );
  expect(keys === undefined || site === undefined, "`keys` is only allowed in the fleet-wide document");
  expect(keys === undefined || areKeys(keys), "`keys` must be a list of Ed25519 public keys in PEM format");
  if (broker !== undefined) checkBroker(isJsonObject(broker) ? broker : {}, faults, notes);
  checkConfig(content, faults, notes);
  if (!Array.isArray(rules)) faults.push("`rules` must be a list");
  else for (const rule of rules) checkRule(rule, faults, notes);
  if (faults.length > 0) throw refused(faults);
  // The cast is safe because every field has been checked.
  return { content: content as unknown as FleetDocument, notes };
}

function checkRule(rule: unknown, faults: string[], notes: string[]): void {
  const { for: condition, set, ...rest } = isJsonObject(rule) ? rule : {};
  if (!isJsonObject(condition) || !isJsonObject(set) || Object.keys(rest).length > 0) {
    faults.push("each rule must have exactly two objects, `for` and `set`");
    return;
  }
  const { node, share, ...words } = condition;
  const isShare = typeof share === "number" && share >= 0 && share <= 100;
  if (share !== undefined && !isShare) faults.push("a rule's `share` must be a number from 0 to 100");
  const areWords = Object.values({ ...words, ...(node === undefined ? {} : { node }) }).every(
    (wanted) => typeof wanted === "string" || (Array.isArray(wanted) && wanted.every(isText)),
  );
  if (!areWords)
    faults.push("each value in a rule's `for` must be a string or a list of strings (numbers need quotes)");
  if (
    (node !== undefined || "arch" in condition) &&
    (["apps", "send", "tokens"].some((part) => part in set) || "time-zone" in Object(set["settings"]))
  )
    faults.push(
      "a rule for a `node` or an `arch` cannot set `apps`, `send`, `tokens` or `time-zone`, which apply to the whole site",
    );
  notes.push(...unknownMembers(set, PARTS, "field"));
  checkConfig(set, faults, notes);
}

function checkConfig(config: JsonObject, faults: string[], notes: string[]): void {
  const { settings = {}, apps = {}, software = {}, send = null, tokens = {} } = config;
  if (!isJsonObject(tokens)) faults.push("`tokens` must be an object");
  else for (const [name, token] of Object.entries(tokens)) checkToken(name, token, faults, notes);
  if (send !== null) checkSend(isJsonObject(send) ? send : {}, faults, notes);
  if (!isJsonObject(software) || Object.keys(software).length > SOFTWARE_MAX)
    faults.push(`\`software\` must be an object with at most ${SOFTWARE_MAX} entries`);
  else for (const [name, entry] of Object.entries(software)) checkEntry(name, entry, faults, notes);
  if (!isJsonObject(settings)) faults.push("`settings` must be an object");
  else checkSettings(settings, faults, notes);
  if (!isJsonObject(apps)) faults.push("`apps` must be an object");
  else if (Object.keys(apps).length > APPS_MAX) faults.push(`more than ${APPS_MAX} apps`);
  else
    for (const name of Object.keys(apps))
      if (plainName.parse(name) === undefined) faults.push(`invalid app name ${JSON.stringify(name)}`);
}

function checkEntry(name: string, entry: unknown, faults: string[], notes: string[]): void {
  if (plainName.parse(name) === undefined) faults.push(`invalid software name ${JSON.stringify(name)}`);
  if (entry === null) return;
  const fields = isJsonObject(entry) ? entry : {};
  const { from, sha256, bytes, version = "", attempt = 1 } = fields;
  const areCounts = [bytes, attempt].every((count) => Number.isSafeInteger(count) && Number(count) > 0);
  if (!isWebUrl(from) || !isText(sha256) || !SHA256.test(sha256) || !areCounts || !isText(version))
    faults.push(
      `software/${name} must have \`from\` (a URL), \`sha256\` and \`bytes\`, as trivet fleet add writes them`,
    );
  notes.push(...unknownMembers(fields, ENTRY_FIELDS, `software/${name} field`));
}

function checkSend(send: JsonObject, faults: string[], notes: string[]): void {
  const { topics, to, "kbit-per-second": rate = 1, "keep-purged": kept = [] } = send;
  if (!areTopicFilters(topics))
    faults.push('`send.topics` must be a list of MQTT topic filters, such as ["$rows/#"]');
  if (parseKeyLine(to) === null)
    faults.push("`send.to` must be the collector's public key: the middle line of its .pem file");
  if (typeof rate !== "number" || rate < 1)
    faults.push("`send.kbit-per-second` must be a number of at least 1");
  if (!Array.isArray(kept) || !kept.every(isText))
    faults.push("`send.keep-purged` must be a list of tables, such as [sale]");
  notes.push(...unknownMembers(send, SEND_FIELDS, "`send` field"));
}

function checkToken(name: string, token: unknown, faults: string[], notes: string[]): void {
  if (plainName.parse(name) === undefined) faults.push(`invalid token name ${JSON.stringify(name)}`);
  if (token === null) return;
  const fields = isJsonObject(token) ? token : {};
  const { hash, role, topics, share = 1 } = fields;
  if (!isText(hash) || !(SHA256.test(hash) || isPasswordHash(hash)))
    faults.push(`tokens/${name} must have the token's \`hash\`, as trivet fleet token writes it`);
  if (!DEVICE_ROLES.some((each) => each === role))
    faults.push(`tokens/${name} must have the \`role\` ${DEVICE_ROLES.join(" or ")}`);
  if (!areTopicFilters(topics))
    faults.push(`tokens/${name} must have \`topics\`, a list of MQTT topic filters such as ["fridge/#"]`);
  if (!Number.isInteger(share) || Number(share) < 1 || Number(share) > 100)
    faults.push(`the \`share\` of tokens/${name} must be a whole number from 1 to 100`);
  notes.push(...unknownMembers(fields, TOKEN_FIELDS, `tokens/${name} field`));
}

function areTopicFilters(found: unknown): boolean {
  return (
    Array.isArray(found) && found.length > 0 && found.every((each) => isText(each) && isTopicFilter(each))
  );
}

function checkSettings(settings: JsonObject, faults: string[], notes: string[]): void {
  for (const [name, value] of Object.entries(settings)) {
    const setting = findSetting(name);
    if (setting === undefined) {
      const names = REMOTE_SETTINGS.map((each) => each.name);
      notes.push(`unknown setting ${JSON.stringify(name)}${didYouMean(name, names)}`);
    } else if (setting.remote === undefined)
      faults.push(`${name} can only be set on the box, because a wrong value could make the box unreachable`);
    else if (setting === SETTINGS.backupTo && isText(value))
      faults.push(
        `${name} has a secret, which the broker could read: encrypt the value with trivet fleet seal`,
      );
    else if (isSealedValue(value) && !setting.isSecret)
      faults.push(`${name} cannot be sealed, because the site's status and logs may show its value`);
    else if (value !== null && !isSealedValue(value) && setting.kind.parse(value) === undefined)
      faults.push(`invalid value ${JSON.stringify(value)} for ${name}: ${setting.kind.allowed}`);
  }
}

const ALL_SETTINGS: readonly Setting<unknown>[] = Object.values(SETTINGS);
const REMOTE_SETTINGS = ALL_SETTINGS.filter(({ remote }) => remote !== undefined);

/** Finds a setting by the name that documents use for it, which is its key in the agent's configuration file. */
function findSetting(name: string): Setting<unknown> | undefined {
  return ALL_SETTINGS.find((setting) => (setting.fileKey ?? setting.name) === name);
}

function unknownMembers(found: JsonObject, known: readonly string[], what: string): string[] {
  return Object.keys(found)
    .filter((name) => !known.includes(name))
    .map((name) => `unknown ${what} ${JSON.stringify(name)}${didYouMean(name, known)}`);
}

function areLabels(labels: unknown): boolean {
  return (
    isJsonObject(labels) &&
    Object.entries(labels).every(([name, value]) => isText(value) && !PLACES.includes(name))
  );
}

function areKeys(found: unknown): boolean {
  if (!Array.isArray(found) || found.length === 0 || found.length > SIGNATURES_MAX) return false;
  try {
    return found.every(
      (pem) => isText(pem) && !pem.includes("PRIVATE KEY") && parseTrustedKey(pem, "`keys`"),
    );
  } catch {
    return false;
  }
}

function checkBroker(broker: JsonObject, faults: string[], notes: string[]): void {
  notes.push(...unknownMembers(broker, ["url", "authorities"], "`broker` field"));
  const { url, authorities = null } = broker;
  const found = isText(url) ? parseBrokerUrl(url) : undefined;
  if (found?.login !== null) faults.push("`broker.url` must be an MQTT URL without credentials");
  else if (authorities === null) return;
  else if (!isText(authorities) || parseCertificates(authorities) === null)
    faults.push("`broker.authorities` must be PEM certificates (the text, not a path)");
  else if (authorities.includes("PRIVATE KEY"))
    faults.push("`broker.authorities` must not contain a private key");
  else if (!/^(?:mqtts|wss):/.test(found.broker))
    faults.push("`broker.authorities` requires an mqtts:// or wss:// URL");
}

function isText(value: unknown): value is string {
  return typeof value === "string";
}

/** True for an encrypted value, as returned by `sealValue`. */
export function isSealedValue(value: unknown): value is { readonly sealed: string } {
  return isJsonObject(value) && isText(value["sealed"]) && Object.keys(value).length === 1;
}

function isShallow(value: unknown, depthMax: number): boolean {
  if (typeof value !== "object" || value === null) return true;
  if (depthMax === 0 || Object.hasOwn(value, "__proto__")) return false;
  return Object.values(value).every((member) => isShallow(member, depthMax - 1));
}

function tooLarge(bytes: Uint8Array): TrivetError {
  return refused([`the size (${bytes.length} bytes) exceeds the limit of ${DOCUMENT_BYTES_MAX}`]);
}

export function refused(faults: readonly string[]): TrivetError {
  return new TrivetError("document-refused", `Document rejected: ${faults.join("; ")}.`);
}

interface SiteKey {
  readonly fleet: string;
  readonly site: string;
  /** The site's key. Sealing needs only the public key, and opening needs the private key. */
  readonly identity: KeyObject;
}

const encryptionPurpose = ({ fleet, site }: SiteKey): readonly string[] => ["sealed value", fleet, site];

/** Encrypts a text so that only the given site can read it. The result can be used as a secret setting's value, or anywhere in `apps`. */
export function sealValue(text: string, to: SiteKey): { readonly sealed: string } {
  const packet = encryptFor(publicKeyOf(to.identity), encryptionPurpose(to), Buffer.from(text));
  if (packet === null) throw refused([`the key of site ${to.site} cannot be used for encryption`]);
  return { sealed: packet.toString("base64") };
}

/** Returns the JSON with every sealed value decrypted. Throws `document-refused` if a value was sealed for another site. */
export function openSealedValues(value: unknown, own: SiteKey): unknown {
  if (Array.isArray(value)) return value.map((item) => openSealedValues(item, own));
  if (!isJsonObject(value)) return value;
  if (isSealedValue(value)) {
    const text = decryptWith(own.identity, encryptionPurpose(own), Buffer.from(value.sealed, "base64"));
    if (text !== null) return text.toString();
    throw refused([`a \`sealed\` value cannot be decrypted with the key of site ${own.site}`]);
  }
  return Object.fromEntries(
    Object.entries(value).map(([name, member]) => [name, openSealedValues(member, own)]),
  );
}
