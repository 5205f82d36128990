import { join } from "node:path";
import { FIRST_FORMAT } from "../../../platform/encoding/format.ts";
import { addDatabase } from "../backup/add-database.ts";
import { DatabaseLoader, LOAD_NAME, LOAD_SCHEMA } from "../backup/database-loader.ts";
import { stageRestored } from "../backup/restored-file.ts";
import type { CaptureProgress, Timeline } from "../data/stream.ts";
import { changesTriggers } from "../data/stream-request.ts";
import {
  type BatchCommand,
  type EntryOutcome,
  type LoadCommand,
  NOTHING_CHANGED,
  type SqlWrite,
  type StatementResult,
  type StreamRequest,
  type StreamWrite,
} from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import type { SchemaTraits } from "../store.ts";
import { Capture } from "../stream/capture.ts";
import { READERS_SCHEMA, StreamReaders } from "../stream/stream-readers.ts";
import { STREAM_SCHEMA, StreamTable } from "../stream/stream-table.ts";
import { SCANS_SCHEMA } from "../stream/table-scans.ts";
import {
  beginTimeline,
  historyAt,
  ORIGIN_TABLE,
  readSavedOrigin,
  readTimelines,
  splitTimeline,
} from "../stream/timelines.ts";
import type { KnownResult } from "../worker-protocol.ts";
import { CommandRunner } from "./command-runner.ts";
import { ReplicatedDatabase, SESSION_SCHEMA } from "./replicated-database.ts";
import { readSchemaTraits } from "./schema-traits.ts";

export const APP_SCHEMA = [
  ...SESSION_SCHEMA,
  ...LOAD_SCHEMA,
  ...STREAM_SCHEMA,
  ...READERS_SCHEMA,
  ...SCANS_SCHEMA,
];

/** `app.db`, which holds the user's tables and the stream. */
export class AppFile extends ReplicatedDatabase {
  readonly runner: CommandRunner;
  readonly stream: StreamTable;
  readonly readers: StreamReaders;
  readonly capture: Capture;
  /** The state machine updates this after each entry that changes the schema. */
  schema: SchemaTraits;
  /** True once `load` has staged a database that is to replace this file. */
  isSuperseded = false;
  protected readonly loader: DatabaseLoader;

  constructor(file: DatabaseFile, directory: string) {
    super(file);
    this.stream = new StreamTable(file);
    this.readers = new StreamReaders(file, this.stream);
    this.capture = new Capture(file, this.stream);
    this.runner = new CommandRunner(file, this.capture);
    this.schema = readSchemaTraits(file, this.capture);
    const { connection, internals } = file;
    const loadPath = join(directory, LOAD_NAME);
    this.loader = new DatabaseLoader(file, loadPath, (source, { adds, isVerbatim, timeMs }) => {
      const checksKeys = !isVerbatim || this.capture.format === FIRST_FORMAT;
      const add = (): number =>
        internals.unguarded(connection, () => addDatabase(connection, source, checksKeys));
      if (adds) return this.capture.followSchema(timeMs, null, add);
      const rows = stageRestored(source, loadPath, directory);
      this.isSuperseded = true;
      return rows;
    });
  }

  /**
   * True if a full-text table is buffering writes until the transaction ends. If so, commit before the next command. The buffering affects
   * changes() and the shadow tables, and nodes commit at different entries, so that command's results could otherwise differ between nodes.
   */
  get hasVirtualTableOpen(): boolean {
    return this.schema.hasVirtualTable && this.runner.hasVirtualTableOpen();
  }

  get progress(): CaptureProgress {
    return { timelines: readTimelines(this.file), scanned: this.capture.scans.tables };
  }

  /** Begins a new cluster's timeline. Its first `configuration` makes the id unique, because member ids are random. */
  beginFirstTimeline(configuration: Uint8Array): void {
    this.file.begin();
    beginTimeline(this.file, { after: 0, ancestors: [] }, Buffer.from(configuration).toString("hex"));
  }

