import { isJsonObject, type JsonObject } from "../../platform/codec.ts";
import { parseSignedJson } from "../signature.ts";
import { checkDocument, type FleetDocument, refused } from "./fleet-document.ts";

/**
 * A channel is a file on a web server, signed with an artifact key. It has the `version`, `software` and `rules` of a fleet's document, and
 * its `from` URLs may be relative.
 */
export interface ChannelDocument extends Pick<FleetDocument, "version" | "software" | "rules"> {
  /** The file's name without `.json`. It keeps a server from passing one channel off as another. */
  readonly channel: string;
  /** A time in ISO 8601. A site whose newest document has expired reports that, because a server may be withholding updates. */
  readonly expires: string;
}

interface Channel extends Omit<ReturnType<typeof parseSignedJson>, "content"> {
  /** The channel's software as a layer for `desiredState`, with absolute URLs. Its `fleet` is the channel's name. */
  readonly document: FleetDocument;
  readonly expiresMs: number;
}

/** Parses and validates the channel file from `url`, without verifying its signatures. Throws `document-refused`. */
export function parseChannel({ file, url }: { readonly file: string; readonly url: string }): Channel {
  const { content, ...signed } = parseSignedJson(Buffer.from(file), (fault) => refused([fault]));
  const { channel, version, expires, rules = [] } = content;
  const expiresMs = Date.parse(String(expires));
  if (Number.isNaN(expiresMs)) throw refused(["`expires` is not a time"]);
  if (`${channel}.json` !== new URL(url).pathname.split("/").at(-1))
    throw refused([`the file is for the channel ${channel}`]);
  // Drop everything but the software, because an artifact key has no authority over settings.
  const toRule = (rule: JsonObject) => ({ ...rule, set: softwareIn(Object(rule?.["set"]), url) });
  const layer = { ...softwareIn(content, url), rules: Array.isArray(rules) ? rules.map(toRule) : rules };
  return { ...signed, expiresMs, document: checkDocument({ fleet: channel, version, ...layer }).content };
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
