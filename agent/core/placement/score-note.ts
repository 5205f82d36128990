import type { Clock } from "../../platform/clock.ts";
import { isJsonObject } from "../../platform/encoding/codec.ts";
import type { Measures } from "./measure/measures.ts";
import { computeScore, describeBytes, type Score } from "./score.ts";

/** The part of a node's presence that the planner uses: its score, its eligibility and a description of the machine. */
export interface ScoreNote {
  /** A human-readable description of the machine. */
  readonly machine: string | null;
  /** An integer from 0 to 100, or null until the node has been measured. */
  readonly score: number | null;
  /** The reasons why the node must not vote, as keys of `OBSTACLES` or codes from a later version. Empty if it may vote. */
  readonly ineligible: readonly string[];
  /** Labels set by the operator, such as `{ domain: "rack-2" }`. */
  readonly labels: Readonly<Record<string, string>>;
  /** The approximate free space on the data disk, or null if not reported. */
  readonly freeBytes: number | null;
}

/** The default note for a node that has not announced a score yet. It leaves the node eligible to vote. */
export const NO_NOTE: ScoreNote = { machine: null, score: null, ineligible: [], labels: {}, freeBytes: null };

const LABELS_MAX = 16;
const TEXT_MAX = 63;
const MACHINE_MAX = 200;

/** Parses the note from a presence. Invalid fields are replaced by defaults. */
export function parseScoreNote(value: unknown): ScoreNote {
  if (!isJsonObject(value)) return NO_NOTE;
  const { machine, score, ineligible, labels, freeBytes } = value;
  const isScore = typeof score === "number" && score >= 0 && score <= 100;
  const codes: readonly unknown[] = Array.isArray(ineligible) ? ineligible : [];
  const pairs = isJsonObject(labels) ? Object.entries(labels).slice(0, LABELS_MAX) : [];
  return {
    machine: typeof machine === "string" ? machine.slice(0, MACHINE_MAX) : null,
    score: isScore ? score : null,
    ineligible: codes.filter((code) => typeof code === "string"),
    labels: Object.fromEntries(
      pairs.filter(
        (pair): pair is [string, string] => typeof pair[1] === "string" && pair[1].length <= TEXT_MAX,
      ),
    ),
    freeBytes: typeof freeBytes === "number" && freeBytes >= 0 ? freeBytes : null,
  };
}

/** True if the node's operator has set `voter: never`. */
export function neverVotes({ ineligible }: ScoreNote): boolean {
  return ineligible.includes("voter-never" satisfies ObstacleCode);
}

/** Returns the text for a code in `ScoreNote.ineligible`, as a phrase that follows the node's name. */
export function describeObstacle(code: string): string {
  return Object.hasOwn(OBSTACLES, code)
    ? OBSTACLES[code as ObstacleCode]
    : `is not eligible to vote (${code})`;
}

/** The reasons why a box must not vote, regardless of its score. Each text is printed after the node's name. */
const OBSTACLES = {
  "voter-never": "is configured never to vote",
  "memory-low": "is low on memory",
  "on-battery": "is running on battery",
  "disk-nearly-full": "has a nearly full disk",
  "disk-fault": "cannot write to its disk",
  updating: "is about to restart for an update",
} as const;
export type ObstacleCode = keyof typeof OBSTACLES;

interface Obstacle {
  readonly code: ObstacleCode;
  /** A message for the local operator that states the problem and the remedy. */
  readonly text: string;
}

/** The operator's settings that affect whether this box may vote. */
interface VoterPolicy {
  readonly voter: "auto" | "never";
  /** The node rejects writes when its free space is below this. 0 disables the check. */
  readonly diskWatermarkBytes: number;
}

const MEMORY_BYTES_MIN = 64 * 1024 ** 2;
/** A voter's free disk space must be at least this multiple of `diskWatermarkBytes`. */
const WATERMARKS_MIN = 2;
/** A box that ran short of disk or memory needs this multiple of the minimum before it may vote again. This prevents flapping. */
const HYSTERESIS = 1.5;

