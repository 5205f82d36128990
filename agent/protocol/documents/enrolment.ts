import { createPrivateKey, X509Certificate } from "node:crypto";
import * as v from "valibot";
import { integer, NAME, object, type Parsed, parse, text } from "../../core/config/schema.ts";
import { isWebUrl } from "../../core/config/setting-kind.ts";
import { parseCertificates } from "../../core/tls/server-trust.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { parseSealingKeys } from "../keys/sealing.ts";
import { parseSigningKey, parseTrustedKey } from "../keys/signature.ts";
import { followSuccessions } from "../keys/succession.ts";
import { parseBrokerUrl } from "../link/broker-url.ts";

const PUBLIC_KEY = converted("an Ed25519 public key in PEM format", (pem) => parseTrustedKey(pem, "The key"));

/** The key of one of the site's restic repositories. */
const REPOSITORY_KEY = object({
  id: text("hexadecimal digits", /^[0-9a-f]{1,64}$/),
  password: v.string(),
  /** The Unix time in milliseconds from which a thief may have had this key. It is absent while the repository is open. */
  stolenMs: v.exactOptional(integer(0)),
});

/** A site's identity and credentials, as created by `trivet site create`. They never expire. See also `BrokerAccess`. */
const ENROLMENT = object({
  fleet: NAME,
  site: NAME,
  broker: converted("an MQTT URL", (url) => parseBrokerUrl(url)?.broker),
  /** The broker password. The user name is the site's id. */
  password: v.nullish(v.string(), null),
  authorities: v.nullish(
    text("valid PEM certificates", (pem) => parseCertificates(pem) !== null),
    null,
  ),
  certificate: v.nullish(
    v.pipe(
      object({ chain: v.string(), key: v.string() }),
      v.check(
        ({ chain, key }) =>
          attempt(() => new X509Certificate(chain).checkPrivateKey(createPrivateKey(key))) === true,
        "must have a client certificate and the key that matches it, both in PEM format",
      ),
    ),
    null,
  ),
  proxy: v.nullish(
    text("a URL", (url) => URL.canParse(url)),
    null,
  ),
  /** The public keys with which documents must be signed. */
  operators: v.pipe(v.array(PUBLIC_KEY), v.nonEmpty("must list at least one key")),
  /** The site's private key. It signs the site's reports and messages, and decrypts sealed values, and identifies the site in tunnels. */
  identity: converted("an Ed25519 private key in PEM format", (pem) => parseSigningKey(pem, "The key")),
  /** The public key with which grants and orders must be signed. Only a succession can change it. Without one, the site accepts no tunnel. */
  grantKey: v.exactOptional(PUBLIC_KEY),
  /** The successions of the grant key. `parseEnrolment` follows them. */
  successions: v.exactOptional(v.array(v.string())),
  /** The fleet's sealing keys at the time of the enrolment. They decrypt the apps' secrets. */
  sealingKeys: v.exactOptional(converted("Ed25519 private keys in PEM format", parseSealingKeys)),
  backups: v.optional(
    object({
      /** The site's directory on the fleet's server, or null if the fleet has no server. */
      url: v.nullable(text("an https:// URL", isWebUrl)),
      /** Newest first. The first is the key of the open repository. */
      keys: v.array(REPOSITORY_KEY),
    }),
    { url: null, keys: [] },
  ),
  /** The signed `RekeyCommand` to replace the site's earlier credentials with these. */
  order: v.exactOptional(v.string()),
  /** A random id that each `join` adds. A new id forces a reconnect, and `NodeFleetStatus.tried` uses it to identify that attempt. */
  joinId: v.exactOptional(v.string()),
});
export type Enrolment = Parsed<typeof ENROLMENT> & {
  /** The grants of earlier keys that stay valid; see `Trust.kept`. */
  readonly keptGrants?: readonly string[];
};

/** Throws `enrolment-unusable`. */
export function parseEnrolment(siteFile: string): Enrolment {
  const found = parseJsonObject(siteFile);
  if (found === null) throw unusable("expected a JSON object");
  const enrolment = parse(ENROLMENT, found, unusable);
  if (enrolment.grantKey === undefined || enrolment.successions === undefined) return enrolment;
  const { keys, kept } = followSuccessions([enrolment.grantKey], enrolment.successions);
  return { ...enrolment, grantKey: keys[0] ?? enrolment.grantKey, keptGrants: kept };
}

function unusable(reason: string): TrivetError {
  return new TrivetError(
    "enrolment-unusable",
    `Invalid site file (${reason}). Create one with \`trivet site create\`.`,
  );
}

/** A string that is replaced by the result of `convert`. It is invalid if `convert` throws or returns undefined. */
function converted<T>(what: string, convert: (found: string) => T | undefined) {
  return v.pipe(
    v.string(`must be ${what}`),
    v.rawTransform<string, T>(({ dataset, addIssue, NEVER }) => {
      const result = attempt(() => convert(dataset.value));
      if (result === undefined) addIssue({ message: `must be ${what}` });
      return result ?? NEVER;
    }),
  );
}

/** Returns undefined if `run` throws, which is how `node:crypto` reports malformed input. */
function attempt<T>(run: () => T): T | undefined {
  try {
    return run();
  } catch {
    return undefined;
  }
}
