import { crc32 } from "node:zlib";
import { SLOWED_MS_MAX } from "../../../agent/core/replica/consensus/log-time.ts";
import { COMMAND } from "../../../agent/core/store/command.ts";
import { keyToString } from "../../../agent/core/store/data/kv.ts";
import type { ObjectEvent } from "../../../agent/core/store/data/objects.ts";
import {
  type BatchCommand,
  type Command,
  type CommandResult,
  type KvWrite,
  type LogPosition,
  NOTHING_CHANGED,
  type ObjectsCommand,
  type SessionGuard,
  type SqlStatement,
  type SqlWrite,
  type StoredConfiguration,
  type StoreEntry,
  type StreamWrite,
  sessionIdOf,
  type Write,
} from "../../../agent/core/store/data/types.ts";
import { EMPTY_KV, type KvState, type ModelEvent, stepKv } from "../../harness/store/kv-model.ts";
import type { Written } from "../checks/value-watch.ts";
import type { WrongResults } from "../faults/wrong-results.ts";
import { type ModelOperation, operationOf } from "./kv-sql.ts";
import { type HistoryLimits, ModelObjects, type PackedObjects } from "./model-objects.ts";
import { ModelSessions } from "./model-sessions.ts";

/** The state of one database file of a replica. */
export interface FileState {
  /** The hash of everything that was applied. */
  readonly hash: number;
  /** Lists the wrong results in the file, by member and entry, or is "". Members cannot see this. */
  readonly taint: string;
  /** True if bits in the file have flipped. */
  readonly isFlipped: boolean;
}

/** What an entry did to a file. */
export interface Effect {
  readonly result: CommandResult;
  /** Clients write each value only once. */
  readonly written: readonly Written[];
  readonly events: readonly ObjectEvent[];
  readonly kvEvents: readonly ModelEvent[];
}

/** An applied entry, and its result if that was wrong. */
interface Taken {
  readonly entry: StoreEntry;
  readonly wrong: CommandResult | null;
}

/** Appears in the taint of a file with a flipped bit. */
export const FLIP = "flip";

/** The model's stream keeps only this many messages, so that readers often lose some. */
const STREAM_LENGTH = 20;

/** A message of the stream, which is nothing but its topic. */
export type ModelMessage = readonly [id: number, topic: string];

const NO_EFFECT: Effect = { result: [], written: [], events: [], kvEvents: [] };

/** The content of one database file at a log position. */
interface Content {
  position: LogPosition;
  /** See `Store.terms`. */
  terms: readonly LogPosition[];
  /** The hash of everything that was applied, including the results. */
  hash: number;
  /** See `FileState`. */
  taint: string;
  isFlipped: boolean;
  timeMs: number;
  kv: KvState;
  stream: readonly ModelMessage[];
  readonly values: Map<string, string>;
  readonly sessions: ModelSessions;
  readonly objects: ModelObjects;
  configuration: StoredConfiguration | null;
}

/** The content as it is serialized in a snapshot. */
export interface PackedContent extends Omit<Content, "values" | "sessions" | "objects" | "configuration"> {
  readonly values: readonly (readonly [string, string])[];
  readonly sessions: ReturnType<ModelSessions["pack"]>;
  readonly objects: PackedObjects;
  readonly configuration: { readonly index: number; readonly hex: string } | null;
}

/** `app` holds the clients' SQL data, and `state` the objects and the key space. Each has its own sessions. */
export type FileKind = "app" | "state";

/**
 * One database file on a node's disk. SQLite commits lazily and syncs only at checkpoints, so a crash rolls the file back to any position
 * between the last checkpoint and the last applied entry.
 */
export class ModelFile {
  readonly kind: FileKind;
  readonly #history: HistoryLimits;
  #durable: Content;
  #current: Content;
  /** What was applied since the last checkpoint. */
  #since: Taken[] = [];

