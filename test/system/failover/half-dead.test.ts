import { execFileSync } from "node:child_process";
import { writeFileSync } from "node:fs";
import { basename, join } from "node:path";
import { t } from "tap";
import { reportTime } from "../../harness/time-goal.ts";
import { type Box, eventually, Shop } from "../kubernetes/shop.ts";
import { Scene } from "./scene.ts";

/** On its own, Kubernetes evicts a pod 300 s after its Node stops being ready, and never replaces a StatefulSet's pod. */
const ALONE_MS = 300_000;

/** A separate file system for a box's `/var/lib`, which becomes read-only on an error, like that of an SD card. */
class Card {
  readonly #image: string;
  readonly #path: string;

  constructor({ directory }: Box) {
    this.#image = join(directory, "card");
    this.#path = join(directory, "lib");
    execFileSync("mkfs.ext4", ["-q", "-e", "remount-ro", "-d", this.#path, this.#image, "2G"]);
    this.#mount();
  }

  fail(): void {
    const device = execFileSync("findmnt", ["-no", "SOURCE", this.#path], { encoding: "utf8" }).trim();
    writeFileSync(`/sys/fs/ext4/${basename(device)}/trigger_fs_error`, "worn out");
  }

  /** Repairs the card while its box is off. It uses a copy, because the other boxes still have the old file system mounted. */
  mend(): void {
    this.remove();
    execFileSync(
      "sh",
      ["-c", 'cp "$0" "$0.new" && mv "$0.new" "$0" && e2fsck -y "$0" || [ $? = 1 ]', this.#image],
      { stdio: "ignore" },
    );
    this.#mount();
  }

  remove(): void {
    execFileSync("umount", [this.#path]);
  }

  #mount(): void {
    execFileSync("mount", ["-o", "loop", this.#image, this.#path]);
  }
}

t.test("a box is half dead", async (t) => {
  const shop = await Shop.open(["shop-1", "shop-2", "shop-3"]);
  const [witness, other, victim] = shop.boxes as [Box, Box, Box];
  const card = new Card(victim);
  t.teardown(async () => {
    await victim.cutPower();
    card.remove();
    await shop.close();
  });
  // The agent's data is on another disk, so the agent survives the card's failure.
  const flags = ["--data", "/var/log/agent"];
  witness.boot();
  other.boot();
  victim.boot(...flags);
  const scene = await Scene.open(shop, 3);
  const freezeKubelet = () => victim.run(["pkill", "-STOP", "-x", "kubelet"]);
  const cases = [
    {
      name: "its kubelet is frozen",
      fail: freezeKubelet,
      isFrozen: false,
      reason: "the kubelet is not working",
    },
    {
      name: "its kubelet and its agent are frozen",
      fail: freezeKubelet,
      isFrozen: true,
      reason: "the agent is unreachable and the kubelet is hung",
    },
    {
      name: "its disk is read-only",
      fail: () => card.fail(),
      isFrozen: false,
      reason: "the disk is not writable",
    },
    {
      name: "its disk is read-only, and its agent is frozen",
      fail: () => card.fail(),
      isFrozen: true,
      reason: "the agent has been unreachable for too long",
    },
  ];
  await t.test("a frozen kubelet is restarted, even if no pod waits for the fence", async (t) => {
    await scene.place(other, ["ticker"]);
    await scene.place(victim, ["web"]);
    const kubelet = () => victim.run(["pgrep", "-x", "kubelet"]);
    const frozen = await kubelet();
    await freezeKubelet();
    await scene.untilMoved(witness, victim, "web", 2);
    await witness.untilHealthy(3);
    t.not(await kubelet(), frozen);
  });
  await t.test("its agent comes back, and its API server does not", async (t) => {
    await scene.place(victim, ["web", "ticker"]);
    const signalApi = (signal: string) => victim.run(["pkill", signal, "-x", "kube-apiserver"]);
    await signalApi("-STOP");
    await victim.signalAgent("STOP");
    await eventually(
      "the fence has acted",
      async () => !(await victim.run(["ps", "-eo", "args"])).includes("/ticks/"),
    );
    await victim.signalAgent("KILL");
    await scene.untilMoved(witness, victim, "ticker", 1);
    t.match(
      await witness.trivet("status"),
      "shop-3 is out of service: the failover lease expired and was not renewed.",
    );
    await signalApi("-CONT");
    await witness.untilHealthy(3);
  });
  for (const { name, fail, isFrozen, reason } of cases) {
    if (!t.passing()) break;
    await t.test(name, async (t) => {
      await scene.place(victim, ["web", "ticker"]);
      const startMs = performance.now();
      if (isFrozen) await victim.signalAgent("STOP");
      await fail();
      reportTime(
        t,
        ALONE_MS,
        (await scene.untilMoved(witness, victim, "web", 2)) - startMs,
        "the Deployment is whole",
      );
      t.match(await witness.trivet("status"), `shop-3 is out of service: ${reason}.`);
      reportTime(
        t,
        ALONE_MS,
        (await scene.untilMoved(witness, victim, "ticker", 1)) - startMs,
        "the StatefulSet is whole",
      );
      t.notMatch(await victim.run(["ps", "-eo", "args"]), "/ticks/");
      if (fail !== freezeKubelet) {
        await victim.cutPower();
        card.mend();
        victim.boot(...flags);
      } else if (isFrozen) await victim.signalAgent("CONT");
      await eventually("it is back", async () => !(await witness.status()).kubernetes?.boxes[2]?.out);
      await witness.untilHealthy(3);
    });
  }
});
