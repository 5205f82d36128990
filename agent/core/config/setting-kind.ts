import { isIP, isIPv4, isIPv6 } from "node:net";
import { resolve } from "node:path";
import { isHostAddress, isPodRange, isServiceRange, PRIVATE_RANGES } from "./address-range.ts";
import { formatDuration, parseDuration, UNIT_MS } from "./duration.ts";

/** Defines how a setting is parsed. The input is a string, or a YAML list or map. A list in an environment variable is comma-separated. */
export interface SettingKind<T> {
  /** The placeholder for the value in the help, such as `HOST:PORT`. */
  readonly placeholder: string;
  /** Completes the error message "found x, but ...". */
  readonly allowed: string;
  /** True if the flag may be given several times; `parse` then gets an array. */
  readonly isList?: true;
  /** All valid values, if they are a few words. */
  readonly choices?: readonly string[];
  /** Returns undefined if `found` is invalid. */
  parse(found: unknown): T | undefined;
  /** Formats a default for the help text. Needed only if the bare value would be unclear. */
  format?(value: T): string;
}

interface Range<Unit> {
  readonly min: number;
  readonly max: number;
  readonly unit: Unit;
}

export function integer(range: Range<string>): SettingKind<number> {
  return {
    placeholder: range.unit.toUpperCase(),
    allowed: `the value must be a whole number of ${range.unit} from ${range.min} to ${range.max}`,
    parse(found) {
      // Also accepts 0x10 and 1e3, which are numbers in YAML.
      const value = typeof found === "string" && /\d/.test(found) ? Number(found) : found;
      if (typeof value !== "number" || !Number.isInteger(value)) return undefined;
      return value >= range.min && value <= range.max ? value : undefined;
    },
  };
}

/** A duration such as `60`, `60s` or `1m`. The limits, the result and a bare number such as `60` are all in `range.unit`. */
export function duration(range: Range<"seconds" | "milliseconds">): SettingKind<number> {
  const unit = range.unit === "seconds" ? "s" : "ms";
  const format = (value: number): string => formatDuration(value * UNIT_MS[unit]);
  return {
    placeholder: "DURATION",
    allowed: `the value must be a duration from ${format(range.min)} to ${format(range.max)}, in whole ${range.unit} (the default unit)`,
    format,
    parse(found) {
      // Values from a fleet document may be numbers.
      const durationMs = parseDuration(typeof found === "object" ? "" : String(found), unit);
      return durationMs === undefined ? undefined : integer(range).parse(durationMs / UNIT_MS[unit]);
    },
  };
}

export function choice<const T extends string>(words: readonly T[]): SettingKind<T> {
  return {
    placeholder: words.join("|"),
    allowed: `the value must be one of ${words.join(", ")}`,
    choices: words,
    parse: (found) => words.find((word) => word === found),
  };
}

/** A directory path. A relative path is resolved against the working directory. */
export const directory: SettingKind<string> = {
  placeholder: "DIR",
  allowed: "the value must be a directory path",
  // Reject `null`, `~` and the empty string, which all mean null in YAML, instead of treating them as directory names.
  parse: (found) =>
    typeof found === "string" && !/^(?:null|~)?$/i.test(found) && !found.includes("\0")
      ? resolve(found)
      : undefined,
};

export const optionalDirectory: SettingKind<string | null> = directory;

/** A file path. A relative path is resolved against the working directory. */
export const file: SettingKind<string> = {
  placeholder: "FILE",
  allowed: "the value must be a file path",
  parse: directory.parse,
};

export const optionalFile: SettingKind<string | null> = file;

/** True for `off`, and also for `false`, because YAML 1.1 tools and many users treat the two as synonyms. */
function isOff(found: unknown): boolean {
  return typeof found === "string" && /^(?:off|false)$/i.test(found);
}

/** A path, made absolute. `off` yields null. */
export const optionalPath: SettingKind<string | null> = {
  placeholder: "PATH|off",
  allowed: 'the value must be a path or "off"',
  parse: (found) => (isOff(found) ? null : directory.parse(found)),
};

/** A string that satisfies `isValid`, or null if unset. `what` describes the valid values in the error message. */
export function optionalText(
  placeholder: string,
  what: string,
  isValid: (text: string) => boolean,
): SettingKind<string | null> {
  return {
    placeholder,
    allowed: `the value must be ${what}`,
    parse: (found) => (typeof found === "string" && isValid(found) ? found : undefined),
  };
}

