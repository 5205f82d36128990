import { t } from "tap";
import type { Backup } from "../../../agent/protocol/backups/backup.ts";
import { backupsUntil, parseBackupTime } from "../../../agent/services/backup/restore-request.ts";

function arrived(time: string, isSuspect = false): Backup {
  const arrivedMs = Date.parse(`2027-01-04T${time}Z`);
  return { id: time, repository: "1", arrivedMs, takenMs: 0, isSuspect, cluster: "", parts: [] };
}

t.test("backupsUntil() takes a suspect backup only at its own second", async (t) => {
  const backups = [arrived("05:00:00.500"), arrived("04:00:00.500", true), arrived("03:00:00.500")];
  const idsAt = (time: string) =>
    backupsUntil(backups, parseBackupTime(`2027-01-04T${time}Z`) ?? NaN).map(({ id }) => id);
  t.strictSame(idsAt("02:59:59"), []);
  t.strictSame(idsAt("03:00:00"), ["03:00:00.500"]);
  t.strictSame(idsAt("04:00:00"), ["04:00:00.500", "03:00:00.500"]);
  t.strictSame(idsAt("04:00:01"), ["03:00:00.500"]);
  t.strictSame(idsAt("06:00"), ["05:00:00.500", "03:00:00.500"]);
});

t.test("parseBackupTime() takes nothing that could be a file's name, or has no time zone", async (t) => {
  for (const text of ["latest", "2027-01-04", "2027-01-04T03:00:00", "2027-13-04T03:00Z", "shop 1"])
    t.equal(parseBackupTime(text), null, text);
  t.equal(parseBackupTime("2027-01-04T04:00+01:00"), parseBackupTime("2027-01-04T03:00:00Z"));
});
