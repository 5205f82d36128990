import { rm } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import type { Image } from "../../../agent/services/kubernetes/host-client.ts";
import { HOST_SOCKET } from "../../../agent/services/kubernetes/installation.ts";
import { writeBusyboxImage } from "./images.ts";
import { type Box, Shop } from "./shop.ts";

const IMAGE = "shop.example/till:1";

t.test("an archive that is added and removed between two scans no longer holds its image", async (t) => {
  const shop = await Shop.open(["shop-1"]);
  t.teardown(() => shop.close());
  const [box] = shop.boxes as [Box];
  box.boot();
  await box.untilHealthy(1);
  // A stopped agent cannot scan the directory, so the test makes its requests to the root program instead.
  await box.signalAgent("STOP");
  const call = (verb: string, argument: unknown) =>
    box.run([
      "curl",
      "-fsS",
      "--unix-socket",
      HOST_SOCKET,
      "-d",
      JSON.stringify(argument),
      `http://box/${verb}`,
    ]);
  const isArchived = async () => {
    const images: readonly Image[] = JSON.parse(await call("keep-images", []));
    return images.find(({ name }) => name === IMAGE)?.isArchived;
  };

  writeBusyboxImage(join(box.images, ".till.tar"), IMAGE, "1");
  await call("add-image-archive", "till.tar");
  t.equal(await isArchived(), true);
  await rm(join(box.images, "till.tar"));
  t.equal(await isArchived(), false);
});