export const optionalWord = optionalText("WORD", "only letters, digits, dashes and underscores", (word) =>
  /^[\w-]+$/.test(word),
);

/** An IANA time zone name that exists in this node's tzdata. Null if unset. */
export const optionalTimeZone: SettingKind<string | null> = {
  placeholder: "ZONE",
  allowed: "the value must be a time zone name, such as Europe/Berlin or UTC",
  parse(found) {
    // Reject offsets such as +02:00, which `Intl` accepts although they are not in tzdata.
    if (typeof found !== "string" || !/^[A-Za-z]/.test(found)) return undefined;
    try {
      new Intl.DateTimeFormat("en", { timeZone: found });
      return found;
    } catch {
      return undefined;
    }
  },
};

/** A daily window, such as `02:00-05:00 Europe/Vienna`. The zone is optional, and the window may span midnight. */
export const TIME_WINDOW = /^((?:[01]\d|2[0-3]):[0-5]\d)-((?:[01]\d|2[0-3]):[0-5]\d)(?: (\S+))?$/;

/** Text that matches `TIME_WINDOW`. `always` yields null. */
export const optionalTimeWindow: SettingKind<string | null> = {
  placeholder: "WINDOW|always",
  allowed:
    'the value must be two different times and an optional time zone, such as "02:00-05:00 Europe/Vienna", or "always"',
  parse(found) {
    if (found === "always") return null;
    const [window, from, to, zone = "UTC"] = TIME_WINDOW.exec(typeof found === "string" ? found : "") ?? [];
    return from !== to && optionalTimeZone.parse(zone) ? window : undefined;
  },
};

/** An HTTP or HTTPS URL, or the word `off`. Null if unset. */
export const optionalWebUrl: SettingKind<string | null> = {
  placeholder: "URL|off",
  allowed: 'the value must be an http:// or https:// URL, or "off"',
  parse: (found) => (isOff(found) ? "off" : isWebUrl(found) ? found : undefined),
};

export function isWebUrl(found: unknown): found is string {
  return typeof found === "string" && /^https?:\/\//.test(found) && URL.canParse(found);
}

/** A name that needs no quoting in an MQTT topic, a file name or a DNS name. */
export const PLAIN_NAME = /^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$/;

export const plainName: SettingKind<string> = {
  placeholder: "NAME",
  allowed:
    "the name must be 1 to 63 letters, digits, dots, dashes or underscores, and start with a letter or digit",
  parse: (found) => (typeof found === "string" && PLAIN_NAME.test(found) ? found : undefined),
};

export const listenAddress: SettingKind<HostPort> = {
  placeholder: "HOST:PORT",
  allowed:
    "the value must be HOST:PORT, such as 127.0.0.1:4001 or [::1]:4001 (port 0 to 65535, where 0 picks a free port)",
  parse: (found) => (typeof found === "string" ? parseHostPort(found) : undefined),
};

/** A `HOST:PORT` address to listen on. `off` yields null. */
export const optionalListenAddress: SettingKind<HostPort | null> = {
  placeholder: "HOST:PORT|off",
  allowed: `${listenAddress.allowed}, or "off"`,
  parse: (found) => (isOff(found) ? null : listenAddress.parse(found)),
};

/** An IPv4 address, and the length of its network's prefix. */
export interface NetworkAddress {
  readonly address: string;
  readonly prefix: number;
}

/** An address such as `192.168.1.50/24`. `off` yields null. */
export const optionalNetworkAddress: SettingKind<NetworkAddress | null> = {
  placeholder: "ADDRESS/BITS|off",
  allowed: 'the value must be an IPv4 host address with a prefix length, such as 192.168.1.50/24, or "off"',
  parse(found) {
    if (isOff(found)) return null;
    const [cidr = "", address = "", bits] = /^(.+)\/([89]|[12]\d|30)$/.exec(String(found)) ?? [];
    return isHostAddress(cidr) ? { address, prefix: Number(bits) } : undefined;
  },
};

function addressRange(sizes: string, isValid: (text: string) => boolean): SettingKind<string> {
  return {
    placeholder: "CIDR",
    allowed: `the value must be the first address of an IPv4 range and ${sizes}, within one of ${PRIVATE_RANGES.join(", ")}`,
    parse: (found) => (typeof found === "string" && isValid(found) ? found : undefined),
  };
}

export const podRange = addressRange("the prefix /16", isPodRange);
export const serviceRange = addressRange("a prefix from /12 to /24", isServiceRange);

