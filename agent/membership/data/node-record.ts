import { createHash } from "node:crypto";
import { isSession } from "../../bus/presence.ts";
import type { ErrorCode } from "../../platform/errors.ts";
import { keepTwice, readKept, readWholeFile, replaceWholeFile } from "../../platform/files/atomic-file.ts";
import type { Directory } from "../../platform/files/directory.ts";
import { parseJsonObject } from "../../platform/text.ts";
import { TrivetError } from "../../platform/trivet-error.ts";

/** This small file decides over all the large ones. */
const RECORD_FILE = "node.json";
const FORMAT = 2;

/** What a node remembers of itself besides its key, its log and its databases. */
export interface NodeRecord {
  /** Whose record it is: it stays with its key. */
  readonly nodeId: string;
  /** 8 hex digits, made with the log: another log is another member. */
  readonly incarnation: string;
  /** Null until the node belongs to a cluster. */
  readonly clusterId: string | null;
  /** The name that this cluster goes by, on the hubs too. Null in records of versions that did not keep it. */
  readonly clusterName: string | null;
  /** The cluster that this node has given up its own for, and that it has yet to be taken in by; null if there is none. */
  readonly follows: string | null;
  /** Node id of the founder that was last allowed to name this node; see `FoundingPromise`. */
  readonly promisedTo: string | null;
  /** Newer with each start, so that what was said before it is known to be old; see `Session`. */
  readonly session: number;
  /** The cluster has other members, as far as this node knows: they may hold what it loses. */
  readonly hasCompanions: boolean;
  /** The cluster was given up, and goes on with this node alone, whose log does not say so yet; see `recoverCluster`. */
  readonly isRecovering: boolean;
  /** Not null while this incarnation is to take the place of one whose log was damaged. */
  readonly rejoin: RejoinRecord | null;
}

export interface RejoinRecord {
  /** Of the quarantine that the damaged data goes to. */
  readonly slot: number;
  readonly stage: RejoinStage;
  /** The slot is never removed. */
  readonly isKept?: boolean;
}

/**
 * `emptying`: the damaged data may be in its place still, or in part. `empty`: it is gone, and the new incarnation has
 * nothing and has said nothing. `begun`: it has a log, and from now on loses its memory with it.
 */
const REJOIN_STAGES = ["emptying", "empty", "begun"] as const;
type RejoinStage = (typeof REJOIN_STAGES)[number];

/** Null if there is none. Rejects with `data-unreadable` if the file and its copy are damaged. */
export function readNodeRecord(directory: Directory): Promise<NodeRecord | null> {
  return readKept(directory, RECORD_FILE, (bytes) => {
    const record = parseFile(bytes.toString("utf8"));
    if (record !== null) return record;
    throw new TrivetError(
      "data-unreadable",
      `${directory.path}/${RECORD_FILE} and its copy are corrupt or from an incompatible version. Restore them from a backup, or start this node with an empty data directory.`,
    );
  });
}

/** Durable when it resolves. */
export function writeNodeRecord(directory: Directory, record: NodeRecord): Promise<void> {
  const file = { format: FORMAT, sha256: checksumOf(record), record };
  return keepTwice(directory, RECORD_FILE, Buffer.from(`${JSON.stringify(file)}\n`));
}

/** Null if it is damaged. */
function parseFile(text: string): NodeRecord | null {
  const { format, sha256: checksum, record } = parseJsonObject(text) ?? {};
  return format === FORMAT && checksum === checksumOf(record) ? parseRecord(record) : null;
}

function checksumOf(record: unknown): string {
  return createHash("sha256")
    .update(JSON.stringify(record) ?? "")
    .digest("hex");
}

function parseRecord(value: unknown): NodeRecord | null {
  if (typeof value !== "object" || value === null) return null;
  const {
    nodeId,
    incarnation,
    clusterId,
    clusterName = null,
    follows = null,
    promisedTo,
    session,
    hasCompanions,
    rejoin: foundRejoin,
    isRecovering = false,
  } = value as Readonly<Record<string, unknown>>;
  if (typeof nodeId !== "string") return null;
  if (typeof incarnation !== "string" || !/^[0-9a-f]{8}$/.test(incarnation)) return null;
  if (clusterId !== null && typeof clusterId !== "string") return null;
  if (clusterName !== null && typeof clusterName !== "string") return null;
  if (follows !== null && typeof follows !== "string") return null;
  if (promisedTo !== null && typeof promisedTo !== "string") return null;
  if (!isSession(session)) return null;
  if (typeof hasCompanions !== "boolean" || typeof isRecovering !== "boolean") return null;
  const rejoin = parseRejoin(foundRejoin);
  if (rejoin === undefined) return null;
  return {
    nodeId,
    incarnation,
    clusterId,
    clusterName,
    follows,
    promisedTo,
    session,
    hasCompanions,
    isRecovering,
    rejoin,
  };
}

/** Undefined if it is none. */
function parseRejoin(value: unknown): RejoinRecord | null | undefined {
  if (typeof value !== "object" || value === null) return value === null ? null : undefined;
  const { slot, stage: found, isKept } = value as Readonly<Record<string, unknown>>;
  const stage = REJOIN_STAGES.find((each) => each === found);
  if (typeof slot !== "number" || !Number.isSafeInteger(slot) || stage === undefined) return undefined;
  return { slot, stage, ...(isKept === true && { isKept }) };
}

/**
 * Says of what stands beside it that it was found to be damaged while it was at work. Whoever opens that may not notice. It goes to
 * quarantine with what it is about.
 */
interface DamageNote {
  readonly file: string;
  /** Of the error that a start meets because of it. */
  readonly code: ErrorCode;
}

/** Only small databases are looked at as a whole, and only after a crash. */
export const DATABASES_DAMAGED: DamageNote = { file: "databases-damaged.txt", code: "store-damaged" };

/** A log that has lost its end looks like a shorter one. */
export const LOG_LOST: DamageNote = { file: "log-lost.txt", code: "log-lost" };

/** Null if nothing is noted. */
export async function readDamageNote(directory: Directory, note: DamageNote): Promise<TrivetError | null> {
  const bytes = await readWholeFile(directory, note.file);
  return bytes === null
    ? null
    : notedDamage(directory, note, bytes.toString("utf8").trim() || "The data is corrupt.");
}

/** Durable when it resolves, with what `readDamageNote` reads from then on. */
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
