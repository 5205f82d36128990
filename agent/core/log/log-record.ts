import { list, struct, text } from "../../platform/encoding/codec.ts";
import { invariant } from "../../platform/invariant.ts";
import {
  type Configuration,
  type Entry,
  type HardState,
  INITIAL_HARD_STATE,
  type LogPosition,
} from "../raft/types.ts";
import { LOG_START } from "./log-types.ts";
import { type FrameContent, frameBytes, readUint53, writeUint53 } from "./record-frame.ts";

export const LOG_FORMAT = 2;

/** One record in the log. An entry whose index is already in the log replaces the old entry at that index and all later entries. */
export type LogRecord = Entry | HardStateRecord | BaseRecord | SegmentRecord | ClosedRecord;

interface HardStateRecord {
  readonly kind: "hard-state";
  readonly hardState: HardState;
}

/** Marks the entries up to `base` as obsolete. A `reset` is written after a snapshot is installed, and also discards all later entries. */
interface BaseRecord {
  readonly kind: "base" | "reset";
  readonly base: LogPosition;
}

/**
 * The first record in every segment, written with the segment's first batch. It repeats all state except the entries, so that older
 * segments can be removed. No format version may change its frame header or its first 8 payload bytes (`format` and `number`).
 */
export interface SegmentRecord {
  readonly kind: "segment";
  readonly format: number;
  readonly number: number;
  /** The size of the segment file, which never shrinks. */
  readonly bytes: number;
  /** The last entry before this segment. */
  readonly last: LogPosition;
  readonly base: LogPosition;
  readonly hardState: HardState;
}

/** Marks a clean close. Everything before it was durable. */
interface ClosedRecord {
  readonly kind: "closed";
}

export function isEntry(record: LogRecord): record is Entry {
  return record.kind === "noop" || record.kind === "configuration" || record.kind === "command";
}

/** A frame's type is the position of its record's kind in this list, counted from 1. */
const KINDS: readonly LogRecord["kind"][] = [
  "segment",
  "hard-state",
  "base",
  "reset",
  "closed",
  "noop",
  "configuration",
  "command",
];

/** The codec for a Raft configuration. Raft messages and the store's membership record use it too. */
export const CONFIGURATION = struct<Configuration>({
  voters: list(text),
  outgoing: list(text),
  learners: list(text),
});

const EMPTY = new Uint8Array(0);
/** The size of a segment record's payload, excluding the vote. */
export const SEGMENT_FIXED_BYTES = 48;
/** The longest member id that a vote can hold, in UTF-8 bytes. */
export const VOTE_BYTES_MAX = 256;

/** A record with its payload already encoded, so that its size is known. */
export interface EncodedRecord {
  readonly record: LogRecord;
  readonly frame: FrameContent;
  /** The size on disk, including the header and padding. */
  readonly bytes: number;
}

export function encodeRecord(record: LogRecord): EncodedRecord {
  const frame = toFrame(record);
  return { record, frame, bytes: frameBytes(frame.payload.length) };
}

/** Converts a record to a frame. A command's frame shares its payload with the record instead of copying it. */
function toFrame(record: LogRecord): FrameContent {
  const type = KINDS.indexOf(record.kind) + 1;
  const frame = ({ index, term }: LogPosition, payload: Uint8Array = EMPTY) => ({
    type,
    index,
    term,
    payload,
  });
  switch (record.kind) {
    case "noop":
      return frame(record);
    case "configuration":
      return frame(record, CONFIGURATION.encode(record.configuration));
    case "command":
      return frame(record, record.command);
    case "hard-state": {
      const { commit, term, vote } = record.hardState;
      return frame({ index: commit, term }, encodeVote(vote));
    }
    case "base":
    case "reset":
      return frame(record.base);
    case "segment":
      return frame(record.last, encodeSegment(record));
    case "closed":
      return frame(LOG_START);
  }
}

/** Decodes a frame whose checksums are valid. Returns undefined if the content is invalid. The record shares no memory with the frame. */
export function decodeRecord(frame: FrameContent & { readonly payload: Buffer }): LogRecord | undefined {
  const kind = KINDS[frame.type - 1];
  const { index, term, payload } = frame;
  switch (kind) {
    case "noop":
      return { kind, index, term };
    case "configuration": {
      const configuration = CONFIGURATION.tryDecode(payload);
      return configuration === null ? undefined : { kind, index, term, configuration };
    }
    case "command":
      return { kind, index, term, command: new Uint8Array(payload) };
    case "hard-state":
      return { kind, hardState: { term, vote: decodeVote(payload), commit: index } };
    case "base":
    case "reset":
      return { kind, base: { index, term } };
    case "segment":
      return decodeSegment({ index, term }, payload);
    case "closed":
      return { kind };
    default:
      return undefined;
  }
}

/** An empty payload means no vote. */
function encodeVote(vote: string | null): Uint8Array {
  invariant(vote !== "", "A vote for a member without an id");
  const payload = vote === null ? EMPTY : Buffer.from(vote, "utf8");
  invariant(payload.length <= VOTE_BYTES_MAX, `A member id of ${payload.length} bytes is too long`);
  return payload;
}

function decodeVote(payload: Buffer): string | null {
  return payload.length === 0 ? null : payload.toString("utf8");
}

/** The layout is: u32 format, u32 number, u64 base index, u64 base term, u64 commit, u64 term, u64 bytes, then the vote. */
function encodeSegment({ format, number, bytes, base, hardState }: SegmentRecord): Uint8Array {
  const fixed = Buffer.alloc(SEGMENT_FIXED_BYTES);
  fixed.writeUInt32LE(format, 0);
  fixed.writeUInt32LE(number, 4);
  writeUint53(fixed, 8, base.index);
  writeUint53(fixed, 16, base.term);
  writeUint53(fixed, 24, hardState.commit);
  writeUint53(fixed, 32, hardState.term);
  writeUint53(fixed, 40, bytes);
  return Buffer.concat([fixed, encodeVote(hardState.vote)]);
}

function decodeSegment(last: LogPosition, payload: Buffer): SegmentRecord | undefined {
  if (payload.length < 8) return undefined;
  const head = {
    kind: "segment",
    format: payload.readUInt32LE(0),
    number: payload.readUInt32LE(4),
    last,
  } as const;
  // If the log has a different format version, only `format` and `number` can be read.
  if (head.format !== LOG_FORMAT || payload.length < SEGMENT_FIXED_BYTES)
    return { ...head, bytes: 0, base: LOG_START, hardState: INITIAL_HARD_STATE };
  const base = { index: readUint53(payload, 8), term: readUint53(payload, 16) };
  const vote = decodeVote(payload.subarray(SEGMENT_FIXED_BYTES));
  const hardState = { commit: readUint53(payload, 24), term: readUint53(payload, 32), vote };
  return { ...head, bytes: readUint53(payload, 40), base, hardState };
}