/** An MQTT broker through which this node reaches other nodes. */
export interface BrokerPeer {
  /** `mqtt://HOST:PORT`. It contains no credentials, so it is safe to display. */
  readonly url: string;
  /** Null for anonymous access. */
  readonly login: { readonly user: string; readonly password: string } | null;
}

/** At most `countMax` MQTT broker URLs. If an address appears twice, the first entry wins. */
export function brokerPeers(countMax: number): SettingKind<readonly BrokerPeer[]> {
  return {
    placeholder: "MQTT-URL",
    allowed: `each value must be mqtt[s]://[USER:PASSWORD@]HOST:PORT, with no path or query (at most ${countMax} values). Percent-encode special characters in the password, such as %40 for @`,
    isList: true,
    parse(found) {
      const list = parseList(found, countMax);
      if (list === undefined) return undefined;
      const peers = new Map<string, BrokerPeer>();
      for (const peer of list.map(parseBrokerPeer)) {
        if (peer === undefined) return undefined;
        if (!peers.has(peer.url)) peers.set(peer.url, peer);
      }
      return [...peers.values()];
    },
  };
}

/** At most `countMax` web origins, each written as in a browser's Origin header (RFC 6454 6.2). */
export function webOrigins(countMax: number): SettingKind<readonly string[]> {
  const isOrigin = (url: unknown): url is string =>
    typeof url === "string" && /^https?:\/\/[^\s/\\?#@*]+\/?$/i.test(url) && URL.canParse(url);
  return {
    placeholder: "URL",
    allowed: `each value must be https://HOST[:PORT] or http://HOST[:PORT], with no path or wildcard (at most ${countMax} values)`,
    isList: true,
    parse(found) {
      const list = parseList(found, countMax);
      return list?.every(isOrigin) ? list.map((url) => new URL(url).origin) : undefined;
    },
  };
}

/** Returns the items of an array or a comma-separated string. Returns undefined for other values or more than `countMax` items. */
function parseList(found: unknown, countMax: number): readonly unknown[] | undefined {
  const list = typeof found === "string" ? found.split(",").map((part) => part.trim()) : found;
  return Array.isArray(list) && list.length <= countMax ? list : undefined;
}

/** At most `countMax` server URLs, each without a path. */
export function httpUrls(countMax: number): SettingKind<readonly string[]> {
  const isUrl = (url: unknown): url is string =>
    typeof url === "string" && parseHostPort(/^https?:\/\/(.*)$/.exec(url)?.[1] ?? "") !== undefined;
  return {
    placeholder: "URL",
    allowed: `each value must be https://HOST:PORT or http://HOST:PORT (at most ${countMax} values)`,
    isList: true,
    parse(found) {
      const list = parseList(found, countMax);
      return list?.every(isUrl) ? list : undefined;
    },
  };
}

const ITEMS_MAX = 32;

/** A list of strings that each satisfy `isValid`. `what` describes a valid item in the error message. `none` yields the empty list. */
export function stringList(
  placeholder: string,
  what: string,
  isValid: (item: string) => boolean,
): SettingKind<readonly string[]> {
  return {
    placeholder,
    allowed: `each value must be ${what} (at most ${ITEMS_MAX} values), or the only value must be "none"`,
    isList: true,
    parse(found) {
      // A repeatable flag arrives as an array, and each of its values may have commas.
      const items = Array.isArray(found) ? found.flatMap((each) => parseList(each, Infinity) ?? each) : found;
      const list = parseList(items, ITEMS_MAX);
      if (list?.join() === "none") return [];
      return list?.every((item): item is string => typeof item === "string" && isValid(item))
        ? list
        : undefined;
    },
  };
}

/** True for an IP address without a zone. `fe80::1%eth0`, for example, is not accepted. */
export function isAddress(text: string): boolean {
  return isIP(text) !== 0 && !text.includes("%");
}

/** True for a DNS name or an IPv4 address. */
export function isHostName(text: string): boolean {
  return /^[A-Za-z0-9][A-Za-z0-9.-]{0,252}$/.test(text);
}

/** True for `NAME=ADDRESS`. */
export function isHostEntry(text: string): boolean {
  const [, name = "", address = ""] = /^([^=]*)=(.*)$/.exec(text) ?? [];
  return isHostName(name) && isAddress(address);
}

const LABEL_KEY = /^[a-z][a-z0-9-]{0,62}$/;
const LABEL_VALUE = /^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$/;

/** At most `countMax` node labels, given as `KEY=VALUE` strings or as a YAML map. */
export function labels(countMax: number): SettingKind<Readonly<Record<string, string>>> {
  return {
    placeholder: "KEY=VALUE",
    allowed: `each label must be KEY=VALUE with a lower-case key, using only letters, digits, dots, dashes and underscores (at most ${countMax} labels)`,
    isList: true,
    parse(found) {
      const list = typeof found === "string" ? found.split(",").map((part) => part.trim()) : found;
      if (typeof list !== "object" || list === null) return undefined;
      const pairs = Array.isArray(list) ? list.map(parseLabel) : Object.entries(list);
      if (pairs.length > countMax) return undefined;
      const isAllowed = pairs.every(
        ([key, value]) => LABEL_KEY.test(key) && typeof value === "string" && LABEL_VALUE.test(value),
      );
      return isAllowed ? (Object.fromEntries(pairs) as Readonly<Record<string, string>>) : undefined;
    },
  };
}

function parseLabel(found: unknown): readonly [string, unknown] {
  const [key = "", ...value] = typeof found === "string" ? found.split("=") : [];
  return [key, value.join("=")];
}

const BROKER_URL =
  /^(?<scheme>mqtts?):\/\/(?:(?<user>[^:/?#@\s]*):(?<password>[^:/?#@\s]*)@)?(?<authority>[^/?#@\s]+)\/?$/i;

function parseBrokerPeer(found: unknown): BrokerPeer | undefined {
  const match = typeof found === "string" ? BROKER_URL.exec(found) : null;
  const { scheme = "", user, password, authority = "" } = match?.groups ?? {};
  const isSecure = scheme.toLowerCase() === "mqtts";
  const address = parseHostPort(authority) ?? parseHostPort(`${authority}:${isSecure ? 8883 : 1883}`);
  if (address === undefined || address.port === 0) return undefined;
  const url = `${isSecure ? "mqtts" : "mqtt"}://${formatHostPort(address)}`;
  if (user === undefined || password === undefined) return { url, login: null };
  try {
    return { url, login: { user: decodeURIComponent(user), password: decodeURIComponent(password) } };
  } catch (error) {
    // The login contains an invalid percent escape.
    if (error instanceof URIError) return undefined;
    throw error;
  }
}

/** `host` has no brackets. `port` is 0 to 65535, where 0 lets a listener pick a free port. */
export interface HostPort {
  readonly host: string;
  readonly port: number;
}

/** Parses an address such as `127.0.0.1:4001`, `localhost:4001` or `[::1]:4001`. Returns undefined if the text is invalid. */
export function parseHostPort(text: string): HostPort | undefined {
  const match = /^(?:\[(?<ipv6>[^\]]*)\]|(?<name>[A-Za-z0-9.-]+)):(?<port>\d{1,5})$/.exec(text);
  const { ipv6, name, port: digits } = match?.groups ?? {};
  const port = Number(digits);
  if (digits === undefined || port > 65_535) return undefined;
  if (ipv6 !== undefined) return isIPv6(ipv6) ? { host: ipv6, port } : undefined;
  if (name === undefined) return undefined;
  // A name of only digits and dots must be an IPv4 address, so `1.2.3` and `999.1.1.1` are typos.
  if (/^[\d.]+$/.test(name) && !isIPv4(name)) return undefined;
  return { host: name.toLowerCase(), port };
}

/** The inverse of `parseHostPort`. The result is also valid as the authority of a URL (RFC 3986 3.2). */
export function formatHostPort({ host, port }: HostPort): string {
  return `${isIPv6(host) ? `[${host}]` : host}:${port}`;
}

/** Returns the host of a URL, without the brackets of an IPv6 address. */
export function hostOfUrl(url: string): string {
  return new URL(url).hostname.replace(/^\[|\]$/g, "");
}

/** Whether `host` is loopback: 127.0.0.0/8 (RFC 1122 3.2.1.3), ::1 (RFC 4291 2.5.3) or localhost (RFC 6761 6.3). */
export function isLoopbackHost(host: string): boolean {
  if (isIPv4(host)) return host.startsWith("127.");
  // The URL parser normalizes the many spellings of an IPv6 address, but it rejects a zone such as `%eth0`.
  if (isIPv6(host)) return new URL(`http://[${host.split("%")[0]}]`).hostname === "[::1]";
  return host.toLowerCase() === "localhost";
}
