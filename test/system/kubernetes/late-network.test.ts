import { t } from "tap";
import { type Box, eventually, Shop } from "./shop.ts";
import { WEB } from "./workloads.ts";

t.test("boxes that start before their network does", async (t) => {
  // Their cards were written from one image, so they all have the same name.
  const shop = await Shop.open(["raspberrypi", "raspberrypi", "raspberrypi"]);
  t.teardown(() => shop.close());
  const [one, , three] = shop.boxes as [Box, Box, Box];
  for (const box of shop.boxes) {
    box.setCable("down");
    box.boot();
  }
  for (const box of shop.boxes) await box.untilHealthy(1);
  await three.apply(WEB);
  await three.kubectl("rollout status deployment/web");
  await three.kubectl("create secret generic pin --from-literal=pin=1234");
  const keysOfOne = () => one.run(["cat", "/var/lib/trivet/kubernetes-secret-keys"]);
  const formerKey = await keysOfOne();
  t.pass("each is a cluster of its own, and runs pods without a network");

  for (const box of shop.boxes) box.setCable("up");
  for (const box of shop.boxes) await box.untilHealthy(3);
  const nodes = await one.kubectl("get nodes --no-headers");
  t.match(nodes, /^raspberrypi +Ready.*(?:\nraspberrypi-[0-9a-f]{6} +Ready.*){2}$/, "they are one cluster");
  t.match(
    await one.kubectl("get deployment web"),
    /web +3\/3/,
    "which has the deployment that was created on one of them",
  );
  t.equal(atob(await one.kubectl("get secret pin -o jsonpath={.data.pin}")), "1234", "and its Secret");
  t.match(await keysOfOne(), `${formerKey}\n`, "a box keeps the key for its former cluster's backups");
  await one.kubectl("rollout restart deployment/web");
  await one.kubectl("rollout status deployment/web");
  const pods = (await one.kubectl("get pods -o jsonpath={.items[*].status.podIP}")).split(" ");
  t.ok(new Set(pods.map((address) => address.split(".")[2])).size > 1, "pods run on the other boxes, too");
  t.match(
    await eventually("the Service", () => one.kubectl("exec deployment/web -- wget -qO- http://web")),
    /^web-/,
  );
});
