import { NAME, object, type Parsed, parse, text } from "../../core/config/schema.ts";
import { fieldsOf, isJsonObject, type JsonObject } from "../../platform/encoding/codec.ts";
import { parseSignedJson } from "../keys/signature.ts";
import { checkDocument, type FleetDocument, refused } from "./fleet-document.ts";

const CHANNEL_HEAD = object({
  /** The file's name without `.json`. The name is signed so that a server cannot serve one channel in place of another. */
  channel: NAME,
  /** The expiry time, in ISO 8601. If its newest document has expired, a site reports that, since the server may be withholding updates. */
  expires: text("a time, such as 2027-01-31T12:00:00Z", (time) => !Number.isNaN(Date.parse(time))),
});

/**
 * An update channel is a file on a web server, signed with an artifact key. Its `version`, `software` and `rules` fields work as in a
 * `FleetDocument`, except that its `from` URLs may be relative.
 */
export type ChannelDocument = Parsed<typeof CHANNEL_HEAD> &
  Pick<FleetDocument, "version" | "software" | "rules">;

interface Channel extends Omit<ReturnType<typeof parseSignedJson>, "content"> {
  /** The channel converted to an input for `desiredState`. Its URLs are absolute, and its `fleet` field holds the channel's name. */
  readonly document: FleetDocument;
  readonly expiresMs: number;
}

/** Parses and validates the channel file from `url`, without verifying its signatures. Throws `document-refused`. */
export function parseChannel({ file, url }: { readonly file: string; readonly url: string }): Channel {
  const { content, ...signed } = parseSignedJson(Buffer.from(file), refused);
  const { channel, expires } = parse(CHANNEL_HEAD, content, refused);
  const { version, rules = [] } = content;
  if (`${channel}.json` !== new URL(url).pathname.split("/").at(-1))
    throw refused(`the file is for the channel ${channel}`);
  // Drop everything but the software, because an artifact key has no authority over settings.
  const toRule = (rule: JsonObject) => ({ ...rule, set: softwareIn(fieldsOf(rule?.["set"]), url) });
  const layer = { ...softwareIn(content, url), rules: Array.isArray(rules) ? rules.map(toRule) : rules };
  const document = checkDocument({ fleet: channel, version, ...layer }).content;
  return { ...signed, expiresMs: Date.parse(expires), document };
}

function softwareIn({ software = {} }: JsonObject, base: string): JsonObject {
  if (!isJsonObject(software)) return { software };
  const resolve = (entry: unknown) =>
    isJsonObject(entry) && URL.canParse(String(entry["from"]), base)
      ? { ...entry, from: new URL(String(entry["from"]), base).href }
      : entry;
  return {
    software: Object.fromEntries(Object.entries(software).map(([name, entry]) => [name, resolve(entry)])),
  };
}
