import type { KeyObject } from "node:crypto";
import * as v from "valibot";
import {
  findUnknownFields,
  integer,
  NAME,
  object,
  objectWithRest,
  type Parsed,
  parse,
  record,
  text,
} from "../../core/config/schema.ts";
import { isWebUrl } from "../../core/config/setting-kind.ts";
import { SETTINGS, type Setting } from "../../core/config/settings.ts";
import { isPasswordHash } from "../../core/security/access-tokens.ts";
import { parseCertificates } from "../../core/tls/server-trust.ts";
import { publicKeyOf } from "../../platform/crypto/identity-key.ts";
import { decryptWith, encryptFor, type Purpose } from "../../platform/crypto/wrapped-key.ts";
import { isJsonObject } from "../../platform/encoding/codec.ts";
import { isTopicFilter } from "../../platform/text/topic-filter.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { SHA256 } from "../artifacts/artifact.ts";
import {
  openJson,
  parseKeyLine,
  parseTrustedKey,
  SIGNATURES_MAX,
  type SignedJson,
  signJson,
} from "../keys/signature.ts";
import { parseBrokerUrl } from "../link/broker-url.ts";

export const DOCUMENT_BYTES_MAX = 64 * 1024;
export const TOO_LARGE = `The document exceeds the limit of ${DOCUMENT_BYTES_MAX} bytes.`;
const DEPTH_MAX = 32;
const STRING_OR_NUMBER = /"(?:[^"\\]|\\.)*"|-?\d[\d.eE+-]*/g;
/** The number of programs is limited because their configurations are all written in one log entry. */
const PROGRAMS_MAX = 100;
/** The number of software entries is limited because each node reports its progress on all of them in one presence message. */
const SOFTWARE_MAX = 20;
export const DEVICE_ROLES = ["reader", "writer"] as const;

/** A required field. Editors show its description to the author of a document. */
function required<Schema extends v.GenericSchema>(description: string, schema: Schema) {
  return v.pipe(schema, v.description<v.InferOutput<Schema>, string>(description));
}

function optional<Schema extends v.GenericSchema>(description: string, schema: Schema) {
  return v.optional(required(description, schema));
}

const TOPIC_FILTERS = v.message(
  v.pipe(v.array(text('an MQTT topic filter, such as "fridge/#"', isTopicFilter)), v.nonEmpty()),
  'must be a list of MQTT topic filters, such as ["$rows/#"]',
);

/** The broker can read a document, so it has only a token's hash. The topics are mandatory, so that the token never opens the HTTP API. */
const DEVICE_TOKEN = object({
  hash: required(
    "The hash of the token or password.",
    text(
      "the token's hash, as trivet token create --device writes it",
      (hash) => SHA256.test(hash) || isPasswordHash(hash),
    ),
  ),
  role: required("A reader may subscribe, and a writer may also publish.", v.picklist(DEVICE_ROLES)),
  topics: required("The MQTT topic filters that the device may use.", TOPIC_FILTERS),
  share: optional("The percentage of the broker's limits that the token may use.", integer(1, 100)),
});
export type DeviceToken = Parsed<typeof DEVICE_TOKEN>;

const SEND_CONFIG = object({
  topics: required(
    "The MQTT topic filters that select the messages. `$rows/#` selects all captured tables.",
    TOPIC_FILTERS,
  ),
  to: required(
    "The public key of the collector, which receives the data at head office.",
    text(
      "the collector's public key: the middle line of its .pem file",
      (line) => parseKeyLine(line) !== null,
    ),
  ),
  "kbit-per-second": optional(
    "The highest rate at which a site sends its backlog.",
    v.message(v.pipe(v.number(), v.minValue(1)), "must be a number of at least 1"),
  ),
  "keep-purged": optional(
    "The tables whose rows stay at head office when the site deletes them.",
    v.array(v.string(), "must be a list of tables, such as [sale]"),
  ),
  columns: optional(
    "For a column that a migration has added, the column at head office that it continues, or its own name if it is new.",
    record(text("a table and a column, such as sale.amount", /^.+\..+$/), text("a column's name", /^.+$/)),
  ),
});
export type SendConfig = Parsed<typeof SEND_CONFIG>;

const SOFTWARE_ENTRY = object({
  from: required("The URL of the artifact's file.", text("an http:// or https:// URL", isWebUrl)),
  sha256: required("The hash of that file.", text("64 hex digits, as trivet update add writes them", SHA256)),
  bytes: required("The size of that file.", integer(1)),
  version: optional("The artifact's version, for display only.", v.string()),
  attempt: optional(
    "Change this number to make sites retry an artifact that has failed. They do not retry it otherwise.",
    integer(1),
  ),
});
export type SoftwareEntry = Parsed<typeof SOFTWARE_ENTRY>;

