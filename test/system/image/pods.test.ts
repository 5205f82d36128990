import { readFile, writeFile } from "node:fs/promises";
import { t } from "tap";
import { until } from "../../harness/until.ts";
import { writeBusyboxImage } from "../kubernetes/images.ts";
import { eventually, stepsOf } from "../kubernetes/shop.ts";
import { listOf, podOf, podSpecOf, serviceOf, WEB_SCRIPT, workloadOf } from "../kubernetes/workloads.ts";
import { buildImage } from "../release.ts";
import { EMULATORS } from "./emulators.ts";
import { DEADLINE_MS, Shop, SITE, switchOn, untilShown } from "./shop.ts";

/** Containers on this machine have only cgroup v1, so this test runs Debian's kernel in an emulator. */
const LIMIT = { resources: { limits: { memory: "32Mi" } } };
const WORKLOADS = listOf(
  workloadOf("Deployment", "web", podSpecOf(WEB_SCRIPT)),
  serviceOf("web", "web"),
  podOf("client", podSpecOf("until wget -qO- http://web; do sleep 5; done", {}, { restartPolicy: "Never" })),
  podOf(
    "greedy",
    podSpecOf("exec dd if=/dev/zero of=/dev/null bs=64M count=1", LIMIT, { restartPolicy: "Never" }),
  ),
  podOf(
    "modest",
    podSpecOf("exec dd if=/dev/zero of=/dev/null bs=8M count=1", LIMIT, { restartPolicy: "Never" }),
  ),
  // A StatefulSet's pods are exclusive.
  workloadOf("StatefulSet", "ledger", podSpecOf("exec sleep 86400")),
);

t.test("a box with the amd64 image", async (t) => {
  const shop = await Shop.open(t, {
    emulator: EMULATORS.amd64,
    image: (await buildImage("amd64")).image,
    agents: 0,
  });
  const { office } = shop;
  const box = await shop.addBox("--name", "till-1", "--boxes", "1", "--apn", "internet.example");
  const step = stepsOf(t);
  const logElapsed = await switchOn(t, box, { hasNoise: false });

  await step("enrols itself", async (t) => {
    const isListed = async () => /^0421 +ok /m.test((await office.attempt("fleet", "status")).output);
    await eventually("head office sees the site", isListed, DEADLINE_MS, 20_000);
    logElapsed("head office sees it healthy");
    t.match(await untilShown(box, "cat /boot/card/trivet/status.txt", /^OK/), "till-1");
    t.equal(await box.run("stat --file-system --format=%T /sys/fs/cgroup"), "cgroup2fs");
    t.match(
      await box.run("findmnt --noheadings --output OPTIONS /data"),
      "resuid=",
      "the agent has the disk's reserve",
    );
    t.equal(await box.run("systemctl --failed --no-legend --plain"), "", "no service has failed");
  });

  await step("is ready for its modem, and leaves the other links to networkd", async (t) => {
    t.equal(await box.run("nmcli --get-values gsm.apn connection show netplan-modem"), "internet.example");
    t.equal(await box.run("systemctl is-active ModemManager"), "active");
    t.match(await box.run("nmcli --terse --fields DEVICE,STATE device"), /^eth0:unmanaged$/m);
  });

  await step("lets root log in on the console", async (t) => {
    const password = await readFile(office.path(`secrets/${SITE}.console-password`), "utf8");
    for (const [prompt, answer] of [
      [/login: /, "root\n"],
      [/Password: /, password],
      [/root@till-1/, "exit\n"],
    ] as const) {
      t.ok(await until(`${prompt}`, DEADLINE_MS, () => box.hasWritten(prompt)));
      box.type(answer);
    }
  });

  await step("runs a pod that reaches a Service, and enforces a memory limit", async (t) => {
    writeBusyboxImage(office.path("busybox.tar"));
    await writeFile(office.path("workloads.json"), WORKLOADS);
    await box.run("cat > /tmp/busybox.tar; trivet image import /tmp/busybox.tar", office.path("busybox.tar"));
    await box.run("trivet kubectl apply -f -", office.path("workloads.json"));
    const ended = /^client +\S+ +Completed .*^greedy +\S+ +OOMKilled .*^modest +\S+ +Completed /ms;
    await untilShown(box, "trivet kubectl get pods", ended);
    logElapsed("its pods have run");
    t.match(await box.run("trivet kubectl logs client"), /^web-/m);
  });

  await step("keeps the logs on the data partition, and searches them", async (t) => {
    await box.run("trivet kubectl delete pod client greedy");
    t.ok(await untilShown(box, "trivet app logs default", /client\/\S+ web-/));
    t.match(await box.run("trivet app logs default --grep memory"), /greedy.*out of memory/);
    t.equal(await box.run("stat --format=%d /data /var/log/trivet-pods | uniq | wc -l"), "1");
    t.match(await box.run("trivet logs --grep Serving"), /Z info +Serving\./);
    t.match(await box.run("vmagent --help 2>&1 || true"), "remoteWrite.url");
  });

  await step("kills only the exclusive pod when the agent's lease ends", async (t) => {
    const running = "pgrep -af '^(sleep 86400|httpd -f)' | cut -d' ' -f2 | sort";
    await untilShown(box, running, /^httpd\nsleep$/);
    await box.run("systemctl stop trivet");
    t.ok(await untilShown(box, running, /^httpd$/));
    t.match(await box.run("journalctl --identifier=trivet-fence"), "Lease expired: killing");
    await box.run("systemctl start trivet");
    t.ok(await untilShown(box, running, /^httpd\nsleep$/), "the pod comes back with the agent");
  });
});
