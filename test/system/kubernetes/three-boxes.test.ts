import { readdirSync, readFileSync, truncateSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { type Test, t } from "tap";
import { CONTAINERD_SOCKET } from "../../../agent/privileged/kubernetes-host/images.ts";
import { projectPath } from "../../harness/project.ts";
import { reportTime } from "../../harness/time-goal.ts";
import { writeBusyboxImage, writeNodeImage } from "./images.ts";
import { type Box, eventually, Shop, stepsOf } from "./shop.ts";
import { listOf, podOf, podSpecOf, statefulSetOf, WEB } from "./workloads.ts";

/** Reads in a transaction that spans requests, as a libSQL driver does. */
const READ_LINES = `let baton = null;
  const headers = { authorization: "Bearer " + fs.readFileSync("/secret/token", "utf8").trim() };
  const run = async (sql) => {
    const body = JSON.stringify({ baton, requests: [{ type: "execute", stmt: { sql } }] });
    const answer = await (await fetch("https://sql.trivet/v2/pipeline", { method: "POST", headers, body })).json();
    baton = answer.baton;
    return answer.results[0].response.result.rows;
  };
  run("BEGIN").then(() => run("SELECT sum(cents) FROM sale_line")).then(([[sum]]) => run("COMMIT").then(() => console.log(sum.value)));`;
const TILL = readFileSync(projectPath("examples/till.yaml"), "utf8");
const READY_MS = 60_000;
const LEADER_KILLS = 6;
const VOLUMES = "lib/trivet-kubernetes/volumes";

/**
 * A script that calls the API server with its service account, as a controller does. It reads the CA once, and its token for each
 * request.
 */
const ASK_API = `
const dir = "/var/run/secrets/kubernetes.io/serviceaccount";
const ca = fs.readFileSync(dir + "/ca.crt");
http.createServer((_, response) => {
  const headers = { authorization: "Bearer " + fs.readFileSync(dir + "/token") };
  https.get("https://kubernetes.default.svc/api", { ca, headers, agent: false }, (answer) => answer.pipe(response))
    .on("error", (error) => response.end(error.message));
}).listen(8080);`;

interface Pod {
  readonly name: string;
  readonly node: string;
  readonly address: string;
  /** Changes when the container restarts. */
  readonly container: string;
}

async function readyPods(box: Box, app: string, count: number): Promise<readonly Pod[]> {
  return eventually(`${count} pods of ${app} are ready`, async () => {
    const { items } = JSON.parse(await box.kubectl(`get pods -o json -l app=${app}`));
    const pods: Pod[] = [];
    for (const { metadata, spec, status } of items) {
      const [container] = status.containerStatuses ?? [];
      if (!container?.ready || metadata.deletionTimestamp) throw new Error(JSON.stringify(status));
      pods.push({
        name: metadata.name,
        node: spec.nodeName,
        address: status.podIP,
        container: container.containerID,
      });
    }
    return pods.length === count && pods;
  });
}

function fetchFrom(box: Box, pod: string, url: string): Promise<string> {
  return box.kubectl(`exec ${pod} -- timeout 10 wget -qO- ${url}`);
}

/** Checks that each pod reaches every pod without NAT, and reaches the Service by name. */
async function checkNetwork(t: Test, box: Box): Promise<void> {
  const pairs = await eventually("all pods reach one another", async () => {
    const pods = await readyPods(box, "web", 3);
    const seen: (readonly [string, string])[] = [];
    for (const from of pods) {
      for (const to of pods)
        seen.push([await fetchFrom(box, from.name, `http://${to.address}:8080/cgi-bin/peer`), from.address]);
      await fetchFrom(box, from.name, "http://web");
    }
    return seen;
  });
  t.strictSame(
    pairs.filter(([seen, real]) => seen !== real),
    [],
    "no NAT between pods",
  );
}

async function nodeNames(box: Box): Promise<string> {
  return box.kubectl("get nodes -o jsonpath={.items[*].metadata.name}");
}

t.test("three boxes with Kubernetes", async (t) => {
  const shop = await Shop.open(["shop-1", "shop-2", "Shop.3", "shop-2"]);
  t.teardown(() => shop.close());
  const [one, two, three, spare] = shop.boxes as [Box, Box, Box, Box];
  const boxes = [one, two, three];
  const step = stepsOf(t);
  const leader = (): Promise<Box> =>
    eventually("a box leads", async () => {
      for (const box of boxes) if ((await box.status()).raft.role === "leader") return box;
      return null;
    });
  const sales = (box: Box): Promise<string> =>
    eventually("the till answers", () =>
      box.run(["curl", "-fsS", "-m", "5", `http://${box.address}:30080/sales`]),
    );
  const asksApi = async (): Promise<boolean> => {
    const [asker] = await readyPods(one, "asker", 1);
    // The pod's connections go to each API server in turn.
    for (let nth = 0; nth < 12; nth++) {
      const answer = await one.run(["curl", "-sS", "-m", "10", `http://${asker?.address}:8080`]);
      if (!answer.includes('"APIVersions"')) throw new Error(answer);
    }
    return true;
  };

  await step("from nothing to three ready nodes, as seen on each box", async (t) => {
    const startMs = performance.now();
    one.boot("--label", "aisle=north");
    two.boot();
    three.boot();
    await one.untilHealthy(3);
    reportTime(t, READY_MS, performance.now() - startMs, "all nodes are ready");
    for (const box of boxes)
      t.match(await box.trivet("kubectl", "get", "nodes"), /shop-1 +Ready.*\nshop-2 +Ready.*\nshop-3 +Ready/);
    t.equal(
      await two.kubectl("get nodes -l aisle=north -o name"),
      "node/shop-1",
      "a box's labels appear on its Node",
    );
  });

  await step("a Deployment with a Service; logs, exec and DNS", async (t) => {
    await one.apply(WEB);
    const pods = await readyPods(two, "web", 3);
    t.strictSame(pods.map(({ node }) => node).sort(), ["shop-1", "shop-2", "shop-3"]);
    for (const { name } of pods) t.equal(await three.kubectl(`logs ${name}`), "serving");
    await checkNetwork(t, three);
    const answered = new Set<string>();
    await eventually("the Service reaches each pod, including the caller", async () => {
      answered.add(await fetchFrom(one, pods[0]?.name ?? "", "http://web.default.svc.cluster.local"));
      return answered.size === 3;
    });
  });

  await step("a StatefulSet gets a directory on its box, which outlives its pod", async (t) => {
    await one.apply(statefulSetOf("ledger", "shop-1"));
    await readyPods(one, "ledger", 1);
    await two.kubectl("exec ledger-0 -- sh -c", "echo kept > /data/note");
    await two.kubectl("delete pod ledger-0 --wait=false");
    t.match(await readyPods(one, "ledger", 1), [{ node: "shop-1" }]);
    t.equal(await two.kubectl("exec ledger-0 -- cat /data/note"), "kept");
    t.match(await three.trivet("status"), "can run only on shop-1: default/data-ledger-0");
  });

  await step("a volume is deleted with its claim, unless it is retained", async (t) => {
    for (const name of ["scratch", "archive"]) await one.apply(statefulSetOf(name, "shop-3"));
    for (const name of ["scratch", "archive"]) await readyPods(one, name, 1);
    const kept = await one.kubectl("get pvc data-archive-0 -o jsonpath={.spec.volumeName}");
    await one.kubectl(`patch pv ${kept} -p {"spec":{"persistentVolumeReclaimPolicy":"Retain"}}`);
    t.equal(readdirSync(join(three.directory, VOLUMES)).length, 2);
    await one.kubectl("delete statefulset/archive pvc/data-archive-0");
    await one.kubectl("delete statefulset/scratch pvc/data-scratch-0");
    await eventually(
      "two volumes are left",
      async () => (await one.kubectl("get pv -o name")).split("\n").length === 2,
    );
    t.strictSame(readdirSync(join(three.directory, VOLUMES)), [kept]);
  });

  await step("images are imported from files, and a bad file blocks no other", async (t) => {
    writeFileSync(join(one.images, "a-bad.tar"), "no archive");
    writeBusyboxImage(join(one.images, "late.tar.gz"), "trivet.local/late:1");
    const spec = podSpecOf("echo here", { image: "trivet.local/late:1", imagePullPolicy: "Never" });
    await one.apply(listOf(podOf("late", { ...spec, nodeName: "shop-1", restartPolicy: "Never" })));
    t.equal(
      await eventually("the pod has run", async () => (await one.kubectl("logs late")) || null),
      "here",
    );
    await eventually("another box reports the bad file", async () =>
      /shop-1: Cannot import the images: .*a-bad\.tar .*Replace or remove the file/.test(
        await two.trivet("status"),
      ),
    );
    await t.rejects(two.trivet("status", "--check"), { code: 3 });
    await t.rejects(
      two.trivet("image", "import", join(one.images, "a-bad.tar")),
      /a-bad.tar was not imported/,
    );
    t.strictSame(readdirSync(two.images), ["busybox.tar"]);
    const ctr = ["ctr", "-a", CONTAINERD_SOCKET, "-n", "k8s.io", "images"];
    for (const box of boxes) await box.untilImage("trivet.local/late:1");
    for (const box of boxes) await box.run([...ctr, "delete", "trivet.local/late:1"]);
    await one.run(["rm", "/var/lib/trivet-images/a-bad.tar"]);
    await eventually("an image that was lost is imported again", async () =>
      (await one.run([...ctr, "list"])).includes("/late:1"),
    );
    await two.untilHealthy(3);
  });

  await step("the command imports an archive only once, and every box gets its image", async (t) => {
    const name = "trivet.local/once:1";
    const file = join(shop.directory, "once.tar");
    const ctr = ["ctr", "-a", CONTAINERD_SOCKET, "-n", "k8s.io", "images"];
    writeBusyboxImage(file, name, "once");
    await one.trivet("image", "import", file);
    // Another import would remove this label.
    await one.run([...ctr, "label", name, "imports=1"]);
    writeBusyboxImage(join(one.images, "next.tar"), "trivet.local/next:1");
    for (const box of boxes) await box.untilImage(name);
    await one.untilImage("trivet.local/next:1");
    t.match(await one.listImages(), "imports=1");
  });

  await step("the till in examples/ writes to Trivet's SQL, and a pod calls the API", async (t) => {
    const image = join(shop.directory, "node.tar");
    writeNodeImage(image, "node:26-alpine");
    t.equal(await one.trivet("image", "import", image), "Imported node.tar on this box.");
    const token = await one.trivet("token", "create", "till", "--role", "writer");
    await one.kubectl(`create secret generic trivet-access-writer --from-literal=token=${token}`);
    await one.apply(TILL);
    const asker = podSpecOf(
      "",
      { image: "node:26-alpine", command: ["node", "-e", ASK_API] },
      { nodeName: "shop-1" },
    );
    await one.apply(listOf(podOf("asker", asker, { labels: { app: "asker" } })));
    await readyPods(one, "till", 2);
    for (const { address } of boxes)
      await eventually("a sale", () =>
        one.run(["curl", "-fsS", "-X", "PUT", "-d", "250", `http://${address}:30080/sales/r-1`]),
      );
    t.equal(await sales(three), '{"sales":1,"cents":250}');
    t.match(await two.trivet("sql", "SELECT receipt FROM sale"), "r-1");
    const withoutToken =
      'fetch("https://sql.trivet/db/query?q=SELECT+1").then(({ status }) => console.log(status))';
    t.equal(await one.kubectl("exec deployment/till -- node -e", withoutToken), "401");
    t.equal(await one.kubectl("exec deployment/till -- node -e", READ_LINES), "250");
    t.ok(await eventually("the pod gets answers", asksApi));
  });

  await step("kubeconfigs for people: roles, every box, names by multicast DNS", async (t) => {
    const as = async (role: string) => {
      const file = join(shop.directory, `${role}.yaml`);
      writeFileSync(file, await one.trivet("kubeconfig", "--user", "ana", "--role", role));
      return (words: string) => two.kubectl(`--kubeconfig=${file} ${words}`);
    };
    const view = await as("view");
    const edit = await as("edit");
    const admin = await as("admin");
    for (const name of ["shop-1", "shop-2", "shop-3"])
      t.match(await view(`--context=${name} get pods`), "ledger-0");
    await t.rejects(view("get secrets"), /Forbidden/);
    await t.rejects(view("create configmap no"), /forbidden/);
    t.match(await edit("create configmap yes"), "created");
    await t.rejects(edit("get clusterroles"), /Forbidden/);
    t.match(await admin("get clusterroles"), "cluster-admin");
    t.equal(await two.resolve("shop-3.local"), three.address);
    t.match(
      await view(`--server=https://${three.address}:6443 --tls-server-name=shop-3.local get pods`),
      "ledger-0",
    );
    t.equal(
      await two.run([
        "curl",
        "-sk",
        "-o",
        "/dev/null",
        "-w",
        "%{http_code}",
        `https://${one.address}:6443/api`,
      ]),
      "401",
    );
  });

  await step("metrics say what runs", async (t) => {
    const metrics = await (await leader()).run(["curl", "-fsS", "http://127.0.0.1:4001/metrics"]);
    t.match(metrics, 'trivet_kubernetes_program_up{program="kube-scheduler"} 1');
    t.match(metrics, "trivet_kubernetes_nodes_ready 3");
  });

  await step("the leader's agent is killed repeatedly during kubectl apply", async (t) => {
    const before = await readyPods(one, "web", 3);
    const answered: string[] = [];
    let isKilling = true;
    const applying = boxes.map(async (box) => {
      for (let nth = 0; isKilling; nth++) {
        const name = `applied-${boxes.indexOf(box)}-${nth}`;
        await box.apply(listOf({ apiVersion: "v1", kind: "ConfigMap", metadata: { name } })).then(
          () => answered.push(`configmap/${name}`),
          () => t.comment(`${name} got no answer`),
        );
      }
    });
    for (let kills = 0; kills < LEADER_KILLS; kills++) {
      const victim = await leader();
      const { term } = (await victim.status()).raft;
      await victim.signalAgent("KILL");
      await eventually("it follows another leader", async () => (await victim.status()).raft.term > term);
      const count = answered.length;
      await eventually("more are applied", async () => answered.length >= count + 10);
    }
    isKilling = false;
    await Promise.all(applying);
    for (const box of boxes) {
      const found = new Set(
        (await eventually("a list", () => box.kubectl("get configmaps -o name"))).split("\n"),
      );
      t.strictSame(
        answered.filter((name) => !found.has(name)),
        [],
        `${box.name} has all ${answered.length}`,
      );
    }
    await eventually("only the leader runs the controllers", async () => {
      const { kubernetes } = await one.status();
      const running = kubernetes?.boxes.flatMap((box, nth) => (box.hasControllers ? [boxes[nth]] : []));
      return kubernetes?.isWell === true && running?.length === 1 && running[0] === (await leader());
    });
    t.strictSame(await readyPods(one, "web", 3), before, "no pod was touched");
    const startMs = performance.now();
    await one.kubectl("rollout restart deployment/web");
    await one.kubectl("rollout status deployment/web");
    reportTime(t, 40_000, performance.now() - startMs, "a rollout, which has not waited for an old lease");
  });

  await step("a deleted Node comes back", async (t) => {
    await one.kubectl("delete node shop-3");
    await one.kubectl("wait --for=create node/shop-3 --timeout=120s");
    t.match(await one.kubectl("wait --for=condition=Ready node/shop-3 --timeout=120s"), "condition met");
  });

  await step("all boxes off, and on again", async (t) => {
    const state = join(three.directory, "lib/trivet-kubernetes");
    const snapshots = join(state, "containerd/io.containerd.snapshotter.v1.overlayfs/snapshots");
    const digests = (await three.listImages()).match(/sha256:\w+/g);
    const known = readdirSync(snapshots);
    writeBusyboxImage(join(shop.directory, "cut.tar"), "trivet.local/cut:1", "a layer of its own");
    await three.trivet("image", "import", join(shop.directory, "cut.tar"));
    // A fetch would discard the half-done import below.
    await two.untilImage("trivet.local/cut:1");
    const ctr = `ctr -a ${CONTAINERD_SOCKET} -n k8s.io`;
    writeNodeImage(join(shop.directory, "half.tar"), "trivet.local/half:1");
    await two.run([
      "sh",
      "-c",
      `(head -c 9M ${shop.directory}/half.tar; sleep 1000) 2>&- | ${ctr} images import - >&- 2>&- &`,
    ]);
    await eventually("another import is half done", () =>
      two.run(["sh", "-c", `${ctr} content active | grep layer.tar.*MB`]),
    );
    await Promise.all(boxes.map((box) => box.cutPower()));
    // Simulate what a real power cut in the middle of that import would have left.
    const [unsynced = ""] = readdirSync(snapshots).filter((name) => !known.includes(name));
    truncateSync(join(snapshots, unsynced, "fs/bin/busybox"));
    writeFileSync(join(state, "unsynced-import.json"), JSON.stringify(digests));

    const startMs = performance.now();
    for (const box of boxes) box.boot();
    await one.untilHealthy(3);
    reportTime(t, READY_MS, performance.now() - startMs, "all nodes are ready");
    await checkNetwork(t, two);
    t.equal(await eventually("the volume", () => two.kubectl("exec ledger-0 -- cat /data/note")), "kept");
    t.equal(await sales(two), '{"sales":1,"cents":250}');
    t.equal(
      await two.kubectl("get nodes -l aisle -o name"),
      "",
      "a label that was removed from the box is gone",
    );
    const spec = podSpecOf("echo whole", { image: "trivet.local/cut:1", imagePullPolicy: "Never" });
    await one.apply(listOf(podOf("cut", { ...spec, nodeName: "shop-3", restartPolicy: "Never" })));
    t.equal(
      await eventually("the image is repaired", async () => (await one.kubectl("logs cut")) || null),
      "whole",
    );
  });

  await step("pods keep working when routes are lost, and when Docker is installed", async (t) => {
    t.notMatch(await one.run(["sh", "-ec", "ip route flush proto 84; ip route"]), "via");
    await two.run(["iptables", "--policy", "FORWARD", "DROP"]);
    await checkNetwork(t, three);
  });

  await step("a box with a modem keeps its programs running while its cable is unplugged", async (t) => {
    const modem =
      "link add modem up type veth peer name far\nlink set far up\naddress add 100.64.0.2/24 dev modem\n";
    await three.run(["ip", "-batch", "-"], modem);
    const programs = () => three.run(["pgrep", "-x", "kube-apiserver|kube-proxy|coredns"]);
    const before = await programs();
    shop.network.setCable(2, "down");
    await eventually("its API server is not ready", async () => {
      const own = (await three.status()).kubernetes?.boxes.find(({ name }) => name === "shop-3");
      return own?.running.includes("kube-apiserver") === false;
    });
    shop.network.setCable(2, "up");
    await three.untilHealthy(3);
    await one.untilHealthy(3);
    t.equal(await programs(), before);
    await three.run(["ip", "link", "delete", "modem"]);
  });

  await step("the switch drops out briefly", async (t) => {
    const before = await readyPods(one, "web", 3);
    // The leader is the last to notice, and it must not blame the others.
    for (const outageMs of [2_000, 3_000, 4_000, 5_000]) {
      for (const box of boxes) box.setCable("down");
      await delay(outageMs);
      for (const box of boxes) box.setCable("up");
      await one.kubectl(`create configmap after-${outageMs}`);
      await one.untilHealthy(3);
    }
    t.strictSame(await readyPods(one, "web", 3), before, "no pod was touched");
  });

  await step("all boxes get new addresses at once", async (t) => {
    const before = await readyPods(one, "web", 3);
    const startMs = performance.now();
    await shop.network.renumber("10.78.0");
    await eventually("the Nodes have them", async () => {
      const addresses = await one.kubectl("get nodes -o jsonpath={.items[*].status.addresses[0].address}");
      return addresses === boxes.map(({ address }) => address).join(" ");
    });
    await one.untilHealthy(3);
    await checkNetwork(t, three);
    t.comment(`pods reach one another after ${Math.round(performance.now() - startMs)} ms`);
    t.strictSame(await readyPods(one, "web", 3), before, "no pod was touched");
    t.equal(await sales(one), '{"sales":1,"cents":250}');
    t.ok(await eventually("a pod reaches each API server", asksApi));
  });

  await step("a box dies, is removed, and a new one takes its name", async (t) => {
    await one.apply(statefulSetOf("lost", "shop-2"));
    t.match(await readyPods(one, "lost", 1), [{ node: "shop-2" }]);
    const asker = await readyPods(one, "asker", 1);
    const stolen = join(shop.directory, "stolen.yaml");
    writeFileSync(stolen, await two.trivet("kubeconfig"));
    const withStolen = () =>
      one.kubectl(`--kubeconfig=${stolen} --context=shop-1 --insecure-skip-tls-verify get nodes`);
    t.match(await withStolen(), "shop-2");
    await two.cutPower();
    await eventually("status says what waits", async () =>
      /shop-2 is out of service: .* Pods that use these volumes are waiting for the box: default\/data-lost-0\./.test(
        await one.trivet("status"),
      ),
    );
    await eventually("it is removed", () => one.trivet("node", "remove", "--stolen", "shop-2"));
    await eventually("its certificates are refused", () =>
      withStolen().then(
        () => false,
        (error: Error) => /logged in|provide credentials/.test(error.message),
      ),
    );
    await eventually("its Node is gone", async () => (await nodeNames(one)) === "shop-1 shop-3");
    t.ok(await eventually("a pod with the former authority gets answers", asksApi));
    t.strictSame(await readyPods(one, "asker", 1), asker, "and has not restarted");

    const token = join(shop.directory, "token");
    writeFileSync(token, await eventually("a join token", () => one.trivet("token", "create", "--join")), {
      mode: 0o600,
    });
    spare.boot("--token-file", token);
    boxes[1] = spare;
    await eventually("the new box is ready", async () =>
      /shop-2 +Ready/.test(await spare.kubectl("get nodes")),
    );
    t.ok(await eventually("the same pod gets answers from the new box, too", asksApi));
    t.match(
      await spare.trivet("status"),
      "The volume of default/data-lost-0 was on a box that has left the cluster, and is waiting: it has no backup",
    );
    await one.kubectl("delete statefulset/lost pvc/data-lost-0");
    await one.untilHealthy(3);
    await checkNetwork(t, spare);
    const trusted = await one.kubectl(
      "get -n kube-system configmap extension-apiserver-authentication -o jsonpath={.data.client-ca-file}",
    );
    t.equal(trusted.match(/BEGIN CERTIFICATE/g)?.length, 1, "aggregated APIs trust only the new authority");
  });

  await step("a box that leaves is drained, within the budgets, and taken out", async (t) => {
    await one.kubectl("delete deployment till");
    await one.apply(
      listOf(
        podOf("guarded", podSpecOf("exec sleep 86400", {}, { nodeName: "shop-3" }), {
          labels: { app: "guarded" },
        }),
      ),
    );
    await readyPods(one, "guarded", 1);
    await one.kubectl("create pdb guarded --selector=app=guarded --min-available=1");
    const cordon = () => one.kubectl("get node shop-3 -o jsonpath={.spec.unschedulable}");
    const interrupted = t.rejects(three.trivet("node", "leave"));
    await eventually("it is cordoned", async () => (await cordon()) === "true");
    await three.signalAgent("KILL");
    await interrupted;
    await eventually("a leave that was cut short leaves no cordon", async () => (await cordon()) === "");
    await three.untilHealthy(3);

    const leaving = eventually("it has left", () => three.trivet("node", "leave"));
    await eventually("only the guarded pod is left there", async () => {
      const cordoned = await cordon();
      return (
        cordoned === "true" &&
        (await one.kubectl(
          "get pods --field-selector=spec.nodeName=shop-3,status.phase!=Succeeded -o name",
        )) === "pod/guarded"
      );
    });
    t.equal((await three.status()).cluster.id, (await one.status()).cluster.id, "it is still in the cluster");
    await one.kubectl("delete pdb guarded");
    await leaving;
    await t.rejects(
      three.run(["pgrep", "kube|containerd$|coredns|httpd|pause"]),
      { code: 1 },
      "nothing runs there",
    );
    await eventually("its Node is gone", async () => (await nodeNames(one)) === "shop-1 shop-2");
    await one.untilHealthy(2);
    await checkNetwork(t, one);
  });
});
