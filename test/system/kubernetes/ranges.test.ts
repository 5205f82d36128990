import { t } from "tap";
import { describeProblem } from "../../../agent/core/status/problems.ts";
import { type Box, eventually, Shop } from "./shop.ts";
import { WEB } from "./workloads.ts";

t.test("a shop whose network is in the pods' range chooses other ranges", async (t) => {
  const shop = await Shop.open(["shop-1", "shop-2"]);
  t.teardown(() => shop.close());
  const [one, two] = shop.boxes as [Box, Box];

  one.boot("--kubernetes-cluster-cidr", "10.77.0.0/16");
  const problem = await eventually(
    "a problem",
    async () =>
      (await one.status()).problems.map(describeProblem).find((text) => text.includes("reserved")) ?? null,
  );
  t.match(problem, /eth0 has an address in 10\.77\.0\.0\/16.* Set kubernetes-cluster-cidr to a free range/);
  await one.cutPower();

  one.boot("--kubernetes-cluster-cidr", "172.20.0.0/16", "--kubernetes-service-cidr", "192.168.100.0/24");
  await one.untilHealthy(1);
  two.boot();
  await two.untilHealthy(2);
  t.match(
    (await two.status()).problems
      .filter(({ id }) => id === "a-box-ignores-its-address-range")
      .map(describeProblem),
    [
      /Set `kubernetes-cluster-cidr: 172\.20\.0\.0\/16`/,
      /Set `kubernetes-service-cidr: 192\.168\.100\.0\/24`/,
    ],
    "a box without the settings uses the cluster's ranges, and says so",
  );

  await one.apply(WEB);
  await one.kubectl("rollout status deployment/web");
  const pods = (await one.kubectl("get pods -o jsonpath={.items[*].status.podIP}")).split(" ");
  t.strictSame(
    new Set(pods.map((address) => address.replace(/\.\d+$/, ""))),
    new Set(["172.20.1", "172.20.2"]),
  );
  const inPod = (command: string) =>
    eventually(command, () => one.kubectl(`exec deployment/web -- ${command}`));
  const own = await inPod("hostname -i");
  for (const address of pods)
    t.equal(await inPod(`wget -qO- http://${address}:8080/cgi-bin/peer`), own, "pods meet without NAT");
  t.match(await inPod("wget -qO- http://web"), /^web-/);
  t.match(
    await inPod("nslookup -type=A kubernetes.default.svc.cluster.local 192.168.100.10"),
    /Address: 192\.168\.100\.1$/,
  );
  t.match(
    await two.kubectl("--server https://192.168.100.1 get namespace default"),
    /Active/,
    "the API server's certificate has its Service's address",
  );
});