/** A document names each setting by its key in the agent's configuration file. */
const SETTING_FIELDS = Object.fromEntries(
  Object.values<Setting<unknown>>(SETTINGS).map((setting) => [
    setting.fileKey ?? setting.name,
    settingField(setting),
  ]),
);

function settingField(setting: Setting<unknown>): v.OptionalSchema<v.GenericSchema, undefined> {
  const { doc, kind, remote } = setting;
  if (remote === undefined)
    return v.optional(
      v.never("can only be set on the box, because a wrong value could make the box unreachable"),
    );
  const sentences = [doc, kind.allowed, ...(remote === "restart" ? ["a change restarts the agent"] : [])];
  return optional(
    sentences.map((each) => `${each.charAt(0).toUpperCase()}${each.slice(1)}.`).join(" "),
    v.pipe(
      v.unknown(),
      v.rawCheck(({ dataset, addIssue }) => {
        const message = findSettingFault(setting, dataset.value);
        if (message !== null) addIssue({ message });
      }),
      v.metadata(kind.choices ? { enum: [...kind.choices, null] } : {}),
    ),
  );
}

function findSettingFault(setting: Setting<unknown>, value: unknown): string | null {
  if (isSealedValue(value))
    return setting.isSecret
      ? null
      : "cannot be sealed, because the site's status and logs may show its value";
  if (setting === SETTINGS.backupTo && typeof value === "string")
    return "has a secret, which the broker could read: encrypt the value with trivet fleet seal";
  if (value === null || setting.kind.parse(value) !== undefined) return null;
  return `cannot be ${setting.isSecret ? "this value" : JSON.stringify(value)}: ${setting.kind.allowed}`;
}

/** The desired configuration in a document or rule. Each field is a JSON Merge Patch (RFC 7396) on the earlier documents and rules. */
const DESIRED_CONFIG = object({
  settings: optional(
    "Settings of the Trivet agent, by name. Values are not merged: a map such as `labels` replaces the earlier one.",
    object(SETTING_FIELDS),
  ),
  apps: optional(
    "The configuration of your programs: any JSON, under each program's name.",
    v.pipe(
      record(NAME, v.unknown()),
      v.maxEntries(PROGRAMS_MAX, `must have at most ${PROGRAMS_MAX} entries`),
    ),
  ),
  software: optional(
    "The artifacts to install, by name. An entry replaces the earlier one as a whole.",
    v.pipe(
      record(NAME, v.nullable(SOFTWARE_ENTRY)),
      v.maxEntries(SOFTWARE_MAX, `must have at most ${SOFTWARE_MAX} entries`),
    ),
  ),
  send: optional(
    "What the site sends to head office. It replaces the earlier value as a whole, and null stops the sending.",
    v.nullable(SEND_CONFIG),
  ),
  tokens: optional(
    "Access tokens for MQTT devices, by name. An entry replaces the earlier one as a whole.",
    record(NAME, v.nullable(DEVICE_TOKEN)),
  ),
});
export type DesiredConfig = Parsed<typeof DESIRED_CONFIG>;

const ONE_OR_MORE = v.union(
  [v.string(), v.array(v.string())],
  "must be a string or a list of strings (numbers need quotes)",
);

/** The conditions other than labels. See `ruleMatches`. */
const PLACES = {
  site: optional("Selects sites by their id.", ONE_OR_MORE),
  node: optional("Selects boxes by their name.", ONE_OR_MORE),
  arch: optional("Selects boxes by their architecture: arm64 or amd64.", ONE_OR_MORE),
  share: optional(
    "Selects this percentage of the sites. A larger share includes a smaller one.",
    v.message(v.pipe(v.number(), v.minValue(0), v.maxValue(100)), "must be a number from 0 to 100"),
  ),
};

export const CONDITIONS = objectWithRest(PLACES, ONE_OR_MORE);

