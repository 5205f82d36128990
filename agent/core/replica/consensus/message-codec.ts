import {
  bool,
  bytes,
  convert,
  list,
  nullable,
  optional,
  struct,
  text,
  uint,
  union,
  where,
} from "../../../platform/encoding/codec.ts";
import { CONFIGURATION } from "../../log/log-record.ts";
import type { AppendRequest, Message, QuorumLatency } from "../../raft/messages.ts";
import { membersOf } from "../../raft/quorum.ts";
import type { Entry } from "../../raft/types.ts";
import { POSITION } from "../../store/data/codecs.ts";
import { incarnationOf, isMemberId, memberIdOf } from "../member-id.ts";

/** An entry is sent without its index, which follows from `previousIndex`. */
type SentEntry<Each = Entry> = Each extends Entry ? Omit<Each, "index"> : never;

type SentMessage =
  | Exclude<Message, AppendRequest>
  | (Omit<AppendRequest, "entries"> & { readonly entries: readonly SentEntry[] });

const configuration = where(CONFIGURATION, "member IDs", (each) => [...membersOf(each)].every(isMemberId));
const entry = union<SentEntry>({
  noop: { term: uint },
  command: { term: uint, command: bytes },
  configuration: { term: uint, configuration },
});

/** The bus already knows the sender's and receiver's node IDs, so a message carries only the incarnation part of each member ID. */
const incarnation = convert(text, incarnationOf, (stored) => stored);
const header = { from: incarnation, to: incarnation, term: uint };

const MESSAGE = union<SentMessage>({
  "pre-vote-request": { ...header, lastIndex: uint, lastTerm: uint },
  "pre-vote-response": { ...header, granted: bool, freshTerm: uint },
  "vote-request": { ...header, lastIndex: uint, lastTerm: uint, transfer: bool },
  "vote-response": { ...header, granted: bool },
  "append-request": {
    ...header,
    previousIndex: uint,
    previousTerm: uint,
    commit: uint,
    entries: list(entry),
  },
  "append-response": {
    ...header,
    index: uint,
    hint: nullable(POSITION),
    committed: nullable(POSITION),
    isForked: optional(bool),
  },
  "heartbeat-request": {
    ...header,
    commit: uint,
    readContext: uint,
    sentMs: uint,
    electionMs: uint,
    isForked: bool,
    pauseMs: optional(uint),
    isSlow: optional(bool),
    wantsPings: optional(bool),
  },
  "heartbeat-response": {
    ...header,
    readContext: uint,
    sentMs: uint,
    isResting: optional(bool),
    writeMs: optional(uint),
    withoutLeader: optional(struct<QuorumLatency>({ ms: uint, hasEnoughSamples: bool })),
  },
  "timeout-now": header,
  "snapshot-request": { ...header, baseIndex: uint, baseTerm: uint },
  "ping-request": { ...header, sentMs: uint },
  "ping-response": { ...header, sentMs: uint, writeMs: uint },
});

export const encodeMessage: (message: Message) => Buffer = MESSAGE.encode;

/** Decodes a message, and restores its full member IDs and entry indexes. Throws `malformed-message`. */
export function decodeMessage(encoded: Uint8Array, fromNode: string, toNode: string): Message {
  const sent = MESSAGE.decode(encoded);
  const ids = { from: memberIdOf(fromNode, sent.from), to: memberIdOf(toNode, sent.to) };
  if (sent.kind !== "append-request") return Object.assign(sent, ids);
  const entries = sent.entries.map((each, nth) => ({ index: sent.previousIndex + 1 + nth, ...each }));
  return Object.assign(sent, ids, { entries });
}
