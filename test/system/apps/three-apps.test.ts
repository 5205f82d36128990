import { execFileSync } from "node:child_process";
import { cp, readFile, writeFile } from "node:fs/promises";
import { t } from "tap";
import type { Desk } from "../../harness/fleet/desk.ts";
import { projectPath } from "../../harness/project.ts";
import { writeNodeImage } from "../kubernetes/images.ts";
import { eventually, stepsOf } from "../kubernetes/shop.ts";
import { openScene, prepareMenu, QUICKLY, seal } from "./scene.ts";

const TILL = 30_080;
const MENU = 30_081;
const READER = 30_082;
/** Three boxes unpack their images on two cores. */
const FLAGS = [...QUICKLY, "--timeout=10m"];

t.test("two teams and the operator deploy three unlike apps at once", async (t) => {
  const { shop, office, box, boot, ask, untilAnswer } = await openScene(t, ["shop-1", "shop-2", "shop-3"]);
  const tillTeam = await office.hireTeam("till", "--role=writer");
  const menuTeam = await office.hireTeam("menu");
  const deploy = async (desk: Desk, line: string, ...flags: readonly string[]) => {
    const { code, stdout, stderr } = await desk.try(`app deploy ${line}`, ...flags);
    t.comment(`$ trivet app deploy ${line}\n${stderr}${stdout}`);
    return { code, output: stderr + stdout };
  };
  const step = stepsOf(t);

  await step("all three run", async (t) => {
    await cp(projectPath("examples/till.yaml"), tillTeam.path("till/till.yaml"));
    writeNodeImage(tillTeam.path("node.tar"), "node:26-alpine");
    const deployMenu = await prepareMenu(t, menuTeam);
    await writeFile(menuTeam.path("secret.yaml"), `password: ${await seal(menuTeam, "menu", "hunter2")}`);
    await cp(projectPath("examples/label-reader"), office.path("label-reader"), { recursive: true });
    execFileSync("npm", ["ci", "--ignore-scripts"], {
      cwd: office.path("label-reader/image"),
      stdio: "ignore",
    });
    writeNodeImage(
      office.path("reader.tar"),
      "shop.example/label-reader:1",
      office.path("label-reader/image"),
    );

    const outcomes = await Promise.all([
      deploy(tillTeam, "till node.tar", ...FLAGS),
      deployMenu("--values=secret.yaml", ...FLAGS),
      deploy(office, "label-reader/chart reader.tar", ...FLAGS),
    ]);
    t.match(outcomes, [{ code: 0 }, { code: 0 }, { code: 0 }]);
    await untilAnswer(MENU, "1 hunter2 SEK");
    t.match(await eventually("the till answers", () => ask(TILL, "/sales")), '"sales":0');
    const body = await readFile(office.path("label-reader/label.png"));
    const read = () =>
      shop.customer.ask(`http://${box.address}:${READER}/`, { method: "POST", body, timeoutMs: 60_000 });
    t.match(await eventually("the model answers", read), /"site":"0421","text":"Tea ?2\.49"/);
  });

  await step("a good release survives a box that dies during its soak", async (t) => {
    const path = tillTeam.path("till/till.yaml");
    await writeFile(path, (await readFile(path, "utf8")).replace("Thank you!", "See you soon!"));
    const deploying = deploy(tillTeam, "till node.tar --pilots 0421 --steps 100 --soak 90s");
    await office.until("app status till", /^0421 +ready +2/m);
    const victim = await box.kubectl("get pods --namespace=till --output=jsonpath={..nodeName}");
    const dead =
      shop.boxes.find((each) => each !== box && victim.includes(each.name)) ?? shop.boxes[1] ?? box;
    await dead.cutPower();
    t.match(await deploying, { code: 0 });
    boot(dead);
  });

  await step("a team cannot get out through the objects that it may create", async (t) => {
    const user = "--as=trivet:app:menu --namespace=menu";
    const refusalOf = (manifest: string) =>
      box
        .run(
          [
            "kubectl",
            "--kubeconfig=/run/trivet-kubernetes/kubeconfig",
            ...user.split(" "),
            "create",
            "--dry-run=server",
            "-f",
            "-",
          ],
          manifest,
        )
        .then(
          () => "accepted",
          (error: Error) => error.message,
        );
    const object = (kind: string, rest: string, apiVersion = "v1") =>
      `{ apiVersion: ${apiVersion}, kind: ${kind}, metadata: { name: x }, ${rest} }`;
    const ingress = (spec: string) => object("Ingress", `spec: { ${spec} }`, "networking.k8s.io/v1");
    const pod = (spec: string) => object("Pod", `spec: { containers: [{ name: x, image: x }], ${spec} }`);
    const rbac = "rbac.authorization.k8s.io";
    const binding = (kind: string) =>
      object(
        kind,
        `roleRef: { apiGroup: ${rbac}, kind: ClusterRole, name: cluster-admin }, subjects: [{ kind: ServiceAccount, name: default, namespace: menu }]`,
        `${rbac}/v1`,
      );
    for (const [manifest, refusal] of [
      [ingress("rules: [{ host: menu.example }]"), /^accepted/],
      [ingress("rules: [{ host: till.0421.shop.example }]"), /needs a host that its key allows/],
      [
        ingress("rules: [{ host: menu.example }]").replace(
          "name: x",
          "name: x, annotations: { traefik.ingress.kubernetes.io/router.pathmatcher: x }",
        ),
        /cannot use this annotation/,
      ],
      [ingress("rules: [{}]"), /needs a host that its key allows/],
      [
        ingress("defaultBackend: { service: { name: x, port: { number: 80 } } }"),
        /needs a host that its key allows/,
      ],
      [
        object("Service", "spec: { externalIPs: [10.77.0.1], ports: [{ port: 80 }] }"),
        /externalIPs|external IPs/,
      ],
      [
        object(
          "PersistentVolumeClaim",
          "spec: { volumeName: x, accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Mi } } }",
        ),
        /cannot name its volume/,
      ],
      [pod("hostNetwork: true"), /violates PodSecurity/],
      [pod("volumes: [{ name: x, hostPath: { path: / } }]"), /violates PodSecurity/],
      [pod("priorityClassName: system-node-critical"), /system priority/],
      [binding("RoleBinding"), /not currently held/],
      [binding("ClusterRoleBinding"), /forbidden/],
    ] as const)
      t.match(await refusalOf(manifest), refusal, manifest);
    await t.rejects(
      box.kubectl("--as=trivet:app:menu --namespace=till get secret trivet-access-writer"),
      /forbidden/,
    );
    await t.rejects(
      box.kubectl(`${user} label namespace menu --overwrite pod-security.kubernetes.io/enforce=privileged`),
      /forbidden/,
    );
  });

  await step("a site refuses what gets past a team's desk", async (t) => {
    // The desk sees only the placeholders.
    await writeFile(menuTeam.path("values.yaml"), "values: { role: writer }");
    await writeFile(
      menuTeam.path("token.yaml"),
      `{ apiVersion: v1, kind: Secret, metadata: { name: "trivet-access-\${values.role}" } }`,
    );
    t.match(await deploy(menuTeam, "token.yaml --site-values values.yaml", ...QUICKLY), {
      code: 1,
      output: /At 0421: it refers to trivet-access-writer/,
    });
  });
});
