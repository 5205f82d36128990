import {
  bool,
  int,
  list,
  literal,
  nullable,
  object,
  optional,
  text,
  where,
} from "../../../platform/encoding/codec.ts";
import type { ErrorCode } from "../../../platform/errors.ts";
import {
  checksummedJson,
  readWholeFile,
  readWithBackup,
  replaceWholeFile,
  writeWithBackup,
} from "../../../platform/files/atomic-file.ts";
import type { Directory } from "../../../platform/files/directory.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { EPOCH } from "../../bus/presence.ts";

const RECORD_FILE = "node.json";

/** The node's durable state apart from its keys, log and databases. It determines whether the log and the databases may be used. */
export interface NodeRecord {
  /** Ties the record to the node's identity key. */
  readonly nodeId: string;
  /** The random part of the member ID: 8 hex digits. It changes when the log is replaced, because a node with a new log is a new member. */
  readonly incarnation: string;
  /** Null until the node belongs to a cluster. */
  readonly clusterId: string | null;
  /** The cluster's name, as in the MQTT topics. Null until the directory is bound to a name. */
  readonly clusterName: string | null;
  /** The cluster that this node is trying to join after leaving its previous one. Null if there is none, or once the node is admitted. */
  readonly follows: string | null;
  /** The node ID of the founder whose new cluster this node last promised to join; see `foundOrJoin`. */
  readonly promisedTo: string | null;
  /** Increases with each start, so that peers can recognize messages from this node's earlier processes; see `CurrentEpoch`. */
  readonly epoch: number;
  /** True if this node knows of other members. If it loses its data, they may still have a copy. */
  readonly hasOtherMembers: boolean;
  /** True while a recovery has made this node the only member, but the log does not record that change yet; see `recoverCluster`. */
  readonly isRecovering: boolean;
  /** Set while this incarnation is replacing one whose log was damaged. */
  readonly rejoin: RejoinRecord | null;
  /** True from each start until a clean stop with a proven log; see `AbsenceRecord`. Earlier releases omit it. */
  readonly isUnproven?: boolean;
  /** The members that may have writes that the site lacks, as far as this node knows. */
  readonly awaited?: readonly string[];
}

export interface RejoinRecord {
  /** The quarantine slot that receives the damaged data. */
  readonly slot: number;
  readonly stage: RejoinStage;
  /** True if the slot must never be removed. */
  readonly isKept?: boolean;
}

/**
 * - `emptying`: some or all of the damaged data may still be in place.
 * - `empty`: the damaged data is gone, and the new incarnation has stored and sent nothing.
 * - `begun`: the new incarnation has a log, and cannot continue if that log is lost.
 */
const REJOIN_STAGES = ["emptying", "empty", "begun"] as const;
type RejoinStage = (typeof REJOIN_STAGES)[number];

const NODE_RECORD = checksummedJson(
  1,
  object<NodeRecord>({
    nodeId: text,
    incarnation: where(text, "8 hex digits", (digits) => /^[0-9a-f]{8}$/.test(digits)),
    clusterId: nullable(text),
    clusterName: nullable(text),
    follows: nullable(text),
    promisedTo: nullable(text),
    epoch: EPOCH,
    hasOtherMembers: bool,
    isRecovering: bool,
    rejoin: nullable(
      object<RejoinRecord>({ slot: int, stage: literal(REJOIN_STAGES), isKept: optional(bool) }),
    ),
    isUnproven: optional(bool),
    awaited: optional(list(text)),
  }),
);

/** Resolves with null if there is no record. Rejects with `cannot-start` if both the file and its copy are corrupt. */
export function readNodeRecord(directory: Directory): Promise<NodeRecord | null> {
  return readWithBackup(directory, RECORD_FILE, (bytes) => {
    const record = NODE_RECORD.tryDecode(bytes);
    if (record !== null) return record;
    throw new TrivetError(
      "cannot-start",
      `${directory.path}/${RECORD_FILE} and its copy are corrupt or from an incompatible version. Restore them from a backup, or start this node with an empty data directory.`,
    );
  });
}

/** Resolves once the record is durable. */
export function writeNodeRecord(directory: Directory, record: NodeRecord): Promise<void> {
  return writeWithBackup(directory, RECORD_FILE, NODE_RECORD.encode(record));
}

/**
 * A file that marks the data in its directory as damaged. The agent writes it when it finds damage while running, because the next start
 * might not detect the damage. The note is quarantined with the data.
 */
interface DamageNote {
  readonly file: string;
  /** The code of the error that the note causes at startup. */
  readonly code: ErrorCode;
}

/** Marks the databases as corrupt. Startup could miss the damage, because it runs a full check only on small databases after a crash. */
export const DATABASES_DAMAGED: DamageNote = { file: "databases-damaged.txt", code: "store-damaged" };

/** Marks the log as truncated. Startup cannot detect that, because a log that has lost its tail looks like a valid shorter log. */
export const LOG_LOST: DamageNote = { file: "log-lost.txt", code: "log-lost" };

/** Resolves with the error that the note describes, or with null if the note does not exist. */
export async function readDamageNote(directory: Directory, note: DamageNote): Promise<TrivetError | null> {
  const bytes = await readWholeFile(directory, note.file);
  return bytes === null
    ? null
    : notedDamage(directory, note, bytes.toString("utf8").trim() || "The data is corrupt.");
}

/** Writes the note durably. Resolves with the error that `readDamageNote` will return for it. */
export async function writeDamageNote(
  directory: Directory,
  note: DamageNote,
  reason: string,
): Promise<TrivetError> {
  await replaceWholeFile(directory, note.file, Buffer.from(`${reason}\n`));
  return notedDamage(directory, note, reason);
}

function notedDamage(directory: Directory, { file, code }: DamageNote, reason: string): TrivetError {
  return new TrivetError(code, `${reason} If you restore the data, also delete ${directory.path}/${file}.`);
}
