/** A JSON value or a BigInt. Any iterable except a string is written as an array, so that items can be generated lazily. */
export type JsonValue =
  | null
  | boolean
  | number
  | bigint
  | string
  | Iterable<JsonValue>
  | { readonly [key: string]: JsonValue | undefined };

interface TextSink {
  add(part: string): void;
}

/**
 * Serializes `value` as JSON, writing integers of any size exactly and omitting keys whose value is undefined. JSON has no infinity, so it
 * is written as 9e999, as SQLite's JSON functions do. `indent` is the number of spaces per level, or 0 for a single line.
 */
export function writeJson(value: JsonValue, indent = 0): string {
  let text = "";
  const add = (part: string): void => {
    text += part;
  };
  writeJsonTo({ add }, value, indent);
  return text;
}

/** Like `writeJson`, but writes the text to `sink` in parts. `level` is the nesting depth of `value`, for its indentation. */
export function writeJsonTo(sink: TextSink, value: JsonValue, indent = 0, level = 0): void {
  if (value === null || typeof value !== "object") {
    sink.add(writeScalar(value));
    return;
  }
  const outer = indent === 0 ? "" : `\n${" ".repeat(indent * level)}`;
  const inner = outer + " ".repeat(indent);
  const brackets = isIterable(value) ? "[]" : "{}";
  let count = 0;
  const add = (name: string, member: JsonValue | undefined): void => {
    if (member === undefined) return;
    sink.add(`${count++ === 0 ? brackets[0] : ","}${inner}${name}`);
    writeJsonTo(sink, member, indent, level + 1);
  };
  if (isIterable(value)) for (const item of value) add("", item);
  else
    for (const key of Object.keys(value)) add(JSON.stringify(key) + (indent === 0 ? ":" : ": "), value[key]);
  sink.add(count === 0 ? brackets : outer + brackets[1]);
}

function writeScalar(value: null | boolean | number | bigint | string): string {
  if (typeof value === "bigint") return value.toString();
  if (typeof value !== "number") return JSON.stringify(value);
  if (Number.isFinite(value)) return String(value === 0 ? 0 : value);
  return Number.isNaN(value) ? "null" : `${value < 0 ? "-" : ""}9e999`;
}

function isIterable(value: object): value is Iterable<JsonValue> {
  return Symbol.iterator in value;
}

/** How many characters are collected before they are encoded as one chunk. */
const PIECE_CHARACTERS = 64 * 1024;

/** A text in a form that can be sent to another thread or node: strings and chunks of UTF-8, in order. */
export type TextParts = readonly (string | Uint8Array)[];

export function joinText(parts: TextParts): string {
  return parts.map((part) => (typeof part === "string" ? part : Buffer.from(part).toString())).join("");
}

/** A queue of chunks that holds a long text. Finished chunks are stored as UTF-8 outside the JavaScript heap, and freed once taken. */
export class TextPieces {
  readonly #pieces: Uint8Array[] = [];
  #unfinished = "";
  #bytes = 0;

  /** The number of bytes added and not yet taken. */
  get bytes(): number {
    return this.#bytes + Buffer.byteLength(this.#unfinished);
  }

  /** The whole text as one string, which is faster to send than chunks. Null if the text has already filled a chunk. */
  get text(): string | null {
    return this.#pieces.length === 0 ? this.#unfinished : null;
  }

  get parts(): TextParts {
    return [...this.#pieces, this.#unfinished];
  }

  add(part: string | Uint8Array): void {
    if (typeof part !== "string") {
      this.#finish();
      this.#push(part);
      return;
    }
    this.#unfinished += part;
    if (this.#unfinished.length >= PIECE_CHARACTERS) this.#finish();
  }

  /** Removes and returns the next chunk, or undefined if there are no more. */
  take(): Uint8Array | undefined {
    if (this.#pieces.length === 0) this.#finish();
    const piece = this.#pieces.shift();
    this.#bytes -= piece?.length ?? 0;
    return piece;
  }

  #finish(): void {
    if (this.#unfinished !== "") this.#push(Buffer.from(this.#unfinished));
    this.#unfinished = "";
  }

  #push(piece: Uint8Array): void {
    this.#bytes += piece.length;
    this.#pieces.push(piece);
  }
}

/** A lazy `Array.map`: each result is computed during iteration, so the results need not all be in memory at once. */
export function mapEach<From, To>(items: readonly From[], map: (item: From) => To): Iterable<To> {
  return {
    *[Symbol.iterator]() {
      for (const item of items) yield map(item);
    },
  };
}
