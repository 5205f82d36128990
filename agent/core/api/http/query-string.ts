import { TrivetError } from "../../../platform/trivet-error.ts";
import { parseDuration } from "../../config/duration.ts";
import type { SessionGuard } from "../../store/data/types.ts";

/**
 * A strictly parsed query string. Its methods throw `bad-parameter` if a parameter cannot be decoded, is repeated or has an invalid value.
 * The string is parsed on first use, so a route that takes no parameters ignores its query string.
 */
export class QueryString {
  readonly #query: string;
  #values: ReadonlyMap<string, string> | undefined;

  /** `query` is the raw query string, without the question mark. */
  constructor(query: string) {
    this.#query = query;
  }

  text(name: string): string | undefined {
    this.#values ??= parse(this.#query);
    return this.#values.get(name);
  }

  /** As in rqlite, a flag is true if it is present. An explicit false value turns it off. */
  flag(name: string): boolean {
    const value = this.text(name)?.toLowerCase();
    if (value === undefined) return false;
    if (["", "1", "t", "true", "yes"].includes(value)) return true;
    if (["0", "f", "false", "no"].includes(value)) return false;
    throw badParameter(`${name} must be true, false or empty`);
  }

  choice<const T extends string>(name: string, words: readonly T[], otherwise: T): T {
    const value = this.text(name);
    if (value === undefined) return otherwise;
    const word = words.find((candidate) => candidate === value.toLowerCase());
    if (word === undefined) throw badParameter(`${name} must be one of ${words.join(", ")}`);
    return word;
  }

  /** Parses a duration in Go's syntax, such as `5s`, and returns milliseconds. The duration must be between 1 ms and `maxMs`. */
  durationMs(name: string, otherwiseMs: number, maxMs: number): number {
    const value = this.text(name);
    if (value === undefined) return otherwiseMs;
    const durationMs = parseDuration(value);
    if (durationMs === undefined || durationMs < 1 || durationMs > maxMs) {
      throw badParameter(`${name} must be a duration from 1ms to ${maxMs}ms, such as 5s or 300ms`);
    }
    return durationMs;
  }

  /** Parses an integer of at least `min`. Returns undefined if the parameter is absent. */
  integer(name: string, min: number): number | undefined {
    const value = this.text(name);
    if (value === undefined) return undefined;
    const number = /^\d{1,16}$/.test(value) ? Number(value) : Number.NaN;
    if (Number.isSafeInteger(number) && number >= min) return number;
    throw badParameter(`${name} must be an integer of at least ${min}`);
  }

  /** Parses the session id and sequence number of a write. They must be given together. */
  session(): SessionGuard | null {
    const id = this.integer("session", 1);
    const sequence = this.integer("sequence", 1);
    if (id === undefined && sequence === undefined) return null;
    if (id !== undefined && sequence !== undefined) return { id, sequence };
    throw badParameter("session and sequence must be used together");
  }

  /** Throws if the parameter is present. Use it for unsupported parameters that would change the response. */
  refuse(name: string, why: string): void {
    if (this.text(name) !== undefined) throw badParameter(`${name} is not supported: ${why}`);
  }
}

function parse(query: string): ReadonlyMap<string, string> {
  const values = new Map<string, string>();
  for (const part of query.split("&")) {
    if (part === "") continue;
    const equals = part.indexOf("=");
    const name = decode(equals < 0 ? part : part.slice(0, equals));
    if (values.has(name)) throw badParameter(`${JSON.stringify(name)} appears more than once`);
    values.set(name, equals < 0 ? "" : decode(part.slice(equals + 1)));
  }
  return values;
}

function decode(text: string): string {
  try {
    return decodeURIComponent(text.replaceAll("+", " "));
  } catch (cause) {
    throw new TrivetError("bad-parameter", "The query string is not valid percent-encoded UTF-8.", { cause });
  }
}

function badParameter(reason: string): TrivetError {
  return new TrivetError("bad-parameter", `Invalid query string: ${reason}.`);
}
