import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { type Test, t } from "tap";
import { LEASE_MS } from "../../../agent/services/failover/lease.ts";
import { reportTime } from "../../harness/time-goal.ts";
import { serveImage, writeBusyboxImage } from "../kubernetes/images.ts";
import { type Box, eventually, Shop, stepsOf } from "../kubernetes/shop.ts";
import { listOf, podSpecOf, statefulSetOf, workloadOf } from "../kubernetes/workloads.ts";
import { Load, Scene, SITE, SITE_FLAGS, WEB_PORT } from "./scene.ts";

async function openShop(t: Test, flags: readonly (readonly string[])[]) {
  const shop = await Shop.open(flags.map((_, nth) => `shop-${nth + 1}`));
  t.teardown(() => shop.close());
  const boot = (box: Box): void => box.boot(...SITE_FLAGS, ...(flags[shop.boxes.indexOf(box)] ?? []));
  for (const box of shop.boxes) boot(box);
  const step = stepsOf(t);
  return { shop, boot, step, boxes: shop.boxes as [Box, Box, Box] };
}

/** Waits until the cluster is healthy, and resolves with the status output. */
function untilHealthy(box: Box): Promise<string> {
  return eventually("all is well", async () => {
    const said = await box.trivet("status", "--check");
    return said.startsWith("HA: yes, 3 of 3") && said;
  });
}

/** Resolves with a function that runs a statement at the site address, and checks its certificate. */
async function sqlClient(shop: Shop, box: Box): Promise<(sql: string) => Promise<string>> {
  const token = await eventually("a token", () =>
    box.trivet("token", "create", "counter", "--role", "writer"),
  );
  const tls = { ca: await box.trivet("key", "show", "--ca") };
  const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };
  return (sql) =>
    shop.customer.ask(`https://${SITE}:4443/db/request`, {
      method: "POST",
      body: JSON.stringify([sql]),
      headers,
      tls,
    });
}

t.test("the site address, without Kubernetes", async (t) => {
  const off = ["--kubernetes", "off"];
  const { shop, boxes, boot, step } = await openShop(t, [off, off, off]);
  await untilHealthy(boxes[0]);
  const sql = await sqlClient(shop, boxes[0]);
  const holders = async (): Promise<readonly Box[]> => {
    const lists = await Promise.all(boxes.map((box) => box.run(["ip", "address"])));
    return boxes.filter((_, nth) => lists[nth]?.includes(SITE));
  };
  const faults: Record<string, readonly [(box: Box) => Promise<unknown>, (box: Box) => unknown]> = {
    "loses its power": [(box) => box.cutPower(), boot],
    "has a frozen agent": [(box) => box.signalAgent("STOP"), (box) => box.signalAgent("CONT")],
    "is upgraded": [(box) => box.restartAgent(), () => undefined],
  };
  for (const [name, [fail, mend]] of Object.entries(faults))
    await step(`its holder ${name}`, async (t) => {
      const [victim] = (await eventually(
        "one box has it",
        async () => (await holders()).length === 1 && holders(),
      )) as [Box];
      const note = `The site address ${SITE} is held by ${victim.name}.`;
      t.ok(await eventually(note, async () => (await victim.trivet("status")).includes(note)));
      await eventually("SQL answers there", () => sql("SELECT 1"));
      const startMs = performance.now();
      await fail(victim);
      await eventually("SQL answers again", () => sql("CREATE TABLE IF NOT EXISTS sale (id)"), undefined, 50);
      reportTime(t, 10_000, performance.now() - startMs, "the next write");
      if (name.includes("frozen"))
        t.ok(await eventually("it gives the address up", async () => !(await holders()).includes(victim)));
      await mend(victim);
      await untilHealthy(victim);
    });

  await step("status reports a box whose site address is for another network", async (t) => {
    await boxes[2].cutPower();
    boxes[2].boot(...off, "--site-address", "192.168.9.9/24");
    const wanted =
      "shop-3: Cannot hold the site address 192.168.9.9. This box has no IP address on that network";
    await eventually("it is reported", async () => (await boxes[0].trivet("status")).includes(wanted));
    await t.rejects(boxes[0].trivet("status", "--check"), { code: 3 });
  });

  await step("no box takes the address of another box or of the router", async (t) => {
    for (const taken of [boxes[1].address, "10.77.0.254"]) {
      await Promise.all(boxes.map((box) => box.cutPower()));
      for (const box of boxes) box.boot(...off, "--site-address", `${taken}/24`);
      for (const box of boxes)
        await eventually("a route", () =>
          box.run(["ip", "route", "replace", "default", "via", "10.77.0.254"]),
        );
      await eventually(
        "all refuse it",
        async () =>
          (await boxes[1].trivet("status")).match(/The address is in use by a box or a router/g)?.length ===
          3,
      );
      for (const box of boxes) t.notMatch(await box.run(["ip", "address"]), `${taken}/32`);
    }
  });
});

