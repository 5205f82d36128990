import type { Clock } from "../platform/clock.ts";
import type { Measures } from "./measure/measures.ts";
import { describeBytes, type Score, scoreOf } from "./score.ts";

/** What a node tells the others of its worth, with its presence: all that the planner needs to know of a box, and what it is. */
export interface ScoreNote {
  /** See `Measures`. */
  readonly machine: string | null;
  /** 0 to 100, whole; null while it has not been measured. */
  readonly score: number | null;
  /** Why the node must not vote, by the codes of `OBSTACLES` or of a later version; empty if it may. */
  readonly ineligible: readonly string[];
  /** As its operator set them, such as `{ domain: "rack-2" }`. */
  readonly labels: Readonly<Record<string, string>>;
  /** About so much room is left for the data; null if the node does not say. */
  readonly freeBytes: number | null;
}

/** Stands in for a node that has announced no score yet. Such a node is eligible to vote. */
export const NO_NOTE: ScoreNote = { machine: null, score: null, ineligible: [], labels: {}, freeBytes: null };

const LABELS_MAX = 16;
const TEXT_MAX = 63;
const MACHINE_MAX = 200;

/** Reads what came with a presence, whatever it is. */
export function parseScoreNote(value: unknown): ScoreNote {
  if (!isRecord(value)) return NO_NOTE;
  const { machine, score, ineligible, labels, freeBytes } = value;
  const isScore = typeof score === "number" && score >= 0 && score <= 100;
  const codes: readonly unknown[] = Array.isArray(ineligible) ? ineligible : [];
  const pairs = isRecord(labels) ? Object.entries(labels).slice(0, LABELS_MAX) : [];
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

/** Follows the node's name. */
export function describeObstacle(code: string): string {
  return Object.hasOwn(OBSTACLES, code)
    ? OBSTACLES[code as ObstacleCode]
    : `is not eligible to vote (${code})`;
}

function isRecord(value: unknown): value is Readonly<Record<string, unknown>> {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

/** Why a box must not vote, however good its score is. Others hear of it by these words, which follow the node's name. */
const OBSTACLES = {
  "voter-never": "is configured never to vote",
  "memory-low": "is low on memory",
  "on-battery": "is running on battery",
  "disk-nearly-full": "has a nearly full disk",
  "disk-fault": "cannot write to its disk",
} as const;
export type ObstacleCode = keyof typeof OBSTACLES;

export interface Obstacle {
  readonly code: ObstacleCode;
  /** For a person at this node: what was found, and what to do. */
  readonly text: string;
}

/** What the operator says of the box. */
export interface VoterPolicy {
  readonly voter: "auto" | "never";
  /** Below it the node takes no writes; 0: nobody looks. */
  readonly diskWatermarkBytes: number;
}

const MEMORY_BYTES_MIN = 64 * 1024 ** 2;
/** A voter must have room left when the watermark is still far. */
const WATERMARKS_MIN = 2;
/** What was too little must become so much more before it is enough, so that a box at the edge does not come and go. */
const RETURN = 1.5;

/** Pure. `before`: what it found the last time. */
export function obstaclesOf(
  measures: Measures,
  { voter, diskWatermarkBytes }: VoterPolicy,
  before: readonly ObstacleCode[],
): readonly Obstacle[] {
  const { memoryBytes, freeBytes, isOnBattery, fileSystem } = measures;
  const needed = (code: ObstacleCode, min: number): number => (before.includes(code) ? RETURN * min : min);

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

/** The others need not know sooner. */
const NOTE_MS = 5_000;
/** A score that changes by less is no news: each is a message to every hub. */
const NEWS = 2;
/** And so is free space. */
const NEWS_SHARE = 0.1;

export interface ScoreReport extends Score {
  readonly machine: Measures["machine"];
  /** False if there is an obstacle, whatever the score. */
  readonly mayVote: boolean;
  readonly obstacles: readonly Obstacle[];
  readonly labels: ScoreNote["labels"];
}

/** What this node knows and tells of its own worth. */
export class ScoreCard {
  readonly #options: {
    readonly measures: () => Measures;
    /** Read each time, as it may change. */
    readonly policy: VoterPolicy & Pick<ScoreNote, "labels">;
    readonly clock: Clock;
  };
  #obstacles: readonly Obstacle[] = [];
  #note: ScoreNote;
  #notedMs = Number.NEGATIVE_INFINITY;

  constructor(options: {
    readonly measures: () => Measures;
    readonly policy: VoterPolicy & Pick<ScoreNote, "labels">;
    readonly clock: Clock;
  }) {
    this.#options = options;
    this.#note = { ...NO_NOTE, labels: options.policy.labels };
  }

  /** As of now. */
  get report(): ScoreReport {
    const { measures, policy } = this.#options;
    const found = measures();
    const before = this.#obstacles.map(({ code }) => code);
    this.#obstacles = obstaclesOf(found, policy, before);
    return {
      machine: found.machine,
      ...scoreOf(found),
      mayVote: this.#obstacles.length === 0,
      obstacles: this.#obstacles,
      labels: policy.labels,
    };
  }

  /** For the others: the same until there is news. */
  get note(): ScoreNote {
    const { clock, policy } = this.#options;
    if (clock.nowMs() - this.#notedMs < NOTE_MS) return this.#note;
    this.#notedMs = clock.nowMs();
    const { machine, score, obstacles } = this.report;
    const { freeBytes } = this.#options.measures();
    const { score: told, freeBytes: toldBytes } = this.#note;
    const isNews = told === null || score === null || Math.abs(score - told) >= NEWS;
    this.#note = {
      machine,
      score: !isNews ? told : score === null ? null : Math.round(score),
      ineligible: obstacles.map(({ code }) => code),
      labels: policy.labels,
      freeBytes: isFar(freeBytes, toldBytes) ? freeBytes : toldBytes,
    };
    return this.#note;
  }
}

function isFar(bytes: number | null, told: number | null): boolean {
  return bytes === null || told === null || Math.abs(bytes - told) > NEWS_SHARE * told;
}
