import { isDeepStrictEqual } from "node:util";
import type { Settings } from "../core/config/settings.ts";
import type { StreamService, StreamState } from "../core/datastore/stream-service.ts";
import type { AgentStatus } from "../core/status/agent-status.ts";
import type { Problem } from "../core/status/problems.ts";
import type { Service, ServiceRoute } from "../core/status/service.ts";
import { HEAD_OFFICE, type StreamLimits } from "../core/store/data/stream.ts";
import { asciiLowerCase } from "../core/store/sql/sql-tokens.ts";
import type { Context } from "../platform/async/context.ts";
import type { Task } from "../platform/async/scope.ts";
import { parseJsonObject } from "../platform/encoding/codec.ts";
import { invariant } from "../platform/invariant.ts";
import type { MetricsText } from "../platform/text/metrics-text.ts";
import { TrivetError } from "../platform/trivet-error.ts";
import { type StreamReport, streamProblems } from "./stream-report.ts";

const POLL_MS = 10_000;
const TIMEOUT = { timeoutMs: 10_000 };
const APPLIED = { level: "applied", ...TIMEOUT } as const;
const BODY_BYTES_MAX = 1024 * 1024;

interface ClusterStreamOptions extends Pick<Context, "scope" | "logger"> {
  readonly stream: StreamService;
  readonly settings: Pick<
    Settings,
    "capture" | "streamLimitBytes" | "deviceRetainedBytes" | "deviceSessions"
  >;
  readonly status: () => AgentStatus;
}

/** Reports the stream's state, serves `trivet capture`, and applies the leader's settings for the stream. */
export class ClusterStream implements Service {
  readonly routes: readonly ServiceRoute[] = [
    {
      path: "/stream/capture",
      roles: { POST: "writer" },
      bodyBytesMax: BODY_BYTES_MAX,
      handle: (body) => this.#capture(body),
    },
    {
      path: "/stream/snapshot",
      roles: { POST: "writer" },
      bodyBytesMax: BODY_BYTES_MAX,
      handle: (body) => this.#snapshot(body),
    },
  ];
  readonly #options: ClusterStreamOptions;
  readonly #task: Task;
  #state: StreamState | null = null;
  #behind: StreamReport["behind"] = null;
  /** The Raft role and the stream settings at the last `onStatus` call. When they change, `#reconcile` runs immediately. */
  #seen = "";

