import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { BUNDLE } from "../../harness/bundle.ts";
import { projectPath } from "../../harness/project.ts";
import { type Box, eventually, Shop } from "../kubernetes/shop.ts";
import { listOf, podSpecOf, WEB_SCRIPT, workloadOf } from "../kubernetes/workloads.ts";

const HOOK = projectPath("firmware-hooks/agent-answers");

t.test("a box with Kubernetes verifies its pods", async (t) => {
  const shop = await Shop.open(["shop-1", "shop-2"]);
  t.teardown(() => shop.close());
  const [box] = shop.boxes as [Box];
  for (const each of shop.boxes) each.boot();
  await box.untilHealthy(2);
  const readinessProbe = { httpGet: { port: 8080 }, periodSeconds: 1, timeoutSeconds: 10 };
  await box.apply(
    listOf(
      workloadOf("Deployment", "web", podSpecOf(WEB_SCRIPT, { readinessProbe }, { nodeName: box.name })),
    ),
  );
  await eventually("the pod runs", () => box.kubectl("rollout status deployment/web --timeout=30s"));
  await writeFile(join(shop.directory, "trivet"), `#!/bin/sh\nexec ${process.execPath} ${BUNDLE} "$@"`, {
    mode: 0o755,
  });
  const sh = (script: string) => box.run(["sh", "-ec", script]);
  // These boxes have no systemd, so the hook runs without its check of the installer.
  const runHook = (phase: string, deadlineS = 1) =>
    sh(`export PATH=${shop.directory}:$PATH FW_PHASE=${phase} FW_STATE_DIR=/run FW_TXN_ID=1 FW_FILE=/none
      sed 's/^steady=.*/steady=3 deadline=${deadlineS}/; /^ *installer_works 2/d' ${HOOK} > /run/hook; sh /run/hook`);
  await runHook("install-enter");
  await t.resolves(runHook("verify", 120), "nothing is broken");

  await sh("iptables -I FORWARD -j DROP");
  await t.rejects(runHook("verify", 30), /no longer working: access to pods from other boxes$/m);
  await sh("iptables -D FORWARD -j DROP");

  await box.kubectl("exec deployment/web -- rm /www/index.html");
  await box.untilShown("get pods", /0\/1/);
  await t.rejects(runHook("verify"), /no longer working: .*the pod default\/web-/);

  await box.kubectl("delete deployment/web");
  await t.resolves(runHook("verify", 120), "a pod may leave the box");

  await sh("mount --bind /bin/false /usr/lib/cni/bridge");
  await t.rejects(runHook("verify", 20), /no longer working: .*starting new pods/);
  t.notMatch(await box.kubectl("get pods -n kube-system"), /probe/);
});
