import { type Test, t } from "tap";
import { formatBackupTime } from "../../../agent/protocol/backups/backup.ts";
import { eventually } from "../kubernetes/shop.ts";
import { listOf, podSpecOf, workloadOf } from "../kubernetes/workloads.ts";
import { atSite, openScene, QUICKLY } from "./scene.ts";

const CLAIM = "notes/data-notes-0";
/** This pod ignores SIGTERM. So a restore stays at the step at which the claim has no PersistentVolume, until the test ends the pod. */
const STUBBORN = podSpecOf(
  "until [ -e /tmp/end ]; do sleep 1; done",
  { volumeMounts: [{ name: "data", mountPath: "/data" }] },
  { terminationGracePeriodSeconds: 3_600 },
);

t.test("a person can change a restore that is stuck after it has deleted the PersistentVolume", async (t) => {
  const { office, box } = await openScene(t, ["shop-1"]);
  const desk = atSite(t, office);
  const spec = { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "10Mi" } } };
  const volumeClaimTemplates = [{ metadata: { name: "data" }, spec }];
  await office.write({
    "notes.json": listOf(workloadOf("StatefulSet", "notes", STUBBORN, { volumeClaimTemplates })),
  });
  await office.run("app deploy notes.json", ...QUICKLY);
  const sh = (script: string) =>
    eventually(script, () => box.kubectl("exec --namespace=notes notes-0 -- sh -ec", script));
  await sh("echo first > /data/note");
  await desk("backup create");
  const restore = `--site 0421 restore ${formatBackupTime(Date.now())} --app notes --no-backup --yes`;
  await sh("echo second > /data/note");

  /** Runs `trivet volume COMMAND` while a restore is stuck. Resolves with the note that the next pod finds. */
  const overrule = async (t: Test, command: string): Promise<string> => {
    const readPod = "get --namespace=notes pod notes-0 -o jsonpath={.metadata.uid}";
    const uid = await box.kubectl(readPod);
    const restoring = office.try(restore);
    await box.untilShown("get --namespace=notes pods", /Terminating/);
    t.equal(await box.kubectl("get pv -o name"), "");
    t.match(await office.try(`--site 0421 volume ${command} --yes --timeout 1s`), {
      stderr: /which the site still works on/,
    });
    await box.kubectl("exec --namespace=notes notes-0 -- touch /tmp/end");
    t.match(await restoring, { code: 1, stderr: `${CLAIM} was not restored` });
    await box.untilShown(readPod, RegExp(`^(?!${uid}).`));
    return sh("cat /data/note || true");
  };

  await t.test("volume use keeps the present data", async (t) => {
    const [{ copy }] = JSON.parse(await desk("volume list --json")).volumes;
    t.equal(await overrule(t, `use ${copy}`), "second");
  });

  await t.test("volume reset gives the claim an empty volume", async (t) => {
    t.equal(await overrule(t, `reset ${CLAIM}`), "");
  });
});