  constructor(options: ClusterStreamOptions) {
    this.#options = options;
    this.#task = options.scope.every(POLL_MS, () =>
      this.#reconcile().catch((reason: unknown) =>
        options.logger.log("debug", "Cannot check the stream yet.", { reason }),
      ),
    );
  }

  onStatus({ raft }: AgentStatus): void {
    const seen = `${raft.role} ${this.#options.settings.capture} ${Object.values(this.#limits)}`;
    if (seen !== this.#seen) this.#task.wake();
    this.#seen = seen;
  }

  /** Null while the stream is unused. The figures may be `POLL_MS` old. */
  status(): StreamReport | null {
    if (this.#state === null) return null;
    const {
      compactedRevision: first,
      revision: last,
      bytes,
      unsentBytes,
      outboxBytes,
      limitBytes,
      tables,
    } = this.#state;
    if (last === 0 && tables.length === 0) return null;
    const captured = tables.flatMap(([, topic]) => topic ?? []);
    const missing = tables.flatMap(([name, topic]) => (topic === null ? name : []));
    return {
      first,
      last,
      bytes,
      unsentBytes,
      outboxBytes,
      limitBytes,
      captured,
      missing,
      behind: this.#behind,
    };
  }

  metrics(text: MetricsText): void {
    const report = this.status();
    if (report === null) return;
    text.counter("trivet_stream_messages_total", "Messages that were appended to the stream.", report.last);
    text.gauge("trivet_stream_bytes", "Size of the messages in the stream.", report.bytes);
  }

  problems(): readonly Problem[] {
    const report = this.status();
    return report === null ? [] : streamProblems(report);
  }

  get #limits(): StreamLimits {
    const { streamLimitBytes, deviceRetainedBytes, deviceSessions } = this.#options.settings;
    return {
      limitBytes: streamLimitBytes,
      retainedBytesMax: deviceRetainedBytes,
      readersMax: deviceSessions,
    };
  }

  async #reconcile(): Promise<void> {
    const { stream, settings, status, logger } = this.#options;
    const state = await this.#refresh("applied");
    const { capture: tables } = settings;
    const limits = this.#limits;
    const hasTables =
      tables === null ||
      state.tables.map(([name]) => name).join() === [...new Set(tables.map(asciiLowerCase))].sort().join();
    const isApplied = hasTables && isDeepStrictEqual(state, { ...state, ...limits });
    // Each command trims only a little, so after the limit is lowered, keep sending commands until the stream fits. Client writes would
    // trim it too, but a full disk would reject them.
    const isTrimmed =
      Math.max(state.bytes, state.unsentBytes) <= limits.limitBytes ||
      state.compactedRevision === state.revision;
    if (status().raft.role !== "leader" || (isApplied && isTrimmed)) return;
    await stream.write({ kind: "configure", tables: hasTables ? null : tables, ...limits }, TIMEOUT);
    if (!isApplied) logger.log("info", "Applied the settings for the stream.", { tables, ...limits });
    this.#task.wake();
  }

  async #refresh(level: "applied" | "linearizable"): Promise<StreamState> {
    const state = await this.#options.stream.state({ level, ...TIMEOUT });
    this.#behind = (await this.#findOfficeBehind(state)) ?? (await this.#findSessionBehind(state));
    this.#state = state;
    return state;
  }

  /** Returns head office if the unsent messages exceed half the size limit, or else null. */
  async #findOfficeBehind({
    unsentBytes,
    limitBytes,
    revision,
  }: StreamState): Promise<StreamReport["behind"]> {
    const { stream } = this.#options;
    const reader = unsentBytes > limitBytes / 2 ? await stream.reader(HEAD_OFFICE, APPLIED) : null;
    if (reader === null) return null;
    const { deleted } = await stream.own(revision, APPLIED);
    return { reader: reader.name, lost: Math.max(0, deleted - reader.position) };
  }

  /** Returns the slowest MQTT session if its unread messages exceed half the size limit, or else null. */
  async #findSessionBehind(state: StreamState): Promise<StreamReport["behind"]> {
    const { compactedRevision: first, revision: last, bytes, limitBytes } = state;
    const reader = bytes > limitBytes / 2 ? await this.#options.stream.reader(null, APPLIED) : null;
    if (reader === null || (bytes * (last - reader.position)) / (last - first + 1) <= limitBytes / 2)
      return null;
    return { reader: reader.name, lost: Math.max(0, first - 1 - reader.position) };
  }

  /** Turns capture of a table on or off. Takes `{"table", "off"}`, and responds with the topics of all captured tables. */
  async #capture(body: Uint8Array): Promise<object> {
    const { stream, settings } = this.#options;
    const { table, off } = parseBody(body);
    const isOn = off !== true;
    if (
      settings.capture !== null &&
      settings.capture.map(asciiLowerCase).includes(asciiLowerCase(table)) !== isOn
    )
      throw new TrivetError(
        "conflict",
        "The setting `capture` decides which tables are captured. Change that setting.",
      );
    await stream.write({ kind: "capture", table, isOn }, TIMEOUT);
    await this.#refresh("linearizable");
    return { captured: this.status()?.captured ?? [] };
  }

  /**
   * Appends a table's next rows to the stream. Takes `{"table", "begin"}`, and responds with the number of `rows` so far, or with null at the
   * end. If head office is far behind, the response is `{"mustWait": true}` instead, because more rows would evict messages that it has not read.
   */
  async #snapshot(body: Uint8Array): Promise<object> {
    const { stream } = this.#options;
    const { table, begin } = parseBody(body);
    if (begin === true) await stream.write({ kind: "reset", table }, TIMEOUT);
    await this.#refresh("linearizable");
    if (this.#behind?.reader === HEAD_OFFICE) return { mustWait: true };
    const result = await stream.write({ kind: "scan", table }, TIMEOUT);
    invariant(result.kind === "rows", "a scan has a result of another kind");
    return { rows: result.values[0]?.[0] };
  }
}

function parseBody(body: Uint8Array) {
  const { table, off, begin } = parseJsonObject(body) ?? {};
  if (typeof table === "string" && /^[^\0]+$/.test(table)) return { table, off, begin };
  throw new TrivetError("bad-parameter", 'The body must be a JSON object with the name of a "table".');
}
