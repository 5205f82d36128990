import type { Loaded } from "../../core/datastore/sql-service.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import {
  type Backup,
  formatBackupTime,
  holdsDatabase,
  type RestoredVolume,
} from "../../protocol/backups/backup.ts";

/** What a restore by time means. The command uses this to warn the person, and the site to do the work. */

export interface RestoreRequest {
  /** The last millisecond, as a Unix time, of the second that the person has named. */
  readonly untilMs: number;
  readonly parts: readonly ("sql" | "etcd" | "objects" | "volumes")[];
  /** The namespace whose volumes are restored, or null for all. */
  readonly namespace: string | null;
  /** Whether the present database is backed up before it is replaced. */
  readonly keepsPresent: boolean;
  /** Whether the apps then run their upgrade hooks again. */
  readonly runsHooks: boolean;
}

export interface Restored extends Loaded {
  /** The backup of the database, or null if only volumes were restored. */
  readonly backup: Backup | null;
  /** The backup of the database as it was just before, or null if none was to be made. */
  readonly previous: Backup | null;
  readonly volumes: readonly RestoredVolume[];
}

/** Returns `untilMs` for a time such as `2027-01-04T03:00:12Z`, or null for any other text. */
export function parseBackupTime(text: string): number | null {
  const atMs = /^\d{4}-\d\d-\d\dT\d\d:\d\d(?::\d\d)?(?:Z|[+-]\d\d:\d\d)$/.test(text) ? Date.parse(text) : NaN;
  // `Date.parse` takes February 30 for a day in March.
  const day = text.slice(0, 10);
  return Number.isNaN(atMs) || !new Date(day).toISOString().startsWith(day) ? null : atMs + 999;
}

/** Returns the backups that a restore may use, in the same order. A suspect one counts only if the person has named its very second. */
export function backupsUntil(backups: readonly Backup[], untilMs: number): readonly Backup[] {
  return backups.filter(
    ({ arrivedMs, isSuspect }) => arrivedMs <= untilMs && (!isSuspect || untilMs - arrivedMs < 1_000),
  );
}

/** Returns the first of `backups` that holds the database. Throws `not-found` if there is none. */
export function databaseBackupIn(backups: readonly Backup[], untilMs: number): Backup {
  const found = backups.find(holdsDatabase);
  if (found !== undefined) return found;
  throw new TrivetError(
    "not-found",
    `No backup of the database had arrived by ${formatBackupTime(untilMs)}. Take a time from trivet backup list.`,
  );
}
