import type { ObjectMirror } from "../../core/datastore/object-mirror.ts";
import type { Problem } from "../../core/status/problems.ts";
import { type JsonObject, parseJsonObject } from "../../platform/encoding/codec.ts";
import { changeProblem } from "../../protocol/reports/change-problems.ts";

const REASON_LENGTH_MAX = 300;
const UNCONFIRMED = "the app has not reported its health since its configuration changed";
const UNREADABLE = 'the health object must be {"ok": true} or {"ok": false, "reason": "…"}';

/** Maps an app's name to the revision of its health report. It lists only reports that predate the app's current configuration. */
export type OutdatedHealth = Readonly<Record<string, number>>;

/**
 * Applications report their health by writing `{ "ok": true }` or `{ "ok": false, "reason": "…" }` to `app-health//APP`. A change to an
 * app's configuration makes its report outdated until the app writes a new one. An app that crashes on its new configuration therefore does
 * not appear healthy.
 */
export type AppHealth = ObjectMirror<{ readonly revision: number; readonly fault: string | null }>;

export const APP_HEALTH_OBJECTS = {
  kind: "app-health",
  limit: 1_000,
  read: ({ revision, body }: { revision: number; body: Uint8Array }) => ({
    revision,
    fault: parseFault(body),
  }),
};

/** Returns a problem for each app whose health report is negative or outdated. Skips apps not in `apps`, which may have been uninstalled. */
export function findAppProblems(
  health: AppHealth | null,
  apps: () => JsonObject,
  outdated: OutdatedHealth,
): readonly Problem[] {
  return [...(health?.all ?? [])].flatMap(([app, { revision, fault }]): readonly Problem[] => {
    const why = outdated[app] === revision ? UNCONFIRMED : fault;
    if (why === null || !Object.hasOwn(apps(), app)) return [];
    return [
      changeProblem(why === fault ? "an-app-is-unhealthy" : "an-app-has-not-confirmed", `apps/${app}`, why),
    ];
  });
}

/** Returns the health reports that are outdated after the site's app configurations change from `before` to `after`. */
export function outdateHealth(
  health: AppHealth,
  before: JsonObject,
  after: JsonObject,
  outdated: OutdatedHealth,
): OutdatedHealth {
  const isChanged = (app: string): boolean => JSON.stringify(before[app]) !== JSON.stringify(after[app]);
  const revisions = [...(health.all ?? [])].map(([app, { revision }]) => [app, revision] as const);
  return Object.fromEntries(
    revisions.filter(([app, revision]) => isChanged(app) || outdated[app] === revision),
  );
}

/** Null if the app is healthy. */
function parseFault(body: Uint8Array): string | null {
  const { ok, reason } = parseJsonObject(body) ?? {};
  if (typeof ok !== "boolean") return UNREADABLE;
  return ok ? null : (typeof reason === "string" ? reason : "no reason given").slice(0, REASON_LENGTH_MAX);
}
