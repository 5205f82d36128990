import { type Clock, nextTurn } from "../clock.ts";

/** A JSON value or a BigInt. Any iterable except a string is written as an array, so that items can be generated lazily. */
export type JsonValue =
  | null
  | boolean
  | number
  | bigint
  | string
  | JsonText
  | Iterable<JsonValue>
  | { readonly [key: string]: JsonValue | undefined };

/** JSON that is already serialized. */
export class JsonText {
  readonly text: string;

  constructor(text: string) {
    this.text = text;
  }
}

/** Serializing yields to the event loop after this long. The clock is checked every `STEPS_PER_CHECK` steps. */
const TURN_MS = 10;
const STEPS_PER_CHECK = 32;

interface TextSink {
  add(part: string): void;
}

/**
 * Serializes `value` as JSON. Integers of any size are exact, and keys whose value is undefined are omitted. Infinity, which JSON lacks, is
 * written as 9e999, as in SQLite's JSON functions. `indent` is the number of spaces per level, or 0 for a single line.
 */
export function writeJson(value: JsonValue, indent = 0): string {
  let text = "";
  const add = (part: string): void => {
    text += part;
  };
  writeJsonTo({ add }, value, indent);
  return text;
}

/** Like `writeJson`, but writes the text to `sink` in parts. */
export function writeJsonTo(sink: TextSink, value: JsonValue, indent = 0, level = 0): void {
  if (value === null || typeof value !== "object") sink.add(writeScalar(value));
  else for (const _ of writeSteps(sink, value, { indent, level, depth: 0 }));
}

/** Like `writeJsonTo`, but yields to the event loop every few milliseconds. It pauses only between items of the outer `depth` levels. */
export async function writeJsonInTurns(
  sink: TextSink,
  value: JsonValue,
  options: {
    readonly indent: number;
    readonly depth: number;
    readonly clock: Pick<Clock, "nowMs" | "defer">;
  },
): Promise<void> {
  const { indent, depth, clock } = options;
  if (value === null || typeof value !== "object") return writeJsonTo(sink, value);
  let steps = 0;
  let sinceMs = clock.nowMs();
  for (const _ of writeSteps(sink, value, { indent, level: 0, depth })) {
    steps += 1;
    if (steps % STEPS_PER_CHECK !== 0 || clock.nowMs() - sinceMs < TURN_MS) continue;
    await nextTurn(clock);
    sinceMs = clock.nowMs();
  }
}

/** Writes `value`, yielding after each item of the outer `depth` levels. */
function* writeSteps(
  sink: TextSink,
  value: Exclude<JsonValue, null | boolean | number | bigint | string>,
  at: { readonly indent: number; readonly level: number; readonly depth: number },
): Generator<void> {
  if (value instanceof JsonText) return sink.add(value.text);
  const { indent, level, depth } = at;
  const inner = indent === 0 ? "" : `\n${" ".repeat(indent * (level + 1))}`;
  const outer = indent === 0 ? "" : `\n${" ".repeat(indent * level)}`;
  const below = { indent, level: level + 1, depth: depth - 1 };
  const [open, close] = isIterable(value) ? ["[", "]"] : ["{", "}"];
  let count = 0;
  for (const [key, member] of isIterable(value) ? unnamed(value) : Object.entries(value)) {
    if (member === undefined) continue;
    const name = key === null ? "" : `${JSON.stringify(key)}${indent === 0 ? ":" : ": "}`;
    sink.add(`${count++ === 0 ? open : ","}${inner}${name}`);
    if (depth === 0 || member === null || typeof member !== "object")
      writeJsonTo(sink, member, indent, level + 1);
    else yield* writeSteps(sink, member, below);
    if (depth > 0) yield;
  }
  sink.add(count === 0 ? `${open}${close}` : `${outer}${close}`);
}

function* unnamed(items: Iterable<JsonValue>): Generator<readonly [null, JsonValue]> {
  for (const item of items) yield [null, item];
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

/** A queue of chunks that holds a long text. Finished chunks are stored as UTF-8 outside the JavaScript heap, and freed once taken. */
export class TextPieces {
  readonly #pieces: Uint8Array[] = [];
  #unfinished = "";
  #bytes = 0;

  /** The number of bytes added and not yet taken. */
  get bytes(): number {
    return this.#bytes + Buffer.byteLength(this.#unfinished);
  }

  add(text: string): void {
    this.#unfinished += text;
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
    if (this.#unfinished === "") return;
    const piece = Buffer.from(this.#unfinished);
    this.#unfinished = "";
    this.#bytes += piece.length;
    this.#pieces.push(piece);
  }
}

/** A lazy `Array.map`: each result is computed during iteration, so the results need not all be in memory at once. */
export function mapEach<From, To>(
  items: readonly From[],
  map: (item: From, nth: number) => To,
): Iterable<To> {
  return {
    *[Symbol.iterator]() {
      for (const [nth, item] of items.entries()) yield map(item, nth);
    },
  };
}
