import { appendFileSync, mkdirSync } from "node:fs";
import { join } from "node:path";
import { LRUCache } from "lru-cache";
import { RateLimiter } from "../../platform/limits/rate-limiter.ts";
import { KubeMirror, type KubeObject } from "../../services/kubernetes/node/kube-client.ts";
import { EVENT_SOURCE, type LogLine } from "../../services/logs/log-search.ts";
import { KEPT_LOGS, listKeptFiles, listNamespaces } from "../kubernetes-host/kept-logs.ts";
import type { AddonContext } from "./addon.ts";

/** It takes the place of a container's name in the names of the files. No container's name has a capital letter. */
const EVENTS = "Events";
const TEXT_LENGTH_MAX = 500;
/** Each namespace may record this many events, and as many exits, because an app can create events of its own. */
const RATE = { burst: 100, intervalMs: 1_000 };
const SEEN_MAX = 10_000;
/** An exit that is noticed within this time is recorded as happening now. Its own time is in whole seconds, and precedes its last lines. */
const FRESH_MS = 5_000;

interface Warning extends KubeObject {
  readonly involvedObject: { readonly kind?: string; readonly name?: string };
  readonly reason?: string;
  readonly message?: string;
  readonly lastTimestamp?: string | null;
  readonly eventTime?: string | null;
  readonly series?: { readonly lastObservedTime?: string };
}

interface Exit {
  readonly exitCode: number;
  readonly reason?: string;
  readonly message?: string;
  readonly finishedAt?: string | null;
}

type ContainerStatus = { readonly name: string } & Partial<
  Readonly<Record<"state" | "lastState", { readonly terminated?: Exit }>>
>;

interface Pod extends KubeObject {
  readonly status: Partial<
    Readonly<Record<"containerStatuses" | "initContainerStatuses", readonly ContainerStatus[]>>
  >;
}

/**
 * Adds to the kept logs what Kubernetes soon forgets: the site's warning events, and how this box's containers have failed. A container that
 * is killed for lack of memory leaves neither a line nor an event.
 */
export async function recordEvents(context: AddonContext): Promise<void> {
  const { clock, logger, name: box } = context;
  // An unreadable directory must not end the program, which also enforces the NetworkPolicies. `keepLogs` reports it.
  const recordedMs = await findLastRecordMs().catch(() => clock.wallMs());
  const seen = new LRUCache<string, true>({ max: SEEN_MAX });
  const limiter = new RateLimiter(clock, RATE);
  // A watch begins with a list, which repeats what it has delivered before.
  const isNew = (key: string, atMs: number): boolean => {
    const wasSeen = seen.get(key);
    seen.set(key, true);
    return !wasSeen && atMs > recordedMs;
  };
  const record = ({ namespace = "" }: KubeObject["metadata"], line: LogLine): void => {
    try {
      const isAllowed = limiter.allows(`${namespace} ${line.source.startsWith(EVENT_SOURCE)}`);
      if (isAllowed) append(join(KEPT_LOGS, namespace), line, clock.wallMs());
    } catch (reason) {
      logger.log("warn", "Cannot record an event.", { reason });
    }
  };
  const watching = { ...context, onChange: () => undefined };
  new KubeMirror({
    ...watching,
    path: "/api/v1/events",
    fieldSelector: "type=Warning",
    read({ metadata, involvedObject: { kind, name }, reason, message, ...times }: Warning) {
      const time = times.series?.lastObservedTime ?? times.lastTimestamp ?? times.eventTime;
      const atMs = Date.parse(time ?? metadata.creationTimestamp ?? "");
      if (isNew(`${metadata.uid} ${atMs}`, atMs))
        record(metadata, {
          atMs,
          source: `${EVENT_SOURCE}${kind}/${name}`,
          text: `Warning ${reason}: ${message}`,
        });
      return null;
    },
  });
  new KubeMirror({
    ...watching,
    path: "/api/v1/pods",
    fieldSelector: `spec.nodeName=${box}`,
    read({ metadata, status: { containerStatuses = [], initContainerStatuses = [] } }: Pod) {
      for (const { name, lastState, state } of [...initContainerStatuses, ...containerStatuses])
        for (const exit of [lastState?.terminated, state?.terminated]) {
          const endMs = Date.parse(exit?.finishedAt ?? "") + 999;
          // A pod that is being deleted is expected to die of a signal.
          if (!exit?.exitCode || metadata.deletionTimestamp) continue;
          if (!isNew(`${metadata.uid} ${name} ${endMs}`, endMs)) continue;
          const atMs = clock.wallMs() < endMs + FRESH_MS ? clock.wallMs() : endMs;
          record(metadata, { atMs, source: `${metadata.name}/${name}`, text: describeExit(exit) });
        }
      return null;
    },
  });
}

function describeExit({ exitCode, reason, message }: Exit): string {
  const known = { OOMKilled: "out of memory", Unknown: "the box or containerd has restarted" };
  const cause = Object.entries(known).find(([name]) => name === reason)?.[1] ?? message;
  return `The container has exited with code ${exitCode}${cause ? `: ${cause}` : ""}.`;
}

/** Each hour has a file, so that old events can be pruned. An app chooses the words of its own events, and must not forge a line with them. */
function append(directory: string, { atMs, source, text }: LogLine, wallMs: number): void {
  const line = [
    new Date(Math.min(atMs, wallMs + FRESH_MS)).toISOString(),
    source.replace(/\s/g, "_").slice(0, TEXT_LENGTH_MAX),
    "F",
    text.replace(/\s+/g, " ").slice(0, TEXT_LENGTH_MAX),
  ];
  mkdirSync(directory, { recursive: true, mode: 0o700 });
  const hour = new Date(wallMs).toISOString().slice(0, 13);
  appendFileSync(join(directory, `${EVENTS}_${hour}.log`), `${line.join(" ")}\n`);
}

/** Resolves with the Unix time in milliseconds at which an earlier run of this program last recorded anything, or 0. */
async function findLastRecordMs(): Promise<number> {
  let lastMs = 0;
  for (const namespace of await listNamespaces(KEPT_LOGS)) {
    const files = await listKeptFiles(join(KEPT_LOGS, namespace));
    lastMs = Math.max(lastMs, files?.findLast(({ container }) => container === EVENTS)?.modifiedMs ?? 0);
  }
  // A file from the future, as after a wrong clock, must not silence the recorder.
  return Math.min(lastMs, Date.now());
}
