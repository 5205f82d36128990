import { ORIGINS } from "../core/config/settings.ts";
import type { ObjectsService } from "../core/datastore/objects-service.ts";
import type { LiveSettings } from "../core/startup/live-settings.ts";
import type { AgentStatus } from "../core/status/agent-status.ts";
import type { Service } from "../core/status/service.ts";
import { lookUpTimeZone, TIME_ZONE, TIME_ZONE_KEY, UTC } from "../core/store/data/time-zone.ts";
import type { Logger } from "../platform/logger.ts";

const TIMEOUT_MS = 10_000;

interface ClusterTimeZoneOptions {
  readonly objects: Pick<ObjectsService, "get" | "write">;
  readonly live: LiveSettings;
  readonly logger: Logger;
}

/**
 * Writes the cluster's time zone. A new cluster takes the zone of one of its first boxes. After that, only the setting `time-zone` or a
 * restore changes the zone, although a node with newer tzdata refreshes the stored UTC offsets. A node writes only once per start or setting
 * change, so nodes that disagree do not keep overwriting each other.
 */
export class ClusterTimeZone implements Service {
  readonly #options: ClusterTimeZoneOptions;
  /** Identifies the cluster and the setting that were last checked, so that the check is not repeated. Null after a failed check. */
  #attempted: string | null = null;

  constructor(options: ClusterTimeZoneOptions) {
    this.#options = options;
  }

  onStatus({ cluster: { id: clusterId } }: AgentStatus): void {
    const { live, logger } = this.#options;
    const attempt = `${clusterId} ${live.settings.timeZone} ${live.isFollowing}`;
    if (clusterId === null || attempt === this.#attempted) return;
    this.#attempted = attempt;
    this.#maybeWrite().catch((reason: unknown) => {
      this.#attempted = null;
      logger.log("debug", "Failed to check the cluster's time zone. Will retry.", { reason });
    });
  }

  async #maybeWrite(): Promise<void> {
    const { objects, live, logger } = this.#options;
    const { object } = await objects.get(TIME_ZONE_KEY, { level: "linearizable", timeoutMs: TIMEOUT_MS });
    const stored = object && TIME_ZONE.decode(object.body);
    const { timeZone } = live.settings;
    const isFromFleet = ORIGINS.some((origin) => origin === live.sources.get("timeZone"));
    const ownName = (isFromFleet ? null : timeZone) ?? stored?.ownName ?? systemTimeZone();
    // With no `time-zone` setting, keep the stored zone until this node has read the fleet's documents, which may contain the setting.
    const name = timeZone ?? (live.isFollowing ? null : stored?.name) ?? ownName;
    const hasNewerTzdata = name !== UTC.name && (process.versions["tz"] ?? "") > (stored?.tzdata ?? "");
    const wasProvisional = stored === null || stored.isProvisional === true;
    const isProvisional = wasProvisional && timeZone === null;
    const isSame = name === stored?.name && ownName === stored.ownName && isProvisional === wasProvisional;
    if (isSame && !hasNewerTzdata) return;
    const zone = { ...lookUpTimeZone(name), ownName, isProvisional };
    const body = TIME_ZONE.encode(zone);
    const revision = stored === null && timeZone === null ? 0 : null;
    await objects.write([{ kind: "put", key: TIME_ZONE_KEY, body, revision }], { timeoutMs: TIMEOUT_MS });
    const fields = { zone: name, tzdata: zone.tzdata, before: stored?.name };
    logger.log("info", "Updated the cluster's time zone.", fields);
  }
}

/** Returns this box's time zone, or UTC if the zone has no name. */
function systemTimeZone(): string {
  const year = new Date().getFullYear();
  if ([0, 3, 6, 9].every((month) => new Date(year, month).getTimezoneOffset() === 0)) return UTC.name;
  const name: string | undefined = new Intl.DateTimeFormat().resolvedOptions().timeZone;
  return name ?? UTC.name;
}
