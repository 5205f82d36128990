import { existsSync, readdirSync } from "node:fs";
import { join } from "node:path";
import { type Test, t } from "tap";
import { formatBackupTime } from "../../../agent/protocol/backups/backup.ts";
import { VOLUMES_DIRECTORY } from "../../../agent/services/kubernetes/box-layout.ts";
import { Volume } from "../box/volume.ts";
import { eventually, stepsOf } from "../kubernetes/shop.ts";
import { listOf, podSpecOf, workloadOf } from "../kubernetes/workloads.ts";
import { atSite, prepareScene, QUICKLY } from "./scene.ts";

const BYTES_PER_S = 2_000_000;
const MB = 1_000_000;
/** It appends each line to both volumes in turn, so at any one moment they differ by at most a line. It says what it found at its start. */
const LEDGER = `
  touch /data/log /wal/log; echo $(($(wc -l < /wal/log) - $(wc -l < /data/log))) > /tmp/gap; cp /wal/log /data/log
  while :; do echo line >> /wal/log; echo line >> /data/log; usleep 2000; done`;

t.test("a fault during a backup or a restore of a volume loses nothing", async (t) => {
  const { office, box, boot, countBytes } = await prepareScene(t, ["shop-1"], "0421");
  const disk = await Volume.create(1_536);
  const step = stepsOf(t);
  const desk = atSite(t, office);
  try {
    box.bootScript = `mkdir -p ${VOLUMES_DIRECTORY}; mount --bind ${disk.path} ${VOLUMES_DIRECTORY}`;
    const start = async () => {
      boot(box, BYTES_PER_S);
      await box.untilHealthy(1);
      await office.until("--site 0421 volume list", /CLAIM|no volumes/);
    };
    await start();
    const names = ["data", "wal"];
    const spec = { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "1Gi" } } };
    const pod = podSpecOf(LEDGER, { volumeMounts: names.map((name) => ({ name, mountPath: `/${name}` })) });
    const volumeClaimTemplates = names.map((name) => ({ metadata: { name }, spec }));
    await office.write({
      "ledger.json": listOf(workloadOf("StatefulSet", "ledger", pod, { volumeClaimTemplates })),
    });
    await office.run("app deploy ledger.json", ...QUICKLY);
    const sh = (script: string) =>
      eventually(script, async () => box.kubectl("exec --namespace=ledger ledger-0 -- sh -ec", script));
    const restoreNow = () => `restore ${formatBackupTime(Date.now())} --app ledger --no-backup --yes`;
    const untilReplaced = () =>
      office.until("--site 0421 volume list", /^(?!.*(?:waiting|being set up)).*CLAIM/s);
    const cutPowerAfter = async (bytes: number) => {
      const before = await countBytes();
      await eventually("the transfer is under way", async () => (await countBytes()) > before + bytes);
      await box.cutPower();
    };

    await step("a pod's volumes are saved at one moment, and no link is followed", async (t) => {
      await sh(
        "ln -s /etc /data/host; echo first > /data/note; chown 12:34 /data/note; chmod 640 /data/note",
      );
      await desk("backup create");
      await sh("echo second > /data/note");
      await desk(restoreNow());
      t.equal(
        await sh("cat /data/note; stat -c '%u:%g %a' /data/note; readlink /data/host"),
        "first\n12:34 640\n/etc",
      );
      t.match(await sh("cat /tmp/gap"), /^[01]$/);
    });

    await step("a pause that is too long ends, and is reported", async (t) => {
      const annotate = (change: string) => box.kubectl(`annotate --namespace=ledger pvc --all ${change}`);
      await annotate("trivet/backup-pause=1ms");
      t.match(await office.try("--site 0421 backup create"), {
        code: 1,
        stderr: /needs a pause of over 1ms/,
      });
      t.equal(await sh("a=$(wc -l < /wal/log); sleep 1; [ $(wc -l < /wal/log) -gt $a ]; echo runs"), "runs");
      await annotate("trivet/backup-pause-");
    });

    const sum = await sh("head -c 30000000 /dev/urandom > /data/photo; sync; md5sum /data/photo");
    await step("a power cut during a backup", async (t) => {
      const interrupted = office.try("--site 0421 backup create");
      await cutPowerAfter(10 * MB);
      await start();
      await interrupted;
      t.equal(await sh("md5sum /data/photo"), sum);
      await desk("backup create");
    });

    await step("a full disk during a backup", async (t) => {
      await sh("head -c 60000000 /dev/zero > /data/more");
      await disk.fill(350 * MB);
      t.match(await office.try("--site 0421 backup create"), { code: 1, stderr: /no room for a copy/ });
      t.ok((await disk.freeBytes()) > 300 * MB, "the backup has left the disk's reserve alone");
      await disk.empty();
    });

    await step("a sparse file that is larger than the disk", async (t) => {
      await sh("truncate -s 3000000000 /data/holes");
      t.match(await office.try("--site 0421 backup create"), { code: 1, stderr: /needs 3\d{3} MB/ });
      await sh("rm /data/holes");
    });

    await step("a disk that fills up during a restore", async (t) => {
      office.start(t, `--site 0421 ${restoreNow()}`);
      await eventually("the download has begun", async () => existsSync(join(disk.path, ".restoring/data")));
      await disk.fill(100 * MB);
      const shown = await office.until("--site 0421 volume list", /waiting: .*no room/);
      t.equal(
        await sh("md5sum /data/photo; ls /data/more"),
        `${sum}\n/data/more`,
        "the app still has its data",
      );
      await desk(`volume use ${/pvc-\S+(?= +waiting)/.exec(shown)?.[0]} --yes`);
      await untilReplaced();
      await disk.empty();
    });

    await step("a power cut during a restore", async (t) => {
      office.start(t, `--site 0421 ${restoreNow()}`);
      await cutPowerAfter(10 * MB);
      await start();
      await office.until("--site 0421 volume list", /being set up|waiting/);
      await untilReplaced();
      t.equal(await sh("[ ! -e /data/more ]; md5sum /data/photo"), sum, "the restore has gone on by itself");
      const kept = readdirSync(disk.path).filter((copy) => existsSync(join(disk.path, copy, "more")));
      await office.until("--site 0421 volume list", RegExp(`${kept[0]} +set aside`));
    });

    const keepCopyOnTightDisk = async (t: Test) => {
      await desk("backup create");
      // Above the disk's reserve, that leaves enough room to keep the staged copy, but not for a second one of its size.
      await disk.fill(720 * MB);
      t.ok(
        readdirSync(join(disk.path, ".staging")).some((copy) =>
          existsSync(join(disk.path, ".staging", copy, "more")),
        ),
        "the staged copy is kept",
      );
    };
    await step("a staged copy gives way to another volume's backup", async (t) => {
      const idle = podSpecOf("exec sleep 86400", { volumeMounts: [{ name: "data", mountPath: "/data" }] });
      await office.write({
        "notes.json": listOf(
          workloadOf("StatefulSet", "notes", idle, {
            volumeClaimTemplates: volumeClaimTemplates.slice(0, 1),
          }),
        ),
      });
      await office.run("app deploy notes.json", ...QUICKLY);
      const resize = (bytes: number) =>
        eventually("the file has its size", async () =>
          box.kubectl(`exec --namespace=notes notes-0 -- truncate -s ${bytes} /data/holes`),
        );
      await sh(`yes $(seq 200) | head -c ${350 * MB} > /data/more; sync`);
      await keepCopyOnTightDisk(t);
      await resize(400 * MB);
      await desk("backup create");
      await resize(0);
      await disk.empty();
    });

    await step("a staged copy gives way to a restore", async (t) => {
      await keepCopyOnTightDisk(t);
      await sh("echo third > /data/note");
      office.start(t, `--site 0421 ${restoreNow()}`);
      await eventually("the restore has ended", async () => (await sh("cat /data/note")) === "first");
    });
  } finally {
    await box.cutPower();
    await disk.end();
  }
});