  /** Keeps a copy of the cluster's format. Replayed SQL cannot use the one in `state.db`, which may be ahead after a crash. */
  upgrade(index: number, { format, timeMs }: Record<"format" | "timeMs", number>): void {
    if (this.has(index)) return;
    this.file.begin();
    this.capture.upgrade(format, timeMs);
    this.runner.noteSchemaChange();
    this.#settle(timeMs, true);
  }

  /** `known` is as in `CommandRunner.begin`. */
  writeSql(index: number, batch: BatchCommand<SqlWrite>, known: readonly KnownResult[]): EntryOutcome {
    const run = this.runner.begin(batch, known);
    return this.executeBatch(index, batch, (write, nth) => {
      const results = run(write, nth);
      this.#settle(batch.timeMs, this.capture.isOn);
      return { results };
    });
  }

  writeStream(index: number, batch: BatchCommand<StreamWrite>): EntryOutcome {
    const { writes, timeMs } = batch;
    // Finding the expired readers takes a full scan, so the batch does it only once.
    const firstOpen = writes.findIndex(
      ({ request }) => request.kind === "step" && request.step.kind === "open",
    );
    return this.executeBatch(index, batch, ({ request }, nth) => {
      if (nth === firstOpen) this.readers.removeExpired(timeMs);
      const result = this.#run(index, request, timeMs);
      if (changesTriggers(request)) this.runner.noteSchemaChange();
      this.#settle(timeMs, true);
      return { results: [result] };
    });
  }

  override moveSessions(ms: number): void {
    super.moveSessions(ms);
    this.readers.moveExpiries(ms);
  }

  /** Begins the timeline of a restored database. `formerTables` were captured before the restore, and may no longer exist. */
  continueRestored(formerTables: Iterable<string>, index: number, timeMs: number): void {
    const { file, capture } = this;
    file.begin();
    const origin = readSavedOrigin(file.connection);
    file.connection.run(`DROP TABLE IF EXISTS ${ORIGIN_TABLE}`);
    if (origin !== null) capture.inherit(origin);
    this.#fork(origin?.history ?? null, `${index} ${timeMs}`, timeMs, formerTables);
    this.#settle(timeMs, true);
  }

  /** Applies the part of a load that belongs to `app.db`. */
  load(index: number, command: LoadCommand): EntryOutcome {
    return this.execute(index, command, () => {
      const result = this.loader.run(command, index);
      if (command.chunk === null) this.runner.noteSchemaChange();
      this.#settle(command.timeMs, this.capture.isOn);
      return { results: [result] };
    });
  }

  /** Call this after each write. Head office takes the rows that one request has changed for one transaction. */
  #settle(timeMs: number, mayHaveGrown: boolean): void {
    const { capture, stream } = this;
    if (capture.isOn && capture.format > FIRST_FORMAT) stream.markTransaction();
    stream.settle(timeMs, mayHaveGrown, this.readers.confirmed);
  }

  #run(index: number, request: StreamRequest, timeMs: number): StatementResult {
    if (request.kind === "step") return { kind: "step", ...this.readers.run(request.step, timeMs) };
    if (request.kind === "fork") {
      const history = historyAt(readTimelines(this.file), this.stream.view.revision);
      this.#fork(history, `${index} ${request.member}`, timeMs);
    } else if (request.kind !== "split") return this.capture.run(request, timeMs);
    else if (splitTimeline(this.file, request.after, `${index} ${timeMs}`))
      this.capture.reset(this.capture.formats.keys(), timeMs);
    return NOTHING_CHANGED;
  }

  #fork(
    ancestors: Timeline["ancestors"],
    seed: string,
    timeMs: number,
    moreTables: Iterable<string> = [],
  ): void {
    beginTimeline(this.file, { after: this.stream.view.revision, ancestors }, seed);
    this.capture.reset([...moreTables, ...this.capture.formats.keys()], timeMs);
  }
}
