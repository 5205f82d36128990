import { parseJsonObject } from "../../platform/text.ts";
import { ObjectMirror } from "../../replica/object-mirror.ts";
import type { JsonObject } from "../document/fleet-document.ts";
import type { FleetNote } from "./fleet-report.ts";

const KIND = "app-health";
const OBJECTS_MAX = 1_000;
const REASON_LENGTH_MAX = 300;
const UNCONFIRMED = "the app has not reported its health since its configuration changed";
const UNREADABLE = 'the health object must be {"ok": true} or {"ok": false, "reason": "…"}';

/** The revisions of the health objects that refer to an earlier configuration, by app name. */
export type OutdatedHealth = Readonly<Record<string, number>>;

type MirrorOptions = Omit<ConstructorParameters<typeof ObjectMirror>[0], "kind" | "limit" | "read">;

/**
 * Tracks the health that applications report by writing `{ "ok": true }` or `{ "ok": false, "reason": "…" }` to `app-health//APP`. A change
 * to an app's configuration makes its report outdated until the app writes a new one. An app that crashes on its new configuration
 * therefore does not appear healthy.
 */
export class AppHealth {
  readonly #mirror: ObjectMirror<{ readonly revision: number; readonly fault: string | null }>;

  constructor(options: MirrorOptions) {
    this.#mirror = new ObjectMirror({
      ...{ ...options, kind: KIND, limit: OBJECTS_MAX },
      read: ({ revision, body }) => ({ revision, fault: faultIn(body) }),
    });
  }

  /** Returns a note for each of `apps` that is unhealthy or has an outdated report. Other apps may be uninstalled and are ignored. */
  notes(apps: () => JsonObject, outdated: OutdatedHealth): readonly FleetNote[] {
    return [...(this.#mirror.all ?? [])].flatMap(([app, { revision, fault }]): readonly FleetNote[] => {
      const why = outdated[app] === revision ? UNCONFIRMED : fault;
      if (why === null || !Object.hasOwn(apps(), app)) return [];
      return [{ what: `apps/${app}`, is: why === fault ? "failed" : "not confirmed", why }];
    });
  }

  /** The reports that are outdated once the apps of the site change from `before` to `after`. */
  outdatedBy(before: JsonObject, after: JsonObject, outdated: OutdatedHealth): OutdatedHealth {
    const isChanged = (app: string): boolean => JSON.stringify(before[app]) !== JSON.stringify(after[app]);
    const revisions = [...(this.#mirror.all ?? [])].map(([app, { revision }]) => [app, revision] as const);
    return Object.fromEntries(
      revisions.filter(([app, revision]) => isChanged(app) || outdated[app] === revision),
    );
  }
}

/** Null if the app is healthy. */
function faultIn(body: Uint8Array): string | null {
  const { ok, reason } = parseJsonObject(body) ?? {};
  if (typeof ok !== "boolean") return UNREADABLE;
  return ok ? null : (typeof reason === "string" ? reason : "no reason given").slice(0, REASON_LENGTH_MAX);
}
