import { t } from "tap";
import type { Backup } from "../../../agent/protocol/backups/backup.ts";
import {
  combinePolicies,
  parseClaimPolicy,
} from "../../../agent/services/kubernetes/node/volumes/claim-policy.ts";
import {
  copiesLeft,
  findLastBackup,
  groupVolumes,
  sourceIn,
} from "../../../agent/services/kubernetes/node/volumes/replacement.ts";
import {
  findLeftCopies,
  findReasonToStay,
} from "../../../agent/services/kubernetes/node/volumes/volume-report.ts";

t.test("parseClaimPolicy() falls back to the default of an invalid annotation, and says so", async (t) => {
  const defaults = {
    isBackedUp: true,
    intervalMs: null,
    pauseMsMax: null,
    restoreAfterMs: null,
    faults: [],
  };
  t.strictSame(parseClaimPolicy(), defaults);
  t.strictSame(
    parseClaimPolicy({
      "trivet/backup-interval": "15m",
      "trivet/restore-after": "2m",
      "trivet/backup-pause": "1m",
    }),
    {
      ...defaults,
      intervalMs: 900_000,
      restoreAfterMs: 120_000,
      pauseMsMax: 60_000,
    },
  );
  t.strictSame(parseClaimPolicy({ "trivet/backup-interval": "off" }), { ...defaults, isBackedUp: false });
  t.strictSame(parseClaimPolicy({ "trivet/backup-interval": "1s", "trivet/restore-after": "120" }), {
    ...defaults,
    faults: [
      'trivet/backup-interval must be "off" or a duration from 1m to 365d',
      "trivet/restore-after must be a duration from 1s to 365d",
    ],
  });
});

t.test("groupVolumes() keeps together what one pod needs", async (t) => {
  const volumes = ["a/data", "a/wal", "a/other", "a/shared", "a/idle-1", "a/idle-2", "b/idle"].map(
    (claim) => ({ name: claim, claim, nodeId: "one" }),
  );
  const pods = [["a/data", "a/shared"], ["a/wal", "a/shared"], ["a/other"]];
  t.strictSame(
    groupVolumes([...volumes, { name: "a/far", claim: "a/far", nodeId: "two" }], pods)
      .map((group) => group.map(({ name }) => name).join(" "))
      .sort(),
    ["a/data a/shared a/wal", "a/far", "a/idle-1 a/idle-2", "a/other", "b/idle"],
  );
});

t.test("findLastBackup() follows the copy, and never picks a suspect backup", async (t) => {
  const backupOf = (id: string, name: string, isSuspect = false): Backup => ({
    id,
    isSuspect,
    repository: "r",
    arrivedMs: 0,
    takenMs: 0,
    cluster: "",
    parts: [{ name, bytes: 1, claim: "shop/data" }],
  });
  const forged = backupOf("3", "old", true);
  const discarded = backupOf("2", "old");
  const restored = backupOf("1", "old");
  const backups = [forged, discarded, restored];
  const from = (backup: Backup) => ({
    source: sourceIn(backup, () => true) ?? ({ kind: "empty" } as const),
    atMs: 0,
  });
  t.match(findLastBackup(backups, { copy: "old", origin: null }), { id: "2" });
  t.match(findLastBackup(backups, { copy: "new", origin: from(restored) }), { id: "1" });
  t.match(findLastBackup([backupOf("4", "new"), ...backups], { copy: "new", origin: from(restored) }), {
    id: "4",
  });
  t.equal(findLastBackup(backups, { copy: "new", origin: from(forged) }), null);
  t.equal(findLastBackup(backups, { copy: "new", origin: { source: { kind: "empty" }, atMs: 0 } }), null);
});

t.test("a claim's annotations do not weaken the backups of the pod's other claims", async (t) => {
  const combine = (...all: readonly Record<string, string>[]) =>
    combinePolicies(all.map(parseClaimPolicy), 60_000);
  t.strictSame(combine({}, { "trivet/backup-interval": "30d" }), { intervalMs: 60_000, pauseMsMax: 10_000 });
  t.match(combine({}, { "trivet/backup-pause": "1s" }), { pauseMsMax: 1_000 });
  t.match(combine({}, { "trivet/backup-pause": "1m" }), { pauseMsMax: 60_000 });
});

const VOLUME = {
  name: "pvc-1",
  copy: "pvc-1",
  claim: "shop/data",
  nodeId: "removed",
  origin: null,
  isDue: false,
  createdMs: 0,
  restoreAfterMs: null,
};

t.test(
  "the copy on a removed box is reported while that box runs, also after further restores",
  async (t) => {
    const move = (volume, nodeId: string, copy: string) => {
      const origin = { source: { kind: "empty" }, atMs: 0, left: copiesLeft(volume, nodeId) };
      return { ...volume, nodeId, copy, origin };
    };
    const report = (volume, heard: readonly string[]) => {
      const view = { roster: { boxes: { one: {}, two: {} } }, volumes: [volume] } as never;
      return findLeftCopies(view, heard).map(({ text }) => text);
    };
    const expected = [
      "The removed box removed is running, and keeps a copy of shop/data in /var/lib/trivet-kubernetes/volumes/pvc-1.",
    ];
    const restored = move(VOLUME, "one", "pvc-1-a");
    for (const volume of [VOLUME, restored, move(restored, "two", "pvc-1-b")]) {
      t.strictSame(report(volume, ["removed", "one"]), expected);
      t.strictSame(report(volume, []), []);
    }
  },
);

t.test(
  "a box that would leave during a volume's switch is told to wait, not to delete the claim",
  async (t) => {
    const volumes = [{ ...VOLUME, nodeId: "one" }];
    const item = { claim: "shop/data", from: "pvc-1", to: "pvc-1-a", source: null, saved: {} as never };
    const replacements = [
      { name: "pvc-1", cause: "request" as const, nodeId: "two", obstacle: null, items: [item] },
    ];
    for (const nodeId of ["one", "two"])
      t.match(
        findReasonToStay({ volumes, replacements }, nodeId, []),
        /another copy: shop\/data\. Try again/,
      );
    t.equal(findReasonToStay({ volumes, replacements }, "three", []), null);
    t.match(findReasonToStay({ volumes, replacements: [] }, "one", []), /not backed up: shop\/data\./);
    t.equal(findReasonToStay({ volumes, replacements: [] }, "one", ["pvc-1"]), null);
  },
);
