import { readdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { t } from "tap";
import { requireTool } from "../../../agent/privileged/kubernetes-host/run-tool.ts";
import { deriveSecret, KubernetesAuthority } from "../../../agent/protocol/kubernetes/authority.ts";
import { needPrograms } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import { reportTime } from "../../harness/time-goal.ts";
import { SITE, SITE_FLAGS } from "../failover/scene.ts";
import { writeBusyboxImage, writeProgramImage } from "./images.ts";
import { type Box, eventually, Shop, stepsOf, WAIT_MS } from "./shop.ts";
import { listOf, podSpecOf, workloadOf } from "./workloads.ts";

needPrograms("skopeo", "docker-registry");

const CHART = projectPath("test/system/kubernetes/chart");
const IMAGE = "localhost:32000/shop/kiosk:1.0";
const CUTS = 5;

t.test("a Helm chart", async (t) => {
  const shop = await Shop.open(["shop-1", "shop-2", "shop-3"]);
  t.teardown(() => shop.close());
  const [one] = shop.boxes as [Box];
  // Upstream's image cannot be pulled here, so conda-forge's build of Traefik stands in for it.
  writeProgramImage(join(one.images, "traefik.tar"), "traefik:v3.7", requireTool("traefik"));
  for (const box of shop.boxes) box.boot(...SITE_FLAGS);
  await one.untilHealthy(3);
  const step = stepsOf(t);
  const helm = (words: string) =>
    one.run([
      "env",
      "HOME=/run",
      "helm",
      "--kubeconfig=/run/trivet-kubernetes/kubeconfig",
      ...words.split(" "),
    ]);
  const visit = () => shop.customer.ask(`http://${SITE}/`, { timeoutMs: 500 });

  await step("an image that is pushed once reaches every box", async (t) => {
    for (const name of ["registry", "ingress"]) await one.trivet("addon", "enable", name);
    // The port-forward ends when its box does.
    one.kubectl("port-forward -n kube-system daemonset/trivet-registry 32000").catch(() => undefined);
    const archive = join(shop.directory, "kiosk.tar");
    writeBusyboxImage(archive, "kiosk:1", "the kiosk");
    await eventually("the registry", () => one.run(["curl", "-fsS", "http://localhost:32000/v2/"]));
    await helm(`package ${CHART} --destination /run`);
    await helm("push /run/kiosk-1.0.0.tgz oci://localhost:32000/charts --plain-http");
    // The registry accepts the first name, but an OCI archive cannot have it.
    for (const image of ["localhost:32000/a__b:1", IMAGE])
      await one.run([
        "skopeo",
        "--tmpdir=/run",
        "copy",
        "--dest-tls-verify=false",
        `docker-archive:${archive}`,
        `docker://${image}`,
      ]);
    for (const box of shop.boxes) await box.untilImage(IMAGE);
    t.strictSame(
      shop.boxes.flatMap(({ images }) => readdirSync(images).filter((name) => name.startsWith("pushed"))),
      ["pushed-shop+kiosk@1.0.tar"],
    );
    const address = await one.kubectl(
      "get pods -n kube-system -l trivet.local/addon=registry -o jsonpath={.items[0].status.podIP}",
    );
    await t.rejects(
      one.run(["curl", "-sS", `http://${address}:32000/v2/`]),
      /connect/,
      "pushing needs a kubeconfig",
    );
    await eventually("status reports the failure", async () =>
      /The add-on registry is not ready/.test(await one.trivet("status")),
    );
    t.match(
      await one.kubectl("describe pods -n kube-system -l trivet.local/addon=registry"),
      /a__b.*could not be archived/s,
    );
    await one.kubectl("delete pods -n kube-system -l trivet.local/addon=registry");
    await one.untilHealthy(3);
  });

  await step("its Ingress serves HTTP and TLS at the site address", async (t) => {
    const authority = new KubernetesAuthority(deriveSecret(Buffer.from("a test")));
    const { cert, key } = authority.issue({ user: "kiosk", names: ["kiosk.shop", SITE] });
    const pem = join(shop.directory, "kiosk.pem");
    writeFileSync(pem, cert + key);
    await one.kubectl(`create secret tls kiosk-tls --cert=${pem} --key=${pem}`);
    await helm(`install kiosk ${CHART} --set image=${IMAGE} --wait`);
    t.match(await eventually("HTTP", visit), /^kiosk-/);
    const tls = { ca: authority.certify(authority), servername: "kiosk.shop" };
    t.match(await eventually("TLS", () => shop.customer.ask(`https://${SITE}/`, { tls })), /^kiosk-/);
    t.ok(await one.untilShown("get ingress kiosk", new RegExp(SITE)));
  });

  await step("its autoscaler adds and removes a pod", async (t) => {
    await one.kubectl(
      "exec deployment/kiosk -- sh -c",
      "(while [ ! -e /tmp/rest ]; do usleep 500; done) > /dev/null 2>&1 &",
    );
    const pod = await one.kubectl("get pods -l app=kiosk -o name");
    t.ok(await one.untilShown("get deployment kiosk", /kiosk +2\/2/));
    await one.kubectl(`exec ${pod} -- touch /tmp/rest`);
    t.ok(await one.untilShown("get pods -l app=kiosk -o name", /^\S+$/));
  });

  await step(
    "it works again soon after its box, which also holds the site address, loses power",
    async (t) => {
      await one.apply(listOf(workloadOf("DaemonSet", "intruder", podSpecOf("exec sleep 3600"))));
      const tookMs: number[] = [];
      for (let cut = 0; cut < CUTS; cut++) {
        const holder = await eventually(
          "a holder",
          async () => (await one.status()).failover?.holder ?? null,
        );
        const victim = shop.boxes.find(({ name }) => name === holder) as Box;
        const witness = shop.boxes.find((box) => box !== victim) as Box;
        await witness.kubectl(`cordon -l kubernetes.io/hostname!=${holder}`);
        await witness.kubectl("delete pods -l app=kiosk");
        await witness.untilShown(
          "get pods -l app=kiosk -o wide --no-headers",
          new RegExp(`^.* 1/1 .* ${holder} .*$`),
        );
        await witness.kubectl(`uncordon -l kubernetes.io/hostname!=${holder}`);
        await eventually("it works", visit);
        const { raft } = await victim.status();
        const cutMs = await victim.cutPower();
        await eventually("it works again", visit, WAIT_MS, 100);
        tookMs.push(performance.now() - cutMs);
        t.comment(`${holder} (${raft.role}): ${tookMs.at(-1)?.toFixed(0)} ms`);
        const intruder = await witness.kubectl(
          `get pods -l app=intruder --field-selector=spec.nodeName=${witness.name} -o name`,
        );
        await t.rejects(
          witness.kubectl(`exec ${intruder} -- timeout 2 wget -O- http://kiosk`),
          /Connecting to kiosk \(10\..*exit code 143/s,
          "the policy still holds",
        );
        await witness.untilShown("top pods -l app=kiosk", /kiosk-/);
        victim.boot(...SITE_FLAGS);
        await victim.untilHealthy(3);
        await witness.trivet("status", "--wait", "ha", "--timeout", "4m");
        await witness.kubectl("rollout status daemonset/intruder");
      }
      reportTime(t, 10_000, tookMs.sort((a, b) => a - b)[Math.floor(CUTS / 2)] ?? Number.NaN, "the median");
    },
  );
});
