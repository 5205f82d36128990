import { join } from "node:path";
import { t } from "tap";
import { UNSTABLE_BIN } from "../../harness/programs.ts";
import { serveImage, writeBusyboxImage } from "./images.ts";
import { type Box, Shop } from "./shop.ts";
import { listOf, podOf, podSpecOf } from "./workloads.ts";

const IMAGE = "registry.example.com/shop/point-of-sale/till:2";

// Without the package trivet-kubernetes, `trivet dev --kubernetes` uses the distribution's containerd.
process.env["PATH"] = process.env["PATH"]?.replace(`${UNSTABLE_BIN}:`, "");

t.test("boxes with containerd 1 import, share and pull images, and run them", async (t) => {
  const shop = await Shop.open(["shop-1", "shop-2"]);
  t.teardown(() => shop.close());
  const [one, two] = shop.boxes as [Box, Box];
  for (const box of shop.boxes) box.boot();
  await one.untilHealthy(2);
  t.match(await one.kubectl("get nodes -o wide --no-headers"), /containerd:\/\/1\..*\n.*containerd:\/\/1\./);

  const archive = join(shop.directory, "till.tar");
  writeBusyboxImage(archive, IMAGE, "imported");
  await one.trivet("image", "import", archive);
  await two.untilImage(IMAGE);
  const registry = await serveImage(two, "pulled");
  const images = { imported: IMAGE, pulled: registry.image };
  for (const [name, image] of Object.entries(images)) {
    await one.apply(
      listOf(podOf(name, podSpecOf("cat /version; echo; sleep 1d", { image }, { nodeName: two.name }))),
    );
    t.equal(await one.untilShown(`logs ${name}`, /./), name);
  }
});
