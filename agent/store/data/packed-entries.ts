import { SLICE_BYTES_MAX, SLICE_ENTRIES_MAX } from "./limits.ts";
import type { StoreEntry } from "./types.ts";

/**
 * Entries packed into one buffer that is transferred to the worker. Cloning a `Uint8Array` instead would copy its whole underlying buffer,
 * which may be an entire log segment.
 */
export interface PackedEntries {
  /** Four numbers per entry: index, term, command length and configuration length. A length of -1 means absent. */
  readonly positions: Float64Array<ArrayBuffer>;
  /** The commands and configurations of all entries, concatenated. */
  readonly contents: Uint8Array<ArrayBuffer>;
}

const FIELDS = 4;
const NONE = -1;

export function packEntries(entries: readonly StoreEntry[]): PackedEntries {
  const positionBytes = entries.length * FIELDS * Float64Array.BYTES_PER_ELEMENT;
  const buffer = new ArrayBuffer(positionBytes + entryBytes(entries));
  const positions = new Float64Array(buffer, 0, entries.length * FIELDS);
  const contents = new Uint8Array(buffer, positionBytes);
  let [at, end] = [0, 0];
  const put = (part: Uint8Array | null | undefined): number => {
    if (!part) return NONE;
    contents.set(part, end);
    end += part.byteLength;
    return part.byteLength;
  };
  for (const { index, term, command, configuration } of entries) {
    positions[at++] = index;
    positions[at++] = term;
    positions[at++] = put(command);
    positions[at++] = put(configuration);
  }
  return { positions, contents };
}

export function* unpackEntries({
  positions,
  contents,
}: PackedEntries): Generator<StoreEntry, void, undefined> {
  let start = 0;
  const take = (length: number): Uint8Array | null => {
    if (length === NONE) return null;
    const end = start + length;
    const part = contents.subarray(start, end);
    start = end;
    return part;
  };
  let at = 0;
  const next = (): number => positions[at++] ?? NONE;
  while (at < positions.length) {
    const entry = { index: next(), term: next(), command: take(next()) };
    const configuration = take(next());
    yield configuration === null ? entry : { configuration, ...entry };
  }
}

/** Splits `entries` into slices that fit one message each. An oversized entry gets a slice of its own. */
export function sliceEntries(entries: readonly StoreEntry[]): readonly (readonly StoreEntry[])[] {
  const slices: StoreEntry[][] = [];
  let slice: StoreEntry[] = [];
  let bytes = 0;
  for (const entry of entries) {
    const size = entryBytes([entry]);
    if (slice.length > 0 && (slice.length === SLICE_ENTRIES_MAX || bytes + size > SLICE_BYTES_MAX)) {
      slices.push(slice);
      slice = [];
      bytes = 0;
    }
    slice.push(entry);
    bytes += size;
  }
  if (slice.length > 0) slices.push(slice);
  return slices;
}

/** Returns the total size of the entries' commands and configurations. */
export function entryBytes(entries: readonly StoreEntry[]): number {
  let bytes = 0;
  for (const { command, configuration } of entries) {
    bytes += (command?.byteLength ?? 0) + (configuration?.byteLength ?? 0);
  }
  return bytes;
}
