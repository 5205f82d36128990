import { t } from "tap";
import { until } from "../../harness/until.ts";
import { buildImage } from "../release.ts";
import { RASPBERRY_PI } from "./emulators.ts";
import { DEADLINE_MS, Shop, switchOn } from "./shop.ts";

t.test("a Raspberry Pi 4 with noise on its serial pins gives up on a system that is not there", async (t) => {
  const shop = await Shop.open(t, {
    emulator: RASPBERRY_PI,
    image: (await buildImage("arm64")).image,
    agents: 0,
  });
  const box = await shop.addBox();
  await box.card.editGrubenv((text) => text.replace("\n", "\ntrial=1\ntries=2\n"));

  const logElapsed = await switchOn(t, box);
  await until("its kernel has booted", DEADLINE_MS, () =>
    box.hasWritten(/Machine model: Raspberry Pi 4 .* Run \/init as init process/s),
  );
  logElapsed("its kernel has booted");
  t.match(await box.card.readGrubenv(), /^tries=0$/m, "GRUB has counted both tries on U-Boot");
  t.ok(await box.hasWritten(/Loading the device tree bcm2711-rpi-4-b/), "the kernel has its own device tree");
});
