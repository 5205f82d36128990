import { isUtf8 } from "node:buffer";
import { isTopicFilter, matchesTopic } from "../../../platform/text/topic-filter.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { StreamMessage } from "../../datastore/stream-service.ts";
import type { ApiRequest } from "../http/api-request.ts";
import {
  type ApiResponse,
  acceptsEvents,
  asProblemEvent,
  EVENTS_HEADERS,
  errorResponse,
  RETRY_FIELD,
} from "../http/api-response.ts";
import { parseTimeoutMs, type RouteContext } from "./route-context.ts";
import { NDJSON_HEADERS, PROGRESS_MS, type Watch, type WatchHandler } from "./watch-handler.ts";

interface Reader {
  /** The id of the last message that the client has. Undefined if it wants only new messages. */
  readonly from: number | undefined;
  /** Null for all topics. */
  readonly filters: readonly string[] | null;
  readonly timeoutMs: number;
  /** Formats one item of the response. `id` is the position from which the client can resume. */
  readonly format: (type: "message" | "position" | "lost", id: number, json: string) => string;
}

/** Serves `GET /stream?topic=FILTER,...&from=ID` as JSON lines, or as server-sent events (HTML 9.2) if the client accepts those. */
export function followStream(
  api: RouteContext,
  request: ApiRequest,
  watches: WatchHandler,
): Promise<ApiResponse> {
  const { parameters, incoming } = request;
  const { "last-event-id": resumed = "" } = incoming.headers;
  const isEvents = acceptsEvents(incoming.headers);
  const reader: Reader = {
    from: /^\d{1,15}$/.test(`${resumed}`) ? Number(resumed) : parameters.integer("from", 0),
    filters: parameters.text("topic")?.split(",").map(parseFilter) ?? null,
    timeoutMs: parseTimeoutMs(parameters, api.limits, "queryTimeoutMs"),
    format: (type, id, json) => (isEvents ? `event: ${type}\nid: ${id}\ndata: ${json}\n\n` : `${json}\n`),
  };
  return watches.serve(
    request,
    isEvents ? EVENTS_HEADERS : NDJSON_HEADERS,
    async (signal): Promise<Watch> => {
      const texts = isEvents ? asEvents(api, readTexts(api, reader, signal)) : readTexts(api, reader, signal);
      const next = async (): Promise<Uint8Array | null> => {
        const { done, value } = await texts.next();
        return done ? null : Buffer.from(value);
      };
      return { next, isWithinLine: false };
    },
  );
}

function parseFilter(text: string): string {
  // An unescaped `+` arrives as a space, so restore it. An unescaped `#` cuts off the URL and leaves a trailing "/", so reject that.
  const filter = text.replace(/(?<=^|\/) (?=\/|$)/g, "+");
  if (isTopicFilter(filter) && !filter.endsWith("/")) return filter;
  throw new TrivetError(
    "bad-parameter",
    `${JSON.stringify(text)} is not a topic filter such as $rows/sale, $rows/+ or $rows/#. In a URL, write # as %23.`,
  );
}

async function* readTexts(
  { stream, clock }: RouteContext,
  reader: Reader,
  signal: AbortSignal,
): AsyncGenerator<string> {
  const { from, filters, timeoutMs, format } = reader;
  const notice = (type: "position" | "lost", id: number, lost?: number | null): string =>
    format(type, id, JSON.stringify({ id, lost }));
  // The local state is enough if this node already has the id `from`. Otherwise ask the leader, because only it knows the newest id.
  const applied = await stream.state({ level: "applied", timeoutMs });
  const isKnown = from !== undefined && from <= applied.revision;
  const { revision } = isKnown ? applied : await stream.state({ level: "linearizable", timeoutMs });
  const isForeign = from !== undefined && from > revision;
  let after = isForeign ? 0 : (from ?? revision);
  yield isForeign ? notice("lost", after, null) : notice("position", after);
  for (let sentMs = clock.nowMs(); !signal.aborted;) {
    const waitMs = Math.max(0, sentMs + PROGRESS_MS - clock.nowMs());
    const { messages, lost, last } = await stream.read({ after, waitMs, signal });
    after = last;
    const wanted = messages.filter(
      ({ topic }) => filters?.some((filter) => matchesTopic(filter, topic)) ?? true,
    );
    if (lost > 0) yield notice("lost", after, lost);
    else if (wanted.length > 0) yield wanted.map((each) => format("message", each.id, toJson(each))).join("");
    else if (clock.nowMs() < sentMs + PROGRESS_MS) continue;
    else {
      // Check with the leader, so that a partitioned node reports an error. Otherwise its clients would assume that nothing is happening.
      await stream.state({ level: "linearizable", timeoutMs });
      yield notice("position", after);
    }
    sentMs = clock.nowMs();
  }
}

/** Wraps `texts` for server-sent events. */
async function* asEvents({ logger }: RouteContext, texts: AsyncIterable<string>): AsyncGenerator<string> {
  yield RETRY_FIELD;
  try {
    yield* texts;
  } catch (error) {
    yield asProblemEvent(errorResponse(error, logger)).body;
  }
}

function toJson({ id, atMs, topic, payload, details }: StreamMessage): string {
  // A message without details is a row change, which is always JSON. Copy it as text, because parsing would round 64-bit integers.
  const field =
    details.length === 0 ? `"payload":${Buffer.from(payload)}` : payloadField(Buffer.from(payload));
  return `{"id":${id},"at":${atMs},"topic":${JSON.stringify(topic)},${field}}`;
}

/** Encodes a device's payload, which can be any bytes. The field is `payload` for JSON, `text` for other UTF-8, and otherwise `hex`. */
function payloadField(bytes: Buffer): string {
  if (!isUtf8(bytes)) return `"hex":"${bytes.toString("hex")}"`;
  const text = bytes.toString();
  try {
    JSON.parse(text);
    // The output must be one line. Replacing line breaks is safe, because JSON allows them only as whitespace between tokens.
    return `"payload":${text.replace(/[\r\n]/g, " ")}`;
  } catch {
    return `"text":${JSON.stringify(text)}`;
  }
}
