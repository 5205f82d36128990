import { t } from "tap";
import { writeBusyboxImage } from "../kubernetes/images.ts";
import { eventually, stepsOf } from "../kubernetes/shop.ts";
import { openScene, QUICKLY } from "./scene.ts";

const IMAGE = "shop.example/db:1";
const HOOK = "annotations: { helm.sh/hook: 'pre-install,pre-upgrade' }";
const RBAC = "rbac.authorization.k8s.io";

const pods = (name: string, more = "") => `
  selector: { matchLabels: { app: ${name} } }
  template:
    metadata: { labels: { app: ${name} } }
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{ name: ${name}, image: "${IMAGE}", command: [sleep, "9999"], ${more} }]`;

/** It has what real charts have: a Secret that is a hook, a role, a StatefulSet, and a migration that runs only in an upgrade. */
const TEMPLATE = `
{ apiVersion: v1, kind: Secret, metadata: { name: db, ${HOOK} }, stringData: { WORD: {{ .Values.word }} } }
---
{ apiVersion: ${RBAC}/v1, kind: Role, metadata: { name: db }, rules: [{ apiGroups: [""], resources: [pods], verbs: [get] }] }
---
{ apiVersion: ${RBAC}/v1, kind: RoleBinding, metadata: { name: db }, roleRef: { apiGroup: ${RBAC}, kind: Role, name: db } }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  {{- with .Values.strategy }}
  strategy: { type: {{ . }} }
  {{- end }}${pods("web", 'envFrom: [{ secretRef: { name: db } }, { secretRef: { name: "trivet-access-writer" } }]')}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: db }
spec:${pods("db", "volumeMounts: [{ name: data, mountPath: /data }]")}
  volumeClaimTemplates: [{ metadata: { name: data }, spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Mi } } } }]
{{- if .Release.IsUpgrade }}
---
apiVersion: batch/v1
kind: Job
metadata: { name: migrate, annotations: { helm.sh/hook: pre-upgrade } }
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 0
  template: { spec: { restartPolicy: Never, containers: [{ name: migrate, image: "${IMAGE}", command: [sh, -c, "{{ .Values.migration }}"] }] } }
{{- end }}
{{- if .Values.forbidden }}
---
{ apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, metadata: { name: x, ${HOOK} }, driverName: x, parameters: { a: b } }
{{- end }}
`;

t.test("awkward releases end as they should", async (t) => {
  const { office, box } = await openScene(t, ["shop-1"]);
  const team = await office.hireTeam("db", "--role=writer");
  await team.write({
    "db/Chart.yaml": "{ apiVersion: v2, name: db, version: 1.0.0 }",
    "db/values.yaml": "{ word: good, migration: exit 0 }",
    "db/templates/db.yaml": TEMPLATE,
  });
  writeBusyboxImage(team.path("db.tar"), IMAGE, "1");
  const line = `app deploy db db.tar ${QUICKLY.join(" ")}`;
  const kubectl = (words: string) => box.kubectl(`--namespace=db ${words}`);
  const untilWord = (word: string) =>
    box.untilShown("--namespace=db exec deploy/web -- env", new RegExp(`WORD=${word}`));
  const step = stepsOf(t);

  await step("a rollback restores a Secret that is a hook, and the strategy can change", async () => {
    await team.run(line);
    await team.run(line, "--set=word=bad,strategy=Recreate");
    await untilWord("bad");
    await team.run("app rollback db");
    await untilWord("good");
  });

  await step("a failed Job counts, although it asks to be deleted at once", async (t) => {
    const stderr = /At 0421: Job migrate has failed/;
    t.match(await team.try(line, "--set=migration=exit 1"), { code: 1, stderr });
  });

  await step("a command that was interrupted in its last step still undoes the release", async (t) => {
    await team.write({ "failing.yaml": "migration: sleep 5; exit 1" });
    const stops: (() => unknown)[] = [];
    team.start({ teardown: (stop) => void stops.push(stop) }, `${line} --values=failing.yaml`);
    await team.until("app status db", /rolling out.*^0421 +installing/ms);
    for (const stop of stops) await stop();
    await team.until("app status db", /^0421 +failed/m);
    t.match(await team.try(line, "--values=failing.yaml"), { code: 1, stderr: /^Continuing.*undo/s });
    await team.until("app status db", /^0421 +ready +3/m);
  });

  await step("a hook that the team may not create does not block the next release", async (t) => {
    t.match(await team.try(line, "--set=forbidden=1"), {
      code: 1,
      stderr: /refuses the VolumeAttributesClass/,
    });
    await team.run(line, "--set=word=next");
  });

  await step("a restore names the upgrade hooks, and runs them again", async (t) => {
    await team.run(line, "--set=migration=sleep 1");
    const before = await kubectl("get job migrate --output=jsonpath={.metadata.uid}");
    const [time] = /^\S+Z/m.exec(await office.run("--site 0421 backup create")) ?? [];
    t.match(await office.try(`--site 0421 restore ${time}`), { stderr: /run again: Job migrate of db/ });
    await office.run(`--site 0421 restore ${time} --yes`);
    await box.untilShown(
      "--namespace=db get job migrate --output=jsonpath={.metadata.uid}",
      new RegExp(`^(?!${before}).`),
    );
  });

  await step("a StatefulSet does not come back with an empty volume", async (t) => {
    await team.until("app status db", /^0421 +ready/m);
    await kubectl("delete namespace db");
    await team.until("app status db", /^0421 +unhealthy .* the claim data-db-0 is gone/m);
    t.equal(await kubectl("get statefulsets,pvc --output=name"), "");
    await team.run("app retry db");
  });

  await step("a lower role revokes the token, even if the team has hidden its Secret", async (t) => {
    const hasToken = async () => (await office.run("--site 0421 token list")).includes("app.db.writer");
    t.ok(await hasToken());
    await kubectl("label secret trivet-access-writer trivet.local/app-");
    await office.run("app key db --role none");
    await eventually("the token is gone", async () => !(await hasToken()));
  });
});