/** Returns the reasons why this box must not vote. `before` holds the codes from the previous call, for `HYSTERESIS`. */
export function voteObstacles(
  measures: Measures,
  { voter, diskWatermarkBytes }: VoterPolicy,
  before: readonly ObstacleCode[],
): readonly Obstacle[] {
  const { memoryBytes, freeBytes, isOnBattery, fileSystem } = measures;
  const needed = (code: ObstacleCode, min: number): number =>
    before.includes(code) ? HYSTERESIS * min : min;

  const found: Obstacle[] = [];
  if (voter === "never")
    found.push({ code: "voter-never", text: "This node is configured never to vote (voter: never)." });
  if (fileSystem === "read-only" || fileSystem === "failing") {
    const text = `The data directory is not writable (${fileSystem}). Check the disk and the kernel log.`;
    found.push({ code: "disk-fault", text });
  }
  const freeMin = needed("disk-nearly-full", WATERMARKS_MIN * diskWatermarkBytes);
  if (freeBytes !== null && freeBytes < freeMin) {
    const text = `Disk nearly full: ${describeBytes(freeBytes)} free, but a voter needs ${describeBytes(freeMin)}. Free some space.`;
    found.push({ code: "disk-nearly-full", text });
  }
  const memoryMin = needed("memory-low", MEMORY_BYTES_MIN);
  if (memoryBytes !== null && memoryBytes < memoryMin) {
    const text = `Low memory: ${describeBytes(memoryBytes)} available, but a voter needs ${describeBytes(memoryMin)}. Stop other programs.`;
    found.push({ code: "memory-low", text });
  }
  if (isOnBattery === true)
    found.push({ code: "on-battery", text: "This box is running on battery. Connect its power supply." });
  return found;
}

/** The minimum interval between updates of the note. */
const NOTE_MS = 5_000;
/** Smaller score changes are not announced, because each announcement is a message to every broker. */
const SCORE_CHANGE_MIN = 2;
/** Free space is announced only when it changes by more than this fraction. */
const FREE_SPACE_CHANGE_MIN = 0.1;

export interface ScoreReport extends Score {
  readonly machine: Measures["machine"];
  /** False if there is an obstacle, whatever the score. */
  readonly mayVote: boolean;
  readonly obstacles: readonly Obstacle[];
  readonly labels: ScoreNote["labels"];
}

interface ScoreCardOptions {
  readonly measures: () => Measures;
  /** Read on every use, because the settings can change at runtime. */
  readonly policy: VoterPolicy & Pick<ScoreNote, "labels">;
  readonly clock: Clock;
}

/** Computes this node's score and the note that announces it to other nodes. */
export class ScoreCard {
  /** Set this before an update. It makes this node ineligible, so the planner moves its vote to another node. */
  isUpdating = false;
  readonly #options: ScoreCardOptions;
  #obstacles: readonly Obstacle[] = [];
  #note: ScoreNote;
  #notedMs = Number.NEGATIVE_INFINITY;

  constructor(options: ScoreCardOptions) {
    this.#options = options;
    this.#note = { ...NO_NOTE, labels: options.policy.labels };
  }

  get measures(): Measures {
    return this.#options.measures();
  }

  get report(): ScoreReport {
    const { measures, policy } = this.#options;
    const found = measures();
    const before = this.#obstacles.map(({ code }) => code);
    const updating = { code: "updating", text: "This box is installing an update." } as const;
    this.#obstacles = [...voteObstacles(found, policy, before), ...(this.isUpdating ? [updating] : [])];
    return {
      machine: found.machine,
      ...computeScore(found),
      mayVote: this.#obstacles.length === 0,
      obstacles: this.#obstacles,
      labels: policy.labels,
    };
  }

  /** The score and eligibility that this node announces. Small changes in the measurements leave the announced values as they are. */
  get note(): ScoreNote {
    const { clock, policy } = this.#options;
    if (clock.nowMs() - this.#notedMs < NOTE_MS) return this.#note;
    this.#notedMs = clock.nowMs();
    const { machine, score, obstacles } = this.report;
    const { freeBytes } = this.#options.measures();
    const { score: announced, freeBytes: announcedBytes } = this.#note;
    const hasChanged =
      announced === null || score === null || Math.abs(score - announced) >= SCORE_CHANGE_MIN;
    this.#note = {
      machine,
      score: !hasChanged ? announced : score === null ? null : Math.round(score),
      ineligible: obstacles.map(({ code }) => code),
      labels: policy.labels,
      freeBytes: isFar(freeBytes, announcedBytes) ? freeBytes : announcedBytes,
    };
    return this.#note;
  }
}

function isFar(bytes: number | null, announced: number | null): boolean {
  return (
    bytes === null || announced === null || Math.abs(bytes - announced) > FREE_SPACE_CHANGE_MIN * announced
  );
}
