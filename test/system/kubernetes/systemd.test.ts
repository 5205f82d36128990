import { randomBytes } from "node:crypto";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { t } from "tap";
import { deriveSecret, KubernetesAuthority } from "../../../agent/protocol/kubernetes/authority.ts";
import { makeKubernetesPackage } from "../../harness/archives.ts";
import { needPrograms, pathOf } from "../../harness/programs.ts";
import { reportTime } from "../../harness/time-goal.ts";
import { type DebianHost, DebianHosts } from "../hosts/debian-hosts.ts";
import { buildBoxPackages } from "../release.ts";
import { writeBusyboxImage } from "./images.ts";
import { eventually, stepsOf } from "./shop.ts";
import { statefulSetOf, WEB } from "./workloads.ts";

needPrograms("etcd");

const RELEASE = "trixie+kubernetes";
const UNPRIVILEGED = ["kube-apiserver", "kube-controller-manager", "kube-scheduler", "coredns"];

t.test("the packages, on Debian with systemd", async (t) => {
  const directory = mkdtempSync(join(tmpdir(), "trivet-packages-"));
  const packages = [
    ...(await buildBoxPackages()),
    (await makeKubernetesPackage(join(directory, "build"), pathOf)).path,
  ];
  writeBusyboxImage(join(directory, "busybox.tar"));
  const machines = await DebianHosts.boot(2, RELEASE);
  t.teardown(async () => {
    await machines.end();
    rmSync(directory, { recursive: true });
  });
  const [one, two] = machines.hosts as [DebianHost, DebianHost];
  const step = stepsOf(t);
  const sh = async (host: DebianHost, script: string): Promise<string> =>
    (await host.run("sh", "-ec", script)).trim();
  const shows = (host: DebianHost, script: string, wanted: RegExp): Promise<true> =>
    eventually(`${script} shows ${wanted}`, async () => {
      const shown = await sh(host, script);
      if (wanted.test(shown)) return true;
      throw new Error(shown);
    });
  const install = async (host: DebianHost): Promise<void> => {
    await host.put(join(directory, "busybox.tar"), "root/busybox.tar");
    await host.install(...packages);
  };
  const configure = (host: DebianHost, line: string) =>
    sh(host, `echo '${line}' > /etc/trivet/trivet.yaml; systemctl restart trivet`);
  const untilHealthy = (host: DebianHost) => sh(host, "trivet status --wait kubernetes --timeout 4m");
  const pidsOf = (host: DebianHost) =>
    sh(host, "pgrep -x 'kube-apiserver|kubelet|kube-proxy|coredns|containerd|httpd|sleep'");

  await step("a lone box without a key is a node after apt install", async (t) => {
    await install(one);
    const startMs = performance.now();
    await shows(one, "trivet kubectl get nodes", /shop-1 +Ready/);
    reportTime(t, 30_000, performance.now() - startMs, "trivet kubectl shows it as ready");
    await untilHealthy(one);
  });

  await step("runs pods, with DNS and a volume", async (t) => {
    await sh(one, "trivet image import /root/busybox.tar");
    await one.write("root/web.json", WEB);
    await one.write("root/ledger.json", statefulSetOf("ledger", "shop-1"));
    await sh(one, "trivet kubectl apply -f /root/web.json -f /root/ledger.json");
    t.ok(
      await shows(
        one,
        "trivet kubectl exec ledger-0 -- sh -c 'wget -qO /data/page http://web; cat /data/page'",
        /^web-/,
      ),
    );
    await sh(one, "trivet kubectl rollout status deployment/web");
  });

  await step("as little as possible runs as root, and each program sees only its own keys", async (t) => {
    for (const unit of ["trivet", ...UNPRIVILEGED.map((name) => `trivet-kube@${name}`)]) {
      const pid = await sh(one, `systemctl show --property=MainPID --value ${unit}`);
      const status = await sh(one, `cat /proc/${pid}/status`);
      t.match(status, /^Uid:\t[1-9]/m, unit);
      t.match(status, unit.endsWith("coredns") ? /^CapEff:\t0+400$/m : /^CapEff:\t0+$/m, unit);
      if (unit !== "trivet")
        t.equal(await sh(one, `ls /proc/${pid}/root/run/trivet-kubernetes`), unit.split("@")[1]);
    }
    const asNobody = "setpriv --reuid=65534 --regid=65534 --clear-groups";
    await t.rejects(sh(one, `${asNobody} trivet kubectl get nodes`), /Permission denied: run this as root/);
    await t.rejects(
      sh(one, `${asNobody} /usr/lib/trivet/node -e 'net.connect("/run/trivet-kubernetes.sock")'`),
      /EACCES/,
    );
    t.ok(
      await shows(one, "systemctl show --property=ActiveState trivet-kubernetes.service", /=inactive/),
      "the root program ends",
    );
  });

  await step("the agent has priority, and the disk's reserve", async (t) => {
    const pid = await sh(one, "systemctl show --property=MainPID --value trivet");
    t.match(
      await sh(one, "findmnt -n -o OPTIONS /var/lib/private"),
      `resuid=${await sh(one, `stat -c %u /proc/${pid}`)}`,
    );
    t.match(await sh(one, `cat /proc/${pid}/cgroup`), /cpu\b.*:\/trivet.slice|^0::\/trivet.slice/m);
    const weight = (slice: string) =>
      sh(
        one,
        `cd /sys/fs/cgroup; cat cpu/${slice}.slice/cpu.shares 2> /dev/null || cat ${slice}.slice/cpu.weight`,
      ).then(Number);
    t.ok((await weight("trivet")) >= 5 * (await weight("kubepods")), "the kernel has the weight");
    t.equal(await sh(one, "systemctl show --property=Slice --value trivet-fence"), "trivet.slice");
  });

  await step("the add-ons work in their sandbox", async (t) => {
    t.ok(await shows(one, "trivet kubectl top nodes", /shop-1 +\d+m/));
    await sh(one, "trivet kubectl create -n kube-system configmap own --from-literal=zero=/dev/zero");
    await sh(
      one,
      "trivet kubectl label -n kube-system configmap own trivet.local/devices=true; trivet addon enable devices",
    );
    t.ok(await shows(one, "trivet kubectl describe node shop-1", /trivet.local\/zero: +1/));
  });

  await step("logs outlive their pod, and the agent's its restart", async (t) => {
    await sh(
      one,
      "trivet kubectl run once --image=trivet.local/busybox:1 --restart=Never -- echo out of paper",
    );
    await shows(one, "trivet kubectl get pod once", /Completed/);
    await sh(one, "trivet kubectl delete pod once; systemctl kill --signal=KILL trivet");
    await shows(one, "ls /var/log/pods | grep -c once || true", /^0$/);
    t.ok(await shows(one, "trivet app logs default --grep paper", /^\S+Z shop-1 once\/once out of paper$/));
    const own = await sh(one, "trivet logs --since 1h --grep 'Serving\\.|exited'");
    t.match(own, /Z info +Serving\..*\n.*Z warn .*Main process exited, code=killed.*\n.*Z info +Serving\./);
    t.notMatch(await sh(one, "trivet logs"), /<\d>/);
    await untilHealthy(one);
  });

  await step("Debian's vmagent sends metrics from its sandbox to any receiver", async (t) => {
    await configure(one, "metrics-to: http://ana:a%2Cb@127.0.0.1:8428/api/v1/write");
    await shows(one, "trivet status", /sends no metrics: the package victoria-metrics is not installed/);
    await one.download("victoria-metrics");
    await sh(one, "systemctl mask victoria-metrics; apt-get install -y victoria-metrics");
    await sh(
      one,
      "systemd-run victoria-metrics -httpListenAddr=127.0.0.1:8428 -storageDataPath=/root/metrics -httpAuth.username=ana -httpAuth.password=a,b",
    );
    const query = "http://ana:a%2Cb@127.0.0.1:8428/api/v1/export?match=up";
    const ask = `/usr/lib/trivet/node -e 'http.get("${query}", (response) => response.pipe(process.stdout))'`;
    for (const job of ["trivet", "kubelet"])
      t.ok(await shows(one, ask, new RegExp(`"job":"${job}".*"values":\\[(0,)*1`)));
    t.notMatch(await sh(one, "ps -o user,args -C vmagent"), /^root|8428|a,b/m);
    await configure(one, "");
    t.ok(await shows(one, "systemctl is-active trivet-kube@vmagent || true", /^inactive$/));
    await untilHealthy(one);
  });

  await step("an upgrade of the agent leaves programs and pods alone", async (t) => {
    const before = await pidsOf(one);
    await sh(one, "dpkg --install /root/trivet_*.deb");
    await untilHealthy(one);
    t.equal(await pidsOf(one), before);
  });

  await step(
    "without the agent, the fence removes the address and kills the kubelet and the StatefulSet",
    async (t) => {
      const site = (await sh(one, "hostname -I")).replace(/\d+(?: .*)?$/, "50");
      await configure(one, `site-address: ${site}/24`);
      await shows(
        one,
        `trivet kubeconfig > /root/shop.yaml; trivet kubectl --kubeconfig /root/shop.yaml cluster-info`,
        /\.50:6443/,
      );
      await untilHealthy(one);
      const running =
        "pgrep -lx 'kubelet|httpd|sleep' | cut -d' ' -f2 | sort -u; ip -o address | grep -o /32 | tail -n +2";
      t.equal(await sh(one, running), "httpd\nkubelet\nsleep\n/32");
      await t.rejects(sh(one, "systemctl stop trivet-fence"), /refused/);
      await sh(one, "systemctl stop trivet; systemctl kill --signal=KILL trivet-fence");
      await shows(one, running, /^httpd$/);
      await configure(one, "");
      t.ok(await shows(one, running, /^httpd\nkubelet\nsleep$/));
      await untilHealthy(one);
    },
  );

  await step("status reports a program that is not running", async (t) => {
    await sh(one, "echo MORE_FLAGS=--no-such-flag > /etc/default/trivet-kube-proxy; pkill kube-proxy");
    t.ok(
      await shows(
        one,
        "trivet status",
        /shop-1: kube-proxy keeps restarting.*no-such-flag.*\n.* journalctl -u trivet-kube@kube-proxy/,
      ),
    );
    t.match(await sh(one, "journalctl -u trivet-kube@kube-proxy"), "no-such-flag");
    await sh(one, "rm /etc/default/trivet-kube-proxy");
    await untilHealthy(one);
  });

  await step("it gets a key, and a second box becomes a node automatically", async (t) => {
    const key = randomBytes(32).toString("hex");
    for (const host of [one, two]) await host.write("etc/credstore/trivet-key", key);
    await sh(one, "systemctl restart trivet");
    await install(two);
    await shows(two, "trivet kubectl get nodes", /shop-1 +Ready.*\nshop-2 +Ready/);
    await untilHealthy(two);
    t.match(await sh(two, "trivet kubectl exec ledger-0 -- cat /data/page"), /^web-/);
  });

  await step("everything comes back after a power cut", async (t) => {
    await Promise.all([one.kill(), two.kill()]);
    await Promise.all([one.boot(), two.boot()]);
    await untilHealthy(one);
    t.ok(
      await shows(
        two,
        "trivet kubectl exec ledger-0 -- sh -c 'cat /data/page; wget -qO- http://web'",
        /^web-.*\nweb-/,
      ),
    );
  });

  await step("kubernetes: vote takes a box out of Kubernetes, and not out of the cluster", async (t) => {
    await configure(two, "kubernetes: vote");
    t.ok(await shows(one, "trivet kubectl get nodes -o name", /^node\/shop-1$/));
    t.ok(
      await shows(
        two,
        "systemctl list-units --state=active --no-legend 'trivet-kube@*'; ip route show proto 84",
        /^$/,
      ),
    );
    t.match(await sh(two, "trivet sql 'SELECT 42'"), "42");
  });

  await step("apt remove stops all pods, and keeps the volumes", async (t) => {
    await sh(one, "apt-get remove -y trivet-kubernetes");
    await t.rejects(sh(one, "pgrep -x 'kube.*|coredns|httpd|pause'"), { code: 1 });
    t.match(await sh(one, "cat /var/lib/trivet-kubernetes/volumes/*/page"), /^web-/);
    t.notMatch(await sh(one, "trivet status --wait leader"), "Kubernetes");
  });

  await step("with an external etcd over TLS, the objects are stored there", async (t) => {
    const secret = deriveSecret(randomBytes(32));
    const authority = new KubernetesAuthority(secret);
    const server = authority.issue({ user: "etcd", names: ["127.0.0.1"] });
    const client = authority.issue({ user: "api" });
    const files = {
      "ca.crt": authority.certify(authority),
      "client.crt": client.cert,
      "client.key": client.key,
    };
    for (const [name, text] of Object.entries(files))
      await two.write(`etc/trivet/kubernetes-datastore/${name}`, text);
    await two.write("root/etcd.pem", server.cert + server.key);
    await two.put("/usr/bin/etcd", "usr/local/bin/etcd");
    const url = "https://127.0.0.1:2379";
    const tls =
      "--cert-file /root/etcd.pem --key-file /root/etcd.pem --client-cert-auth --trusted-ca-file /etc/trivet/kubernetes-datastore/ca.crt";
    await sh(
      two,
      `systemd-run etcd --data-dir /root/etcd --listen-client-urls ${url} --advertise-client-urls ${url} ${tls}`,
    );
    await configure(two, `kubernetes-datastore: ${url}`);
    t.ok(await shows(two, "trivet kubectl get nodes", /shop-2 +Ready/));
    await sh(
      two,
      "trivet kubectl create deployment elsewhere --image=trivet.local/busybox:1 -- sleep 86400; trivet image import /root/busybox.tar",
    );
    t.ok(await shows(two, "trivet kubectl get pods", /^NAME.*\nelsewhere.* Running .*$/));
    t.match(await sh(two, "grep -rl /registry/deployments/default/elsewhere /root/etcd"), "/wal/");
    t.notMatch(await sh(two, "ls /run/trivet"), "etcd.sock");
  });

  await step("status says what to do about the box without the package, and about a bad label", async (t) => {
    t.match(
      await sh(two, "trivet status"),
      /shop-1: Kubernetes is not running on this box\.\n +Install the package/,
    );
    await configure(one, "kubernetes: off");
    await untilHealthy(two);
    await sh(
      two,
      "echo 'labels: { aisle: a-, floor: b }' >> /etc/trivet/trivet.yaml; systemctl restart trivet",
    );
    t.ok(await shows(two, "trivet kubectl get nodes -l floor=b -o name", /^node\/shop-2$/));
    t.ok(await shows(two, "trivet status", /shop-2: Cannot set the Kubernetes label aisle=a-/));
  });
});
