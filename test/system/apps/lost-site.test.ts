import { randomBytes } from "node:crypto";
import { appendFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { BUSYBOX } from "../kubernetes/images.ts";
import { type Box, eventually, stepsOf } from "../kubernetes/shop.ts";
import { listOf, podSpecOf, workloadOf } from "../kubernetes/workloads.ts";
import { prepareScene, QUICKLY } from "./scene.ts";

const PORT = 30_080;

/** The app answers with its release and the note in its volume. Only release 1 has the ConfigMap `old`. */
function notesApp(release: number): string {
  const script = `mkdir /www; httpd -p 8080 -h /www
    while :; do echo ${release} $(cat /data/note || echo empty) > /www/index.html; sleep 1; done`;
  return `
apiVersion: apps/v1
kind: Deployment
metadata: { name: notes }
spec:
  strategy: { type: Recreate }
  selector: { matchLabels: { app: notes } }
  template:
    metadata: { labels: { app: notes } }
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{ name: data, persistentVolumeClaim: { claimName: data } }]
      containers:
        - name: notes
          image: ${BUSYBOX}
          command: [sh, -c, ${JSON.stringify(script)}]
          volumeMounts: [{ name: data, mountPath: /data }]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: data }
spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 10Mi } } }
---
apiVersion: v1
kind: Service
metadata: { name: notes }
spec: { type: NodePort, selector: { app: notes }, ports: [{ port: 8080, nodePort: ${PORT} }] }
---
{ apiVersion: v1, kind: ConfigMap, metadata: { name: ${release === 1 ? "old" : "new"} } }
`;
}

t.test("a site is restored from the desk", async (t) => {
  // One of the new boxes has the name of an old one.
  const names = ["shop-1", "shop-2", "shop-3", "shop-4", "shop-1", "shop-5", "shop-6"];
  const { shop, office, boot } = await prepareScene(t, names, "0421");
  const [one, two, three, spare, ...fresh] = shop.boxes as [Box, Box, Box, Box, Box, Box, Box];
  const step = stepsOf(t);
  const atSite = async (line: string, ...more: readonly string[]): Promise<string> => {
    const output = await office.run(`--site 0421 ${line}`, ...more);
    t.comment(`$ trivet --site 0421 ${line}\n${output}`);
    return output;
  };
  const deploy = async (release: number): Promise<void> => {
    await office.write({ "notes.yaml": notesApp(release) });
    await office.run("app deploy notes.yaml", ...QUICKLY);
  };
  const untilAnswer = (box: Box, wanted: string) =>
    eventually(`the app answers ${wanted}`, async () => {
      const answer = await shop.customer.ask(`http://${box.address}:${PORT}/`, { timeoutMs: 5_000 });
      if (answer.trim() !== wanted) throw new Error(answer);
      return true;
    });
  const writeNote = (note: string) =>
    one.kubectl("-n notes exec deployment/notes -- sh -c", `echo ${note} > /data/note`);
  const sell = (box: Box, cents: number) => box.trivet("sql", `INSERT INTO sale (cents) VALUES (${cents})`);
  const SUM = "SELECT 'sum ' || sum(cents) FROM sale";
  const untilSum = (cents: number) =>
    eventually(`head office has ${cents} cents`, async () =>
      (await office.run("fleet sql --file office.db", SUM)).includes(`sum ${cents}\n`),
    );
  const untilPruned = (box: Box) => box.untilShown("-n notes get configmaps -o name", /crt\nconfigmap\/new$/);
  const nodesAt = async (box: Box) =>
    (await box.kubectl("get nodes -o jsonpath={..metadata.name}")).split(" ");
  let time = "";
  office.start(t, "fleet collect --into office.db");

  await step("one command backs up the database and the volume", async (t) => {
    await appendFile(office.path("fleet.yaml"), "settings: { capture: [sale] }\n");
    await office.run("fleet publish");
    for (const box of [one, two, three]) boot(box);
    await one.untilHealthy(3);
    await one.trivet("sql", "CREATE TABLE sale (id INTEGER PRIMARY KEY, cents INTEGER)");
    await office.until("fleet status 0421", /boxes +3\n/);
    await deploy(1);
    await writeNote("first");
    await one.kubectl("create secret generic pin --from-literal=pin=4711");
    await one.trivet("addon", "disable", "metrics");
    await sell(one, 100);
    const made = await atSite("backup create");
    t.match(made, /database/);
    t.match(made, /notes\/data/);
    time = made.match(/^\S+Z/gm)?.at(-1) ?? "";
    t.notMatch(await one.trivet("status"), /recovery key/);
  });

  await step("--app restores a volume, and nothing else", async (t) => {
    await writeNote("second");
    await sell(one, 20);
    await untilAnswer(one, "1 second");
    t.match(await atSite(`restore ${time} --app notes --yes`), /^Restored the volume notes\/data from/);
    await untilAnswer(one, "1 first");
    t.match(await one.trivet("sql", SUM), "sum 120");
  });

  await step("a restore of Kubernetes' objects leaves the volumes as they are", async (t) => {
    // Since the backup, `notes` has moved to another copy, and `late` has appeared with a claim that it owns.
    await writeNote("third");
    const spec = { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "10Mi" } } };
    const pod = podSpecOf("sleep 9999", { volumeMounts: [{ name: "data", mountPath: "/data" }] });
    const late = workloadOf("StatefulSet", "late", pod, {
      volumeClaimTemplates: [{ metadata: { name: "data" }, spec }],
      persistentVolumeClaimRetentionPolicy: { whenDeleted: "Delete" },
    });
    await office.write({ "late.json": listOf(late) });
    await office.run("app deploy late.json", ...QUICKLY);
    const uid = await one.kubectl("-n late get pod late-0 -o jsonpath={.metadata.uid}");
    await one.kubectl("-n late exec late-0 -- sh -c", "echo kept > /data/note");
    const volumes = await atSite("volume list");
    await atSite(`restore ${time} --only etcd --yes`);
    await one.untilShown("-n late get pod late-0 -o jsonpath={.metadata.uid}", RegExp(`^(?!${uid}).`));
    t.equal(await eventually("the note", () => one.kubectl("-n late exec late-0 -- cat /data/note")), "kept");
    await untilAnswer(one, "1 third");
    t.equal(await atSite("volume list"), volumes);
    await writeNote("first");
    await office.run("app remove late");
  });

  await step("Kubernetes from before a release and a box swap catches up", async (t) => {
    const before = (await atSite("backup create")).match(/^\S+Z/gm)?.at(-1);
    await deploy(2);
    const used = await one.kubectl("-n notes get pods -o jsonpath={..nodeName}");
    const swapped = used.includes(three.name) ? two : three;
    await swapped.cutPower();
    await eventually("the box is removed", () => one.trivet("node", "remove", swapped.name));
    boot(spare);
    await spare.untilHealthy(3);
    await office.until("--site 0421 status", /^HA: yes/);
    await atSite(`restore ${before} --only etcd --yes`);
    t.notOk((await nodesAt(one)).includes(swapped.name));
    await untilPruned(one);
    await one.untilShown("-n notes get deployment notes -o yaml", /echo 2/);
    await untilAnswer(one, "2 first");
    await one.untilHealthy(3);
    await untilSum(120);
  });

  await step("three new boxes and one command bring everything back", async (t) => {
    const [box] = fresh;
    await Promise.all([one, two, three, spare].map((each) => each.cutPower()));
    await writeFile(join(shop.directory, "key"), randomBytes(32).toString("hex"));
    for (const each of fresh) boot(each);
    await box.untilHealthy(3);
    await untilAnswer(box, "2 empty");
    await atSite("backup list");
    t.match(
      await atSite(`restore ${time} --all --yes`),
      /etcd keys\.\nRestored \d+ objects?, .*\nRestored the volume notes\/data/,
    );
    t.match(await box.trivet("sql", SUM), "sum 100");
    for (const each of fresh)
      await each.untilShown("get secret pin -o jsonpath={.data.pin}", RegExp(btoa("4711")));
    await untilAnswer(box, "2 first");
    await untilPruned(box);
    await box.untilHealthy(3);
    t.strictSame(await nodesAt(box), ["shop-1", "shop-5", "shop-6"]);
    t.notMatch(await box.trivet("status"), /Add-ons:.*metrics/);
    await sell(box, 3);
    await untilSum(123);
    await office.until("app status notes", /^0421 +ready +2/m);
  });
});
