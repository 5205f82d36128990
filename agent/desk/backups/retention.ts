import { UNIT_MS } from "../../core/config/duration.ts";
import type { Backup, BackupPart } from "../../protocol/backups/backup.ts";

/**
 * Decides which backups stay. It goes only by the time of arrival, and keeps the first backup of each period, not the last. So no later
 * backup can push out an earlier one, whether it comes from a thief's flood or from a rebuilt site that is still empty.
 */

export const YEAR_MS = 366 * UNIT_MS.d;

/** Each rule keeps one backup for each value of `slot`, until it is `ageMsMax` old. A series is one part in one cluster. */
const RULES: readonly {
  readonly ageMsMax: number;
  readonly keeps: "first" | "last";
  readonly isOnlyForReplaced?: true;
  slot(backup: Backup, part: BackupPart): string;
}[] = [
  { ageMsMax: UNIT_MS.d, keeps: "first", slot: ({ id }) => id },
  { ageMsMax: 3 * UNIT_MS.d, keeps: "first", slot: seriesIn("YYYY-MM-DDTHH") },
  { ageMsMax: 31 * UNIT_MS.d, keeps: "first", slot: seriesIn("YYYY-MM-DD") },
  { ageMsMax: YEAR_MS, keeps: "first", slot: seriesIn("YYYY-MM") },
  // This is the last state of a lost cluster, of a volume before it was replaced, and of a site before a theft.
  { ageMsMax: YEAR_MS, keeps: "last", slot: seriesIn("") },
  // These undo a restore.
  { ageMsMax: YEAR_MS, keeps: "first", isOnlyForReplaced: true, slot: ({ id }) => id },
  // The desk cannot tell whether a claim still exists.
  { ageMsMax: Infinity, keeps: "last", slot: (_, { claim }) => claim ?? "" },
];

/** `period` shows how much of an ISO time, in UTC, identifies the period. */
function seriesIn(period: string) {
  return ({ repository, cluster, arrivedMs }: Backup, { name }: BackupPart): string =>
    [repository, cluster, name, new Date(arrivedMs).toISOString().slice(0, period.length)].join();
}

/** Returns those of one site's backups that stay. Ages count from its last arrival, so a site that sends nothing more loses nothing. */
export function selectKept(backups: readonly Backup[], nowMs: number): ReadonlySet<Backup> {
  const inOrder = backups.toSorted((a, b) => a.arrivedMs - b.arrivedMs);
  const endMs = Math.min(nowMs, inOrder.at(-1)?.arrivedMs ?? nowMs);
  return new Set(
    RULES.flatMap(({ ageMsMax, keeps, isOnlyForReplaced, slot }) => {
      const covered = inOrder.filter(({ isReplaced }) => isReplaced || !isOnlyForReplaced);
      // A later entry of a map replaces an earlier one.
      const entries = (keeps === "last" ? covered : covered.toReversed()).flatMap((backup) =>
        backup.parts.map((part) => [slot(backup, part), backup] as const),
      );
      return [...new Map(entries).values()].filter(({ arrivedMs }) => endMs - arrivedMs <= ageMsMax);
    }),
  );
}