t.test("three boxes with Kubernetes", async (t) => {
  const { shop, boxes, boot, step } = await openShop(t, [[], [], []]);
  const [one, two, three] = boxes;
  const scene = await Scene.open(shop, 3);

  await step("the site address serves kubectl, SQL and node ports", async (t) => {
    const file = join(shop.directory, "kubeconfig");
    writeFileSync(file, await one.trivet("kubeconfig"));
    t.match(await two.kubectl(`--kubeconfig=${file} cluster-info`), `https://${SITE}:6443`);
    t.match(await (await sqlClient(shop, one))("SELECT 42"), "[[42]]");
    t.match(await eventually("a page", () => shop.customer.ask(`http://${SITE}:${WEB_PORT}/`)), /^web-/);
  });

  await step("an image given to one box reaches all boxes, and so does its next version", async (t) => {
    const file = join(shop.directory, "menu.tar");
    const digestOn = async (box: Box) =>
      /menu:1 \S+ +(sha256:\w+)/.exec((await box.listImages()).replace(/ +/g, " "))?.[1];
    for (const version of ["first", "second"]) {
      writeBusyboxImage(file, "trivet.local/menu:1", version);
      await one.trivet("image", "import", file);
      const digest = await digestOn(one);
      t.ok(digest);
      for (const box of boxes)
        await eventually(`${box.name} has the ${version}`, async () => (await digestOn(box)) === digest);
    }
    writeBusyboxImage(file, "trivet.local/menu:1", "third");
    await two.trivet("image", "import", file);
    await eventually("status reports two files", async () =>
      /The image trivet.local\/menu:1 differs between boxes/.test(await three.trivet("status")),
    );
    await one.run(["rm", "/var/lib/trivet-images/menu.tar"]);
    for (const box of boxes)
      await eventually(
        "the one that is left wins",
        async () => (await digestOn(box)) === (await digestOn(two)),
      );
  });

  await step("a site pulls an image once", async (t) => {
    // Only this box reaches the registry.
    const { image, stop } = await serveImage(three, "pulled");
    await one.kubectl("cordon shop-1 shop-2");
    await one.apply(listOf(workloadOf("Deployment", "pulled", podSpecOf("exec sleep 86400", { image }))));
    await scene.untilMoved(one, one, "pulled", 1);
    await one.kubectl("uncordon shop-1 shop-2");
    await stop();
    for (const box of [one, two]) await box.untilImage(image);
    t.pass("the next step runs it on another box");
  });

  await step("a box dies: status, events and the log say what is moved, and what waits", async (t) => {
    await one.apply(statefulSetOf("ledger", "shop-3"));
    await scene.place(three, ["web", "ticker", "ledger"]);
    await three.kubectl("exec ledger-0 -- sh -c", "echo kept > /data/note");
    await three.cutPower();
    const status = (wanted: RegExp) =>
      eventually(`status says ${wanted}`, async () => {
        const said = await one.trivet("status");
        return wanted.test(said) ? said : Promise.reject(new Error(said));
      });
    t.match(
      await status(
        /shop-3 is out of service: the box is not responding\. Evicted: default\/pulled-\S+, default\/web-\S+\. Evicting in \d+ s, after fencing: default\/ledger-0, default\/ticker-0\./,
      ),
      /shop-3 +out of service /,
    );
    for (const [app, count] of [
      ["web", 2],
      ["pulled", 1],
      ["ticker", 1],
    ] as const)
      await scene.untilMoved(one, three, app, count);
    await status(
      /Evicted: .*default\/ticker-0, default\/web-\S+\. Pods that use these volumes are waiting for the box: default\/data-ledger-0\./,
    );
    t.match(await one.kubectl("get pod ledger-0"), "Pending");
    const events = await one.kubectl("get events --field-selector=source=trivet");
    for (const line of [
      /BoxOut +node\/shop-3 +shop-3 is out of service: the box is not responding/,
      /Evicted +pod\/web-/,
      /WaitingForFence +pod\/ticker-0/,
      /Evicted +pod\/ticker-0/,
    ])
      t.match(events, line);
    const logs = await Promise.all([one, two].map((box) => box.run(["cat", "/var/log/trivet.log"])));
    t.match(
      logs.join(),
      /Moving pods to other boxes. from=shop-3 .* waitingForFence="default\/ledger-0 default\/ticker-0"/,
    );
  });

  await step("it returns: its taint is removed, and the pod with the volume runs again", async (t) => {
    boot(three);
    await one.untilHealthy(3);
    t.equal(await eventually("the volume", () => one.kubectl("exec ledger-0 -- cat /data/note")), "kept");
    const taints = (): Promise<string> => one.kubectl("get node shop-3 -o jsonpath={.spec.taints[*].key}");
    t.match(
      await taints(),
      /^(node.kubernetes.io\/unreachable ?)*$/,
      "Kubernetes removes its own taint in its next round",
    );
    await eventually("it has no taint", async () => (await taints()) === "");
  });

  await step("the agent is upgraded box by box under load", async (t) => {
    const before = await eventually("all pods are ready", async () => {
      const pods = await scene.pods(one);
      return pods.every(({ isReady }) => isReady) && pods;
    });
    // A child of these programs has their name for a moment, and so has `kubelet --version`.
    const oldest = "for name in kubelet kube-apiserver kube-proxy; do pgrep --oldest -x $name; done";
    const programs = () => Promise.all(boxes.map((box) => box.run(["sh", "-ec", oldest])));
    const pids = await programs();
    let count = 0;
    const writes = new Load(async () => {
      const body = JSON.stringify({ metadata: { name: `load-${count++}` } });
      const failures: unknown[] = [];
      for (const { address } of boxes) {
        const asked = scene.api(address, "/api/v1/namespaces/default/configmaps", { method: "POST", body });
        // The previous attempt may have created it.
        if (await asked.catch((error: Error) => / 409 /.test(error.message) || void failures.push(error)))
          return;
      }
      throw new AggregateError(failures);
    }, 10);
    const pages = new Load(() =>
      shop.customer.ask(`http://${two.address}:${WEB_PORT}/`, { timeoutMs: 3_000 }),
    );
    for (const box of [...boxes, ...boxes]) {
      await box.restartAgent();
      await box.untilHealthy(3);
    }
    await Promise.all([writes.stop(), pages.stop()]);
    t.strictSame(
      [...writes.failures, ...pages.failures],
      [],
      `none of ${writes.tries.length} writes and ${pages.tries.length} pages has failed`,
    );
    t.strictSame(await scene.pods(one), before, "no pod was stopped or moved");
    t.strictSame(await programs(), pids);
  });
});

