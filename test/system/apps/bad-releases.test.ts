// biome-ignore-all lint/suspicious/noTemplateCurlyInString: these are the placeholders of manifests.
import { readFile, writeFile } from "node:fs/promises";
import { t } from "tap";
import { stepsOf } from "../kubernetes/shop.ts";
import { openScene, prepareMenu, QUICKLY } from "./scene.ts";

const SERVE = "httpd -p 8080 -h /data";

interface Planted {
  readonly values?: object;
  /** Changes the chart's template. */
  readonly edit?: (template: string) => string;
  readonly cause: RegExp;
}

const PLANTED: Readonly<Record<string, Planted>> = {
  "a failed migration": {
    values: {
      migration: "echo no such column: vat; exit 3",
      server: `${SERVE}; echo replaced >> /data/index.html; sleep 9999`,
    },
    cause: /Job migrate has failed \(exit code 3\).*no such column: vat/s,
  },
  "a crash at the start": {
    values: { server: "echo cannot open the drawer; exit 7" },
    cause: /menu crashes \(exit code 7\).*cannot open the drawer/s,
  },
  "a crash a minute after it was ready": {
    values: { server: `${SERVE}; sleep 60; echo the printer has hung; exit 9` },
    cause: /menu crashes \(exit code 9\).*the printer has hung/s,
  },
  "out of memory": {
    values: { server: `${SERVE}; sleep 20; exec tail /dev/zero` },
    cause: /menu crashes \(out of memory\)/,
  },
  "a bad value": {
    edit: (template) => template.replace("menu.${site}", "menu.${values.currency}_"),
    cause: /refuses the Ingress menu.*Invalid value: "menu\.SEK_/s,
  },
  "a claim that stays pending": {
    values: { storageClass: "fast" },
    cause: /the claim cache-fast is pending/,
  },
  "a probe that never passes": {
    values: { server: "echo listening on 9090; sleep 9999" },
    cause: /its pods are not ready.*Readiness probe failed.*listening on 9090/s,
  },
  "a Secret that does not exist": {
    edit: (template) => template.replace("secretRef: { name: menu }", "secretRef: { name: bank }"),
    cause: /menu cannot start \(CreateContainerConfigError\).*secret "bank" not found/s,
  },
  "more memory than a box has": {
    values: { memory: "900Gi" },
    cause: /no box can take it.*Insufficient memory/s,
  },
  "a privileged pod": {
    edit: (template) => template.replace("terminationGracePeriodSeconds: 1", "hostPID: true"),
    cause: /Kubernetes refuses its pods.*violates PodSecurity/s,
  },
};

t.test("ten bad releases stop at the pilot, and the desk names each cause", async (t) => {
  const { office, box, untilAnswer } = await openScene(t, ["shop-1"]);
  const team = await office.hireTeam("menu");
  const deploy = await prepareMenu(t, team);
  const path = team.path("menu/templates/menu.yaml");
  const template = await readFile(path, "utf8");
  const step = stepsOf(t);
  await step("a good release runs", async (t) => t.match(await deploy(...QUICKLY), { code: 0 }));

  for (const [name, { values = {}, edit = String, cause }] of Object.entries(PLANTED))
    await step(name, async (t) => {
      await writeFile(path, edit(template));
      await writeFile(team.path("planted.yaml"), JSON.stringify(values));
      const { code, output } = await deploy(
        "--values=planted.yaml",
        "--pilots=0421",
        "--soak=3m",
        "--timeout=40s",
      );
      t.equal(code, 1);
      t.match(output, new RegExp(`At 0421: .*${cause.source}`, "s"));
      t.notMatch(output, /^10 %/m, "it has not passed the pilot");
      await team.until("app status menu", /^0421 +ready +1 *$/m);
      await untilAnswer(30_081, "1 change-me SEK");
    });
  t.notMatch(await box.kubectl("get pvc --namespace=menu"), "Pending");
});
