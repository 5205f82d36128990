import { generateKeyPairSync } from "node:crypto";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { type Test, t } from "tap";
import { type Box, eventually, Shop } from "./shop.ts";
import { listOf, podOf, podSpecOf, serviceOf, WEB_SCRIPT, workloadOf } from "./workloads.ts";

/**
 * This is not the Kubernetes conformance suite, which needs its own program and images from a registry. These are our own samples
 * from its areas (the SIGs in its `conformance.yaml`). They target what Trivet configures, on two boxes.
 */

const SLEEP = "exec sleep 86400";
const WAIT = "--timeout=180s";

t.test("samples from the conformance areas", async (t) => {
  const shop = await Shop.open(["shop-1", "shop-2"]);
  t.teardown(() => shop.close());
  const [one, two] = shop.boxes as [Box, Box];
  for (const box of shop.boxes) box.boot();
  await one.untilHealthy(2);
  await eventually("the default service account", () => one.kubectl("get serviceaccount default"));
  await one.kubectl("label namespace default pod-security.kubernetes.io/enforce=privileged");
  const area = (name: string, body: (t: Test) => Promise<unknown>) => t.test(name, body);
  const until = (words: string, wanted: RegExp) => one.untilShown(words, wanted);
  const shell = (pod: string, script: string) =>
    eventually(script, () => one.kubectl(`exec ${pod} -- sh -ec`, script));
  const objectOf = (apiVersion: string, kind: string, name: string, more: object = {}) => ({
    apiVersion,
    kind,
    metadata: { name },
    ...more,
  });

  await one.apply(
    listOf(
      workloadOf(
        "DaemonSet",
        "web",
        podSpecOf(WEB_SCRIPT, { ports: [{ containerPort: 8080, hostPort: 8081 }] }),
      ),
      podOf("client", podSpecOf(SLEEP, {}, { nodeName: "shop-1" })),
    ),
  );
  await one.kubectl(`rollout status daemonset/web ${WAIT}`);

  await area("architecture: two ready nodes without taints", async (t) => {
    t.equal(await one.kubectl("get nodes -o jsonpath={.items[*].spec.taints}"), "");
    t.match(await two.kubectl("get daemonset web"), /web +2 +2 +2/);
  });

  await area("api-machinery: custom resources, pages, conflicts, quotas, garbage, namespaces", async (t) => {
    const names = { plural: "tills", kind: "Till" };
    const versions = [
      { name: "v1", served: true, storage: true, schema: { openAPIV3Schema: { type: "object" } } },
    ];
    const spec = { group: "example.com", scope: "Namespaced", names, versions };
    await one.apply(
      listOf(objectOf("apiextensions.k8s.io/v1", "CustomResourceDefinition", "tills.example.com", { spec })),
    );
    await eventually("the other box serves it", () =>
      two.apply(listOf(...["a", "b", "c"].map((name) => objectOf("example.com/v1", "Till", name)))),
    );
    t.equal((await one.kubectl("get tills --chunk-size=1 -o name")).split("\n").length, 3);
    await t.rejects(one.kubectl("label till a x=y --resource-version=1"), /has been modified/);

    await one.kubectl("create namespace brief");
    await one.kubectl("create -n brief quota few --hard=secrets=0");
    await until("get -n brief quota few", /secrets: 0\/0/);
    await t.rejects(two.kubectl("create -n brief secret generic one"), /exceeded quota/);
    t.match(await one.kubectl(`delete namespace brief ${WAIT}`), "deleted");

    await one.apply(listOf(workloadOf("ReplicaSet", "owner", podSpecOf(SLEEP), { replicas: 2 })));
    await until("get pods -l app=owner -o name", /pod.*\npod/);
    await one.kubectl("delete replicaset owner");
    t.equal(await until("get pods -l app=owner -o name", /^$/), "");
    t.strictSame((await one.kubectl("get endpoints kubernetes")).match(/[\d.]+:6443/g)?.sort(), [
      `${one.address}:6443`,
      `${two.address}:6443`,
    ]);
  });

  await area("apps: a rollout and back, a Job, a CronJob", async (t) => {
    await one.apply(listOf(workloadOf("Deployment", "app", podSpecOf(SLEEP))));
    await one.kubectl("set env deployment/app VERSION=2");
    await one.kubectl(`rollout status deployment/app ${WAIT}`);
    await one.kubectl("rollout undo deployment/app");
    t.match(await one.kubectl(`rollout status deployment/app ${WAIT}`), "successfully rolled out");
    const template = { spec: podSpecOf("true", {}, { restartPolicy: "Never" }) };
    await one.apply(
      listOf(
        objectOf("batch/v1", "Job", "job", { spec: { completions: 2, template } }),
        objectOf("batch/v1", "CronJob", "cron", {
          spec: { schedule: "* * * * *", jobTemplate: { spec: { template } } },
        }),
      ),
    );
    t.match(await one.kubectl(`wait --for=condition=Complete job/job ${WAIT}`), "condition met");
  });

  await area("auth: tokens, the issuer's keys, signing requests, the limits of a node", async (t) => {
    const token = await one.kubectl("create token default");
    const withToken = (path: string) =>
      two.run(["curl", "-sk", "-H", `authorization: Bearer ${token}`, `https://127.0.0.1:6443${path}`]);
    t.match(await withToken("/openid/v1/jwks"), '"alg":"ES256"', "another box accepts the token");
    t.match(await withToken("/api/v1/secrets"), '"code": 403');

    const key = join(shop.directory, "user.key");
    writeFileSync(
      key,
      generateKeyPairSync("ec", { namedCurve: "prime256v1" }).privateKey.export({
        type: "sec1",
        format: "pem",
      }),
    );
    const request = Buffer.from(
      await one.run(["openssl", "req", "-new", "-key", key, "-subj", "/CN=bo"]),
    ).toString("base64");
    const spec = { request, signerName: "kubernetes.io/kube-apiserver-client", usages: ["client auth"] };
    await one.apply(listOf(objectOf("certificates.k8s.io/v1", "CertificateSigningRequest", "bo", { spec })));
    await one.kubectl("certificate approve bo");
    const signed = await eventually(
      "it is signed",
      async () => (await one.kubectl("get csr bo -o jsonpath={.status.certificate}")) || null,
    );
    writeFileSync(`${key}.crt`, Buffer.from(signed, "base64"));
    t.match(
      await two.run([
        "curl",
        "-sk",
        "--cert",
        `${key}.crt`,
        "--key",
        key,
        "https://127.0.0.1:6443/api/v1/pods",
      ]),
      'User \\"bo\\" cannot',
    );

    const asKubelet = "--kubeconfig=/run/trivet-kubernetes/kubelet/kubeconfig";
    await t.rejects(one.kubectl(`${asKubelet} label node shop-2 x=y`), /cannot read|not allowed/);
    t.equal(await one.run(["curl", "-sk", `https://${two.address}:10250/pods`]), "Unauthorized");
  });

  await area("network: Services of each type, DNS, host ports, the proxy", async (t) => {
    await one.apply(
      listOf(
        serviceOf("web", "web", {
          type: "NodePort",
          sessionAffinity: "ClientIP",
          ports: [{ name: "http", port: 80, targetPort: 8080, nodePort: 30001 }],
        }),
        serviceOf("each", "web", { clusterIP: "None" }),
        objectOf("v1", "Service", "alias", {
          spec: { type: "ExternalName", externalName: "web.default.svc.cluster.local" },
        }),
      ),
    );
    t.match(await shell("client", "wget -qO- http://alias"), /^web-/);
    t.equal(
      await shell("client", "for try in 1 2 3 4 5 6 7 8; do wget -qO- http://web; done | sort -u | wc -l"),
      "1",
    );
    t.equal(await shell("client", "nslookup -type=A each.default.svc.cluster.local | grep -c '^Name:'"), "2");
    t.match(
      await shell("client", "nslookup -type=SRV _http._tcp.web.default.svc.cluster.local"),
      / 80 web\.default/,
    );
    for (const port of [30001, 8081])
      t.match(
        await eventually("the port", () =>
          one.run(["curl", "-fsS", "-m", "5", `http://${two.address}:${port}`]),
        ),
        /^web-/,
      );
    t.match(await two.kubectl("get --raw /api/v1/namespaces/default/services/web:http/proxy/"), /^web-/);
    const address = await one.kubectl("get service web -o jsonpath={.spec.clusterIP}");
    t.match(
      await two.run(["curl", "-fsS", "-m", "5", `http://${address}`]),
      /^web-/,
      "from a box without a default route",
    );
  });

  await area("node: init containers, probes, limits, users", async (t) => {
    const volumeMounts = [{ name: "shared", mountPath: "/shared" }];
    const { containers } = podSpecOf("echo first > /shared/note", { name: "init", volumeMounts }) as {
      containers: object[];
    };
    await one.apply(
      listOf(
        podOf(
          "ordered",
          podSpecOf(
            SLEEP,
            { volumeMounts, securityContext: { runAsUser: 7, readOnlyRootFilesystem: true } },
            { initContainers: containers, volumes: [{ name: "shared", emptyDir: { medium: "Memory" } }] },
          ),
        ),
        podOf(
          "unwell",
          podSpecOf(SLEEP, { livenessProbe: { exec: { command: ["false"] }, periodSeconds: 1 } }),
        ),
        podOf(
          "greedy",
          podSpecOf(
            "exec tail /dev/zero",
            { resources: { limits: { memory: "32Mi" } } },
            { restartPolicy: "Never" },
          ),
        ),
      ),
    );
    t.equal(
      await shell("ordered", "cat /shared/note; id -u; touch /tmp/x 2> /dev/null || echo read-only"),
      "first\n7\nread-only",
    );
    t.ok(await until("get pod unwell -o jsonpath={.status.containerStatuses[0].restartCount}", /^[1-9]/));
    t.ok(
      await until(
        "get pod greedy -o jsonpath={.status.containerStatuses[0].state.terminated.exitCode}",
        /^137$/,
      ),
    );
    await one.kubectl("delete pod unwell");
  });

  await area("scheduling: selectors, resources, preemption", async (t) => {
    const cpu = Number(await one.kubectl("get node shop-2 -o jsonpath={.status.capacity.cpu}")) * 0.75;
    const large = (name: string, more: object = {}) =>
      podOf(
        name,
        podSpecOf(
          SLEEP,
          { resources: { requests: { cpu } } },
          { nodeSelector: { "kubernetes.io/hostname": "shop-2" }, ...more },
        ),
      );
    await one.apply(listOf(large("low")));
    await one.kubectl(`wait --for=condition=Ready pod/low ${WAIT}`);
    await one.apply(listOf(large("too-much")));
    t.ok(await until("get pod too-much -o jsonpath={.status.conditions[0].message}", /Insufficient cpu/));
    await one.kubectl("create priorityclass high --value=1000");
    await eventually("the class is known", () =>
      one.apply(listOf(large("high", { priorityClassName: "high" }))),
    );
    t.match(await one.kubectl(`wait --for=condition=Ready pod/high ${WAIT}`), "condition met");
    t.equal(
      await one.kubectl("get pods --field-selector=metadata.name=low,status.phase=Running -o name"),
      "",
    );
    // The scheduler reuses a pod's resources as soon as the pod has stopped. The kubelet deletes the object later.
    await one.kubectl(`wait --for=delete pod/low ${WAIT}`);
    await t.rejects(one.kubectl("get pod low"), /NotFound/);
  });

  await area("storage: ConfigMaps that change, Secrets, the downward API, subpaths", async (t) => {
    await one.kubectl("create configmap settings --from-literal=colour=red");
    await one.kubectl("create secret generic pin --from-literal=pin=1234");
    const sources = [
      { configMap: { name: "settings" } },
      { secret: { name: "pin" } },
      { downwardAPI: { items: [{ path: "name", fieldRef: { fieldPath: "metadata.name" } }] } },
    ];
    const volumeMounts = [
      { name: "all", mountPath: "/all" },
      { name: "all", mountPath: "/pin", subPath: "pin" },
    ];
    await one.apply(
      listOf(
        podOf(
          "reader",
          podSpecOf(SLEEP, { volumeMounts }, { volumes: [{ name: "all", projected: { sources } }] }),
        ),
      ),
    );
    t.equal(await shell("reader", "cat /all/colour /pin /all/name"), "red1234reader");
    await one.kubectl('patch configmap settings -p {"data":{"colour":"green"}}');
    // The kubelet syncs a changed pod immediately, and others only every minute or two.
    await one.kubectl("annotate pod reader looked=again");
    t.equal(await shell("reader", "grep green /all/colour"), "green");
  });

  await area("cli: cp and port-forward", async (t) => {
    const file = join(shop.directory, "page");
    writeFileSync(file, "copied");
    const pod = await one.kubectl(
      "get pods -l app=web --field-selector=spec.nodeName=shop-2 -o jsonpath={.items[0].metadata.name}",
    );
    await one.kubectl(`cp ${file} ${pod}:/www/page`);
    // The port-forward ends when its box does.
    one.kubectl(`port-forward ${pod} 9090:8080`).catch(() => undefined);
    t.equal(
      await eventually("the port", () => one.run(["curl", "-fsS", "http://127.0.0.1:9090/page"])),
      "copied",
    );
  });

  await area("instrumentation: events, and the kubelet's metrics", async (t) => {
    t.ok(await until("get jobs -o name", /job.batch\/cron-/));
    t.match(await two.kubectl("events --for=pod/client"), "Started");
    t.match(
      await one.kubectl("get --raw /api/v1/nodes/shop-2/proxy/metrics/resource"),
      "node_memory_working_set_bytes",
    );
  });
});
