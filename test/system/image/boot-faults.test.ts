import { t } from "tap";
import { until } from "../../harness/until.ts";
import { buildImage } from "../release.ts";
import { EMULATORS, U_BOOT } from "./emulators.ts";
import { DEADLINE_MS, Shop, switchOn } from "./shop.ts";

const { arm64 } = EMULATORS;
const { image } = await buildImage("arm64");

// Without this control, the other tests would also pass if their noise never reached the boot loader.
t.test("the tests' serial noise stops Debian's unchanged U-Boot at its prompt", async (t) => {
  const argsFor: typeof arm64.argsFor = async (card, nic) => [
    ...(await arm64.argsFor(card, nic)),
    "-bios",
    U_BOOT,
  ];
  const shop = await Shop.open(t, { emulator: { ...arm64, argsFor }, image, agents: 0 });
  const box = await shop.addBox();
  await switchOn(t, box);
  t.ok(await until("the prompt has the noise", DEADLINE_MS, () => box.hasWritten(/^=> \$GPGGA/m)));
});

t.test("a new system that ends in the emergency shell is rebooted", async (t) => {
  const options = `${arm64.options} systemd.mount-extra=/dev/missing:/mnt`;
  const shop = await Shop.open(t, { emulator: { ...arm64, options }, image, agents: 0 });
  const box = await shop.addBox();
  await box.card.editGrubenv((text) => text.replace(/^good=(\d+)$/m, "good=1\ntrial=$1\ntries=2"));
  const logElapsed = await switchOn(t, box, { hasNoise: false });
  await until("the second boot", DEADLINE_MS, () => box.hasWritten(/Emergency Shell.*Booting Linux/s));
  logElapsed("it boots again");
  t.ok(await box.hasWritten(/^\[ *(?:9\d\d|\d{4})\.\d+\] systemd-shutdown/m), "it has had its 15 minutes");
  t.match(await box.card.readGrubenv(), /^tries=0$/m, "this is its last try");
});