/** An unknown field is a fault here, because a site that ignored it might apply the rule where it should not. */
const RULE = v.pipe(
  v.strictObject(
    {
      for: required(
        "The conditions, all of which must match. Any other name is that of a site's label.",
        CONDITIONS,
      ),
      set: required("The values for the selected sites or boxes.", DESIRED_CONFIG),
    },
    ({ input }) =>
      `is ${input === undefined ? "missing" : "not allowed"}: each rule must have exactly two objects, \`for\` and \`set\``,
  ),
  v.check(
    ({ for: { node, arch }, set: { apps, send, tokens, settings } }) =>
      (node ?? arch) === undefined ||
      [apps, send, tokens, settings?.["time-zone"]].every((part) => part === undefined),
    "is for a `node` or an `arch`, so it cannot set `apps`, `send`, `tokens` or `time-zone`, which apply to the whole site",
  ),
);
export type Rule = Parsed<typeof RULE>;

const NEXT_BROKER = v.pipe(
  object({
    url: required(
      "The broker's URL.",
      text("an MQTT URL without credentials", (url) => parseBrokerUrl(url)?.login === null),
    ),
    authorities: optional(
      "The broker's CA certificates in PEM. Null selects the public CAs. If absent, the current ones are kept.",
      v.nullable(
        v.pipe(
          text("PEM certificates (the text, not a path)", (pem) => parseCertificates(pem) !== null),
          v.check((pem) => !pem.includes("PRIVATE KEY"), "must not contain a private key"),
        ),
      ),
    ),
  }),
  v.forward(
    v.check(
      ({ url, authorities }) => !authorities || !/^(?:mqtt|ws):/.test(parseBrokerUrl(url)?.broker ?? ""),
      "requires an mqtts:// or wss:// URL",
    ),
    ["authorities"],
  ),
);
export type NextBroker = Parsed<typeof NEXT_BROKER>;

/** The steps of a rollout. The sites ignore them: they let head office show how far it has come. */
export const ROLLOUT_PLAN = object({
  /** See `RolloutStep`. */
  steps: v.pipe(
    v.array(object({ label: v.string(), for: v.array(record(v.string(), v.unknown())) })),
    v.maxLength(101),
  ),
  /** The index of the step that the document is, or null for the undo. */
  current: v.nullable(integer(0)),
});
export type RolloutPlan = Parsed<typeof ROLLOUT_PLAN>;

/** A document that the operator publishes for the whole fleet or for one site. */
export const FLEET_DOCUMENT = v.pipe(
  object({
    fleet: required("The name of the fleet.", NAME),
    site: optional("The id of the site that this document is for. The fleet-wide document has none.", NAME),
    /** Must exceed the previous document's version, unless the key that signed the previous document has been revoked. */
    version: required(
      "The version that this file is based on. Trivet writes it when you publish.",
      integer(1),
    ),
    labels: optional(
      "The labels that rules can match. Allowed only in a site's document.",
      record(
        v.pipe(v.string(), v.notValues(Object.keys(PLACES), "must not be `site`, `node`, `arch` or `share`")),
        v.string(),
      ),
    ),
    ...DESIRED_CONFIG.entries,
    rules: optional(
      "Values for some of the sites or boxes. Rules apply in order, on top of the rest of the document.",
      v.array(RULE),
    ),
    keys: optional(
      "The operator's new public keys in PEM. Allowed only in the fleet-wide document, which an old and a new key must then both sign.",
      v.message(
        v.pipe(
          v.array(text("an Ed25519 public key in PEM format", isPublicKey)),
          v.nonEmpty(),
          v.maxLength(SIGNATURES_MAX),
        ),
        `must be a list of 1 to ${SIGNATURES_MAX} Ed25519 public keys`,
      ),
    ),
    successions: optional(
      "The statements that replace the grant key and the artifact key, oldest first. Trivet copies them from fleet.json when you publish.",
      object({ grant: v.exactOptional(v.array(v.string())), artifact: v.exactOptional(v.array(v.string())) }),
    ),
    broker: optional(
      "The broker that the sites should move to. A site switches only after it has received a document from the new broker.",
      NEXT_BROKER,
    ),
    /** Present in each step of a rollout but the last. Sites ignore it. */
    rollout: v.optional(
      object({
        /** The file with the rollout's steps and its undo. */
        file: v.string(),
        /** The start and end of the slice of `rules` that the operator has written. The rollout has added the others. */
        ownRules: v.tuple([integer(0), integer(0)]),
        plan: ROLLOUT_PLAN,
      }),
    ),
  }),
  v.forward(
    v.partialCheck(
      [["site"], ["labels"]],
      ({ site, labels }) => labels === undefined || site !== undefined,
      "is only allowed in a per-site document",
    ),
    ["labels"],
  ),
  v.forward(
    v.partialCheck(
      [["site"], ["keys"]],
      ({ site, keys }) => keys === undefined || site === undefined,
      "is only allowed in the fleet-wide document",
    ),
    ["keys"],
  ),
);
export type FleetDocument = Parsed<typeof FLEET_DOCUMENT>;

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

