import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { readFileSync, statSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { t } from "tap";
import { needPrograms } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import { type Box, eventually, Shop, stepsOf } from "./shop.ts";
import { listOf, podOf, podSpecOf } from "./workloads.ts";

needPrograms("etcdctl");

const WARNING = /#the-recovery-key-is-not-exported/;
const SECURITY = readFileSync(projectPath("docs/security.md"), "utf8");

t.test("secure defaults", async (t) => {
  const shop = await Shop.open(["shop-1", "shop-2", "shop-3", "new-1", "new-2", "new-3"]);
  t.teardown(() => shop.close());
  const old = shop.boxes.slice(0, 3);
  const fresh = shop.boxes.slice(3);
  const [one, two, three, newOne, newTwo] = shop.boxes as [Box, Box, Box, Box, Box];
  for (const box of old) box.boot("--kubernetes-audit", "on");
  await one.untilHealthy(3);
  await one.trivet("status", "--wait", "ha", "--timeout", "4m");
  const step = stepsOf(t);
  const [before, after, control] = ["before", "after", "control"].map(
    (name) => `${name}-${randomBytes(16).toString("hex")}`,
  );
  const backup = join(shop.directory, "backup.db");
  const recoveryKey = join(shop.directory, "recovery-key");
  const readSecrets = (box: Box): Promise<string> =>
    eventually("the Secrets", () =>
      box.kubectl("get secrets -o", "go-template={{range .items}}{{.data.pin | base64decode}} {{end}}"),
    );
  const untilStatus = (box: Box, wanted: RegExp, isShown = true) =>
    eventually(`status and ${wanted}`, async () => wanted.test(await box.trivet("status")) === isShown);

  await step(
    "Pod Security is baseline outside kube-system, and the role edit cannot get around it",
    async (t) => {
      const root = (namespace: string) =>
        listOf(podOf("root", podSpecOf("true", { securityContext: { privileged: true } }), { namespace }));
      const file = join(shop.directory, "edit.yaml");
      writeFileSync(file, await one.trivet("kubeconfig", "--user", "ana", "--role", "edit"));
      const edit = (words: string, input?: string) =>
        one.run(["kubectl", `--kubeconfig=${file}`, ...words.split(" ")], input);
      t.match(
        await eventually("a plain pod", () => edit("create -f -", listOf(podOf("plain", podSpecOf("true"))))),
        "created",
      );
      await t.rejects(edit("create -f -", root("default")), /violates PodSecurity "baseline/);
      t.match(await one.apply(root("kube-system")), "created");
      for (const words of [
        "create -f -",
        "exec -n kube-system root -- true",
        "get -n kube-system secrets",
        "create -n kube-system token default",
        "--as=system:serviceaccount:kube-system:daemon-set-controller get pods",
        "label namespace default pod-security.kubernetes.io/enforce=privileged",
        "delete -n trivet service sql",
      ])
        await t.rejects(edit(words, root("kube-system")), /forbidden/i, words);
      await one.kubectl("delete -n kube-system pod root");
      for (const [more, wanted] of [
        [{ volumes: [{ name: "disk", fc: { wwids: ["0-part1"] } }] }, /can mount the box's own disk/],
        [{ priorityClassName: "system-node-critical" }, /can evict the pods of all namespaces/],
      ] as const)
        await t.rejects(edit("create -f -", listOf(podOf("sly", podSpecOf("true", {}, more)))), wanted);
      for (const words of ["set selector service kubernetes app=sly", "delete service kubernetes"])
        await t.rejects(edit(words), /Only an admin/, words);
      await one.kubectl("delete service kubernetes");
      t.ok(
        await one.untilShown("get service kubernetes", /10\.43\.0\.1 /),
        "the API server can still create it",
      );
      const audit = readFileSync(join(one.directory, "log/kube-apiserver.log"), "utf8");
      t.match(audit, /"verb":"create".*"username":"ana"/, "the audit log is on");
      t.notMatch(audit, /"username":"(?:trivet|system:node)/, "and omits routine requests");
    },
  );

  await step("status warns until the recovery key is exported", async (t) => {
    await one.kubectl(`create secret generic a --from-literal=pin=${before}`);
    t.match(await two.trivet("status"), WARNING);
    await t.rejects(one.trivet("key", "export", "--recovery", join(shop.directory, "missing/key")), /ENOENT/);
    t.match(await one.trivet("status"), WARNING);
    await one.trivet("key", "export", "--recovery", recoveryKey);
    t.equal(statSync(recoveryKey).mode & 0o777, 0o600);
    await untilStatus(two, WARNING, false);
  });

  await step("Secrets survive a change of the cluster key, and a power cut right after it", async (t) => {
    const authority = () => one.run(["cat", "/run/trivet-kubernetes/kube-apiserver/authority.pem"]);
    const former = await authority();
    await three.cutPower();
    await eventually("the key is replaced", () => one.trivet("node", "remove", "--stolen", "shop-3"));
    await eventually("the CA changes", async () => (await authority()) !== former);
    await Promise.all([one.cutPower(), two.cutPower()]);
    for (const box of [one, two]) box.boot();
    await one.untilHealthy(2);
    await one.kubectl(`create secret generic b --from-literal=pin=${after}`);
    t.equal(await readSecrets(two), `${before} ${after}`);
    t.notMatch(await two.trivet("status"), WARNING);
  });

  await step("no Secret is in a data directory or a backup as plain text", async (t) => {
    await one.kubectl(`create configmap control --from-literal=pin=${control}`);
    await one.trivet("backup", "create", backup);
    const places = [backup, ...[one, two].map(({ directory }) => join(directory, "lib/trivet"))];
    const search = (text = "") =>
      places.filter(
        (place) =>
          execFileSync("sh", ["-c", 'grep -rlaF -e "$1" "$2" || true', "search", text, place]).length > 0,
      );
    t.strictSame(search(control), places, "the search finds a ConfigMap");
    for (const text of [before, after]) t.strictSame([...search(text), ...search(btoa(text ?? ""))], []);
    t.notOk(
      search(readFileSync(recoveryKey, "utf8").slice(-33, -1)).includes(backup),
      "the backup lacks the key",
    );
  });

  await step(
    "new boxes with another cluster key read a backup's Secrets with the recovery key",
    async (t) => {
      await Promise.all(old.map((box) => box.cutPower()));
      writeFileSync(join(shop.directory, "key"), randomBytes(32).toString("hex"));
      for (const box of fresh) box.boot();
      await newOne.untilHealthy(3);
      await newOne.trivet("restore", "--all", "--yes", backup);
      await untilStatus(newTwo, /Cannot read the Secrets: .*trivet key import --recovery/);
      const mistyped = join(shop.directory, "mistyped");
      writeFileSync(
        mistyped,
        readFileSync(recoveryKey, "utf8").replace(/.$/m, (digit) => (digit === "0" ? "1" : "0")),
      );
      await t.rejects(newOne.trivet("key", "import", "--recovery", mistyped), /typing error/);
      await newOne.trivet("key", "import", "--recovery", recoveryKey);
      for (const box of fresh) t.equal(await readSecrets(box), `${before} ${after}`);
      await newOne.untilHealthy(3);
      t.match(await newOne.trivet("status"), WARNING, "the new cluster's own key is not exported yet");
    },
  );

  await step("without the recovery key, the docs' command makes Kubernetes work again", async (t) => {
    await Promise.all(fresh.map((box) => box.cutPower()));
    execFileSync("rm", ["-r", join(newOne.directory, "lib/trivet")]);
    newOne.boot();
    await newOne.untilHealthy(1);
    await newOne.trivet("restore", "--all", "--yes", backup);
    await newOne.cutPower();
    newOne.boot();
    await untilStatus(newOne, /Cannot read the Secrets/);
    await newOne.run(["sh", "-ec", /^.*etcdctl .*$/m.exec(SECURITY)?.[0] ?? "false"]);
    await newOne.untilHealthy(1);
    t.equal(await readSecrets(newOne), "");
    t.match(await newOne.kubectl("get configmap control"), "control");
  });
});