t.test("two strong boxes and a vote", async (t) => {
  const { shop, boxes, boot, step } = await openShop(t, [[], [], ["--kubernetes", "vote"]]);
  const [one, two, vote] = boxes;
  const scene = await Scene.open(shop, 2);
  t.match(
    await untilHealthy(one),
    "shop-3 votes but does not run Kubernetes: it is configured with `kubernetes: vote`.",
  );
  await t.rejects(vote.run(["pgrep", "-x", "kube.*|containerd"]), { code: 1 });
  const sql = await sqlClient(shop, one);

  for (const [victim, witness, leader] of [
    [one, two, vote],
    [two, one, two],
    [vote, one, vote],
  ] as const)
    await step(`${victim.name} dies while ${leader.name} leads`, async (t) => {
      await leader.trivet("node", "transfer");
      if (victim !== vote) await scene.place(victim, ["web", "ticker"]);
      const before = await scene.pods(witness);
      const cutMs = await victim.cutPower();
      reportTime(
        t,
        10_000,
        (await scene.untilMoved(witness, victim, "web", 2)) - cutMs,
        "the Deployment is whole",
      );
      reportTime(
        t,
        25_000,
        (await scene.untilMoved(witness, victim, "ticker", 1)) - cutMs,
        "the StatefulSet is whole",
      );
      t.match(await eventually("a page", () => shop.customer.ask(`http://${SITE}:${WEB_PORT}/`)), /^web-/);
      t.notMatch(
        await eventually("a write", () => sql(`CREATE TABLE IF NOT EXISTS "${victim.name}" (id)`)),
        "error",
      );
      await eventually("it has been away for longer than a lease", async () =>
        (await witness.status()).members.some(({ awayMs }) => (awayMs ?? 0) > 1.5 * LEASE_MS),
      );
      boot(victim);
      await untilHealthy(one);
      if (victim === vote) t.strictSame(await scene.pods(witness), before, "no pod was touched");
    });
});