/** Validates and signs a document. Throws `document-refused` if sites would reject it. */
export function signDocument(content: FleetDocument, keys: readonly KeyObject[]): Buffer {
  checkDocument(content);
  const bytes = signJson("document", content, keys);
  if (bytes.length > DOCUMENT_BYTES_MAX) throw tooLarge(bytes);
  return bytes;
}

/** Verifies and validates a document. Throws `untrusted`, or `document-refused` with a list of all faults. */
export function openDocument(bytes: Uint8Array, trusted: readonly KeyObject[]): OpenDocument {
  if (bytes.length > DOCUMENT_BYTES_MAX) throw tooLarge(bytes);
  const found = openJson("document", bytes, trusted, refused);
  // A document signed by another tool may contain numbers that `JSON.parse` would round.
  const changed = (found.signed.toString().match(STRING_OR_NUMBER) ?? []).find(
    (token) => !token.startsWith('"') && JSON.stringify(Number(token)) !== token,
  );
  if (changed !== undefined)
    throw refused(`the number ${changed} would change when parsed: put it in quotes`);
  return { ...found, ...checkDocument(found.content) };
}

/** Validates a document, and throws `document-refused` if it is invalid. Unknown fields only produce notes. */
export function checkDocument(content: unknown): CheckedDocument {
  // Limit the depth first, since later code walks the document recursively.
  if (!isShallow(content, DEPTH_MAX))
    throw refused(`nesting exceeds ${DEPTH_MAX} levels, or a field is named __proto__`);
  parse(FLEET_DOCUMENT, content, refused);
  // Return the original and not the parsed copy, so that signed content keeps its unknown fields and their order.
  return { content: content as FleetDocument, notes: findUnknownFields(FLEET_DOCUMENT, content) };
}

function isPublicKey(pem: string): boolean {
  try {
    parseTrustedKey(pem, "`keys`");
    return !pem.includes("PRIVATE KEY");
  } catch {
    return false;
  }
}

/** True for an encrypted value, as returned by `sealValue`. */
export function isSealedValue(value: unknown): value is { readonly sealed: string } {
  return isJsonObject(value) && typeof value["sealed"] === "string" && Object.keys(value).length === 1;
}

function isShallow(value: unknown, depthMax: number): boolean {
  if (typeof value !== "object" || value === null) return true;
  if (depthMax === 0 || Object.hasOwn(value, "__proto__")) return false;
  return Object.values(value).every((member) => isShallow(member, depthMax - 1));
}

function tooLarge(bytes: Uint8Array): TrivetError {
  return refused(`the size (${bytes.length} bytes) exceeds the limit of ${DOCUMENT_BYTES_MAX}`);
}

export function refused(reason: string): TrivetError {
  return new TrivetError("document-refused", `Document rejected: ${reason}.`);
}

interface SiteKey {
  readonly fleet: string;
  readonly site: string;
  /** The site's key. Sealing needs only the public key, and opening needs the private key. */
  readonly identity: KeyObject;
}

const encryptionPurpose = ({ fleet, site }: SiteKey): Purpose => ["sealed value", fleet, site];

/**
 * Encrypts a text so that only the given site can read it. The result can be used as a secret setting's value, or anywhere in `apps`.
 * Throws `refused`.
 */
export function sealValue(text: string, to: SiteKey): { readonly sealed: string } {
  const packet = encryptFor(publicKeyOf(to.identity), encryptionPurpose(to), Buffer.from(text));
  return { sealed: packet.toString("base64") };
}

/** Returns the JSON with every sealed value decrypted. Throws `document-refused` if a value was sealed for another site. */
export function openSealedValues(value: unknown, own: SiteKey): unknown {
  if (Array.isArray(value)) return value.map((item) => openSealedValues(item, own));
  if (!isJsonObject(value)) return value;
  if (isSealedValue(value)) {
    const text = decryptWith(own.identity, encryptionPurpose(own), Buffer.from(value.sealed, "base64"));
    if (text !== null) return text.toString();
    throw refused(`a \`sealed\` value cannot be decrypted with the key of site ${own.site}`);
  }
  return Object.fromEntries(
    Object.entries(value).map(([name, member]) => [name, openSealedValues(member, own)]),
  );
}

export type DocumentName = "fleet" | "site";