  constructor(kind: FileKind, history: HistoryLimits) {
    this.kind = kind;
    this.#history = history;
    this.#durable = {
      position: { index: 0, term: 0 },
      terms: [],
      hash: 0,
      taint: "",
      isFlipped: false,
      timeMs: 0,
      kv: EMPTY_KV,
      stream: [],
      values: new Map(),
      sessions: new ModelSessions(),
      objects: new ModelObjects(history),
      configuration: null,
    };
    this.#current = copyOf(this.#durable);
  }

  get terms(): readonly LogPosition[] {
    return this.#current.terms;
  }

  get position(): LogPosition {
    return this.#current.position;
  }

  get durable(): LogPosition {
    return this.#durable.position;
  }

  get timeMs(): number {
    return this.#current.timeMs;
  }

  get configuration(): StoredConfiguration | null {
    return this.#current.configuration;
  }

  get state(): FileState {
    return this.#current;
  }

  get kv(): KvState {
    return this.#current.kv;
  }

  get stream(): readonly ModelMessage[] {
    return this.#current.stream;
  }

  get objects(): ModelObjects {
    return this.#current.objects;
  }

  /** See `ModelSessions.hasResponse`. */
  hasResponse(session: SessionGuard, timeMs: number): boolean {
    return this.#current.sessions.hasResponse(session, timeMs);
  }

  read(key: string): string | null {
    return this.#current.values.get(key) ?? null;
  }

  /** Returns the results that these statements would have now. */
  tryOut(statements: readonly SqlStatement[]): CommandResult {
    const copy = { values: new Map(this.#current.values) };
    return statements.map((statement) => runOperation(copy, operationOf(statement), []));
  }

  apply(entry: StoreEntry, results: WrongResults | null = null): Effect {
    const effect = run(this.#current, entry, this.kind);
    const wrong = results?.replacementOf(effect.result) ?? null;
    this.#since.push({ entry, wrong });
    return take(this.#current, entry, effect, wrong);
  }

  pack(): PackedContent {
    const { values, sessions, objects, configuration, ...rest } = this.#current;
    const packed = configuration && {
      index: configuration.index,
      hex: Buffer.from(configuration.bytes).toString("hex"),
    };
    return {
      ...rest,
      values: [...values],
      sessions: sessions.pack(),
      objects: objects.pack(),
      configuration: packed,
    };
  }

  /** Durably replaces the content with what another node packed. */
  unpack(packed: PackedContent): void {
    const { values, sessions, objects, configuration, ...rest } = packed;
    this.#durable = {
      ...rest,
      values: new Map(values),
      sessions: ModelSessions.unpack(sessions),
      objects: ModelObjects.unpack(objects, this.#history),
      configuration: configuration && {
        index: configuration.index,
        bytes: Buffer.from(configuration.hex, "hex"),
      },
    };
    this.#current = copyOf(this.#durable);
    this.#since = [];
  }

  /** Flips a bit at rest, in a row that no client reads and that affects no result. `name` must be unique. */
  flip(name: string): void {
    for (const content of [this.#durable, this.#current]) {
      content.taint += ` ${FLIP} ${name}`;
      content.isFlipped = true;
    }
  }

  /** Accepts the flipped bits, so that they can no longer be detected. */
  acceptFlips(): void {
    for (const content of [this.#durable, this.#current]) content.isFlipped = false;
  }

  checkpoint(): void {
    this.#durable = copyOf(this.#current);
    this.#since = [];
  }

  /** `kept` is the fraction of the entries since the last checkpoint that survive, from 0 to 1. */
  crash(kept: number): void {
    this.#since = this.#since.slice(0, Math.round(kept * this.#since.length));
    this.#current = copyOf(this.#durable);
    for (const { entry, wrong } of this.#since)
      take(this.#current, entry, run(this.#current, entry, this.kind), wrong);
  }
}

/** Executes an entry. */
function run(content: Content, { index, command }: StoreEntry, kind: FileKind): Effect {
  return command === null ? NO_EFFECT : runCommand(content, index, COMMAND.decode(command), kind);
}

/** Records the entry that `run` has executed. `wrong`, if set, replaces its result. */
function take(content: Content, entry: StoreEntry, effect: Effect, wrong: CommandResult | null): Effect {
  const { index, term, command } = entry;
  if (index !== content.position.index + 1) {
    throw new Error(`entry ${index} was applied to a file at ${content.position.index}`);
  }
  if (term > content.position.term) content.terms = [...content.terms, { index, term }];
  content.position = { index, term };
  if (entry.configuration !== undefined) content.configuration = { index, bytes: entry.configuration };
  const result = wrong ?? effect.result;
  const text = `${index} ${term} ${result.map(describeResult)}`;
  content.hash = crc32(command ?? "", crc32(text, content.hash));
  if (wrong !== null) content.taint += ` ${index}:${crc32(text)}`;
  return { ...effect, result };
}

function describeResult(result: CommandResult[number]): string {
  if (result.kind === "batch") return result.results.map((each) => each.map(describeResult)).join(";");
  return result.kind === "kv" ? `${result.revision} ${keyToString(result.response)}` : JSON.stringify(result);
}

function runCommand(content: Content, index: number, command: Command, kind: FileKind): Effect {
  const { timeMs } = command;
  const backMs = content.timeMs - timeMs;
  // A larger step back corrects a clock that was wrong.
  if (backMs > 0 && backMs <= SLOWED_MS_MAX)
    throw new Error(`the log's clock went back a little, from ${content.timeMs} to ${timeMs}`);
  content.timeMs = timeMs;
  switch (command.kind) {
    case "open-session": {
      const id = sessionIdOf(command, index);
      content.sessions.open(id, timeMs);
      return { ...NO_EFFECT, result: [{ kind: "session", id }] };
    }
    case "batch":
      return kind === (command.of === "kv" ? "state" : "app") ? runBatch(content, command) : NO_EFFECT;
    case "clock-leap":
      moveDates(content, command.leapMs);
      return NO_EFFECT;
    case "upgrade":
      throw new Error("the model knows only one format");
    case "load":
      throw new Error("the model loads no databases");
    case "objects":
      return kind === "state" ? writeObjects(content, index, command) : NO_EFFECT;
  }
}

/** The seed decides whether the batch ends early, as a real one does when its results are large. */
function runBatch(content: Content, { session, writes, timeMs, seed }: BatchCommand): Effect {
  const written: Written[] = [];
  const kvEvents: ModelEvent[] = [];
  const runWrite = (write: Write): CommandResult => {
    if (write.kind === "kv") return writeKv(content, write, timeMs, kvEvents);
    return write.kind === "sql" ? runSql(content, write, timeMs, written) : publish(content, write);
  };
  const runAll = (): CommandResult => {
    const results = writes.slice(0, (seed[15] ?? 0) < 32 ? 1 : writes.length).map(runWrite);
    return [{ kind: "batch", results }];
  };
  const result = session === null ? runAll() : content.sessions.guard(session, timeMs, runAll);
  return { ...NO_EFFECT, result, written, kvEvents };
}

function runSql(
  content: Content,
  { session, statements, transcript }: SqlWrite,
  timeMs: number,
  written: Written[],
): CommandResult {
  const runAll = (): CommandResult => {
    const results = statements.map((statement) => runOperation(content, operationOf(statement), written));
    // The model ignores the digest. That check would hide some of the protocol's bugs, without making up for them.
    return transcript ? [NOTHING_CHANGED] : results;
  };
  return session === null ? runAll() : content.sessions.guard(session, timeMs, runAll);
}

function publish(content: Content, { request }: StreamWrite): CommandResult {
  if (request.kind === "fork") return [];
  if (request.kind !== "step" || request.step.kind !== "commit")
    throw new Error("the model's stream only takes messages");
  const last = content.stream.at(-1)?.[0] ?? 0;
  const added = request.step.messages.map(({ topic }, nth) => [last + nth + 1, topic] as const);
  content.stream = [...content.stream, ...added].slice(-STREAM_LENGTH);
  return [{ kind: "step", outcome: "done", owner: 0, exceeded: null }];
}

function writeObjects(content: Content, index: number, command: ObjectsCommand): Effect {
  const { session, timeMs } = command;
  let events: readonly ObjectEvent[] = [];
  const write = () => {
    const done = content.objects.write(command, index);
    events = done.events;
    return done.result;
  };
  const result = session === null ? write() : content.sessions.guard(session, timeMs, write);
  return { ...NO_EFFECT, result, events };
}

function writeKv(content: Content, write: KvWrite, timeMs: number, kvEvents: ModelEvent[]): CommandResult {
  const { state, output, events } = stepKv(content.kv, write, timeMs);
  content.kv = state;
  kvEvents.push(...events);
  if (typeof output === "string")
    return [{ kind: "error", code: output, message: `the model says ${output}` }];
  return [{ kind: "kv", revision: output.revision, response: new Uint8Array(output.response) }];
}

/** See `ClockLeapCommand`. */
function moveDates(content: Content, ms: number): void {
  content.sessions.move(ms);
  const leases = content.kv.leases.map((lease) => ({ ...lease, expiresMs: lease.expiresMs + ms }));
  content.kv = { ...content.kv, leases };
}

function runOperation(
  { values }: Pick<Content, "values">,
  operation: ModelOperation,
  written: Written[],
): CommandResult[number] {
  const write = (value: string) => {
    values.set(operation.key, value);
    written.push({ key: operation.key, value });
  };
  switch (operation.kind) {
    case "get":
      return rowsOf(values.get(operation.key) ?? null);
    case "put":
      write(operation.value);
      return { kind: "changed", lastInsertId: 0, rowsAffected: 1 };
    case "append":
      values.set(operation.key, [values.get(operation.key) ?? [], operation.value].flat().join());
      return { kind: "changed", lastInsertId: 0, rowsAffected: 1 };
    case "cas": {
      const isEqual = (values.get(operation.key) ?? null) === operation.from;
      if (isEqual) write(operation.to);
      return { kind: "changed", lastInsertId: 0, rowsAffected: isEqual ? 1 : 0 };
    }
  }
}

/** The result of a SELECT of one value. */
export function rowsOf(value: string | null): CommandResult[number] {
  return { kind: "rows", columns: ["value"], types: [value === null ? "" : "text"], values: [[value]] };
}

function copyOf(content: Content): Content {
  const { values, sessions, objects } = content;
  return {
    ...content,
    values: new Map(values),
    sessions: new ModelSessions(sessions),
    objects: objects.copy(),
  };
}
