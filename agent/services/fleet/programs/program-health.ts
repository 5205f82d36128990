import type { ObjectMirror } from "../../../core/datastore/object-mirror.ts";
import type { Problem } from "../../../core/status/problems.ts";
import { type JsonObject, parseJsonObject } from "../../../platform/encoding/codec.ts";
import { changeProblem } from "../../../protocol/reports/change-problems.ts";

const REASON_LENGTH_MAX = 300;
const UNCONFIRMED = "the app has not reported its health since its configuration changed";
const UNREADABLE = 'the health object must be {"ok": true} or {"ok": false, "reason": "…"}';

/** Maps a program's name to the revision of its health report. It lists only reports that predate the program's current configuration. */
export type OutdatedHealth = Readonly<Record<string, number>>;

/**
 * Programs report their health by writing `{ "ok": true }` or `{ "ok": false, "reason": "…" }` to `app-health//NAME`. A change to a
 * program's configuration makes its report outdated until the program writes a new one. A program that crashes on its new configuration therefore does
 * not appear healthy.
 */
export type ProgramHealth = ObjectMirror<{ readonly revision: number; readonly fault: string | null }>;

export const PROGRAM_HEALTH_OBJECTS = {
  kind: "app-health",
  limit: 1_000,
  read: ({ revision, body }: { revision: number; body: Uint8Array }) => ({
    revision,
    fault: parseFault(body),
  }),
};

/** Returns a problem for each program whose health report is negative or outdated. Skips programs not in `programs`, which may have been uninstalled. */
export function findProgramProblems(
  health: ProgramHealth | null,
  programs: () => JsonObject,
  outdated: OutdatedHealth,
): readonly Problem[] {
  return [...(health?.all ?? [])].flatMap(([program, { revision, fault }]): readonly Problem[] => {
    const why = outdated[program] === revision ? UNCONFIRMED : fault;
    if (why === null || !Object.hasOwn(programs(), program)) return [];
    return [
      changeProblem(
        why === fault ? "an-app-is-unhealthy" : "an-app-has-not-confirmed",
        `apps/${program}`,
        why,
      ),
    ];
  });
}

/** Returns the health reports that are outdated after the site's program configurations change from `before` to `after`. */
export function outdateHealth(
  health: ProgramHealth,
  before: JsonObject,
  after: JsonObject,
  outdated: OutdatedHealth,
): OutdatedHealth {
  const isChanged = (program: string): boolean =>
    JSON.stringify(before[program]) !== JSON.stringify(after[program]);
  const revisions = [...(health.all ?? [])].map(([program, { revision }]) => [program, revision] as const);
  return Object.fromEntries(
    revisions.filter(([program, revision]) => isChanged(program) || outdated[program] === revision),
  );
}

/** Null if the program is healthy. */
function parseFault(body: Uint8Array): string | null {
  const { ok, reason } = parseJsonObject(body) ?? {};
  if (typeof ok !== "boolean") return UNREADABLE;
  return ok ? null : (typeof reason === "string" ? reason : "no reason given").slice(0, REASON_LENGTH_MAX);
}
