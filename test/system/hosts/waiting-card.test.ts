import { readdir, readFile } from "node:fs/promises";
import { t } from "tap";
import { KEY_FILE } from "../../harness/bundle.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { until } from "../../harness/until.ts";
import { buildBoxPackages } from "../release.ts";
import { type DebianHost, DebianHosts } from "./debian-hosts.ts";
import { DEADLINE_MS } from "./shops.ts";

t.test("a lone box says on its card that it waits, and starts once the card allows it", async (t) => {
  const packages = await buildBoxPackages();
  const machines = await DebianHosts.boot(1, "trixie");
  t.teardown(() => machines.end());
  const box = machines.hosts[0] as DebianHost;
  const card = box.pathOf("boot/card");
  /** Switches the box off, runs `trivet card`, and resolves with the first outcome that the box then writes to the card. */
  const bootWith = async (...flags: readonly string[]): Promise<string> => {
    await box.shutDown();
    t.match(await runTrivet(["card", card, "--key", KEY_FILE, "--ssh-key", "none", ...flags]), { code: 0 });
    await box.boot();
    return until("the card has an outcome", DEADLINE_MS, async () => {
      const status = await readFile(`${card}/trivet/status.txt`, "utf8");
      return /^(?:WAITING|OK|FAILED).*Written at/s.test(status) ? status : null;
    });
  };
  // This makes the host a blank box with Trivet's image.
  await box.install(...packages);
  await box.run("systemctl", "enable", "trivet-card");
  await box.run("sh", "-c", "systemctl stop trivet; rm -rf /var/lib/private/trivet");
  await box.write("boot/card/trivet/README.txt", "");

  t.match(
    await bootWith("--name", "till-1"),
    /^WAITING: This box has not found the other boxes of its site\..*\(1 of 3 are up\).*--boxes/s,
  );

  await box.run("sh", "-c", "echo 'kubernetes: off' >> /etc/trivet/trivet.yaml");
  t.match(await bootWith("--boxes", "1"), /^OK: This box is set up\..*1 of 1 voter/s);
  t.equal(
    await readFile(box.pathOf("etc/trivet/trivet.yaml"), "utf8"),
    "name: till-1\nkubernetes: off\nbootstrap-expect: 1\n",
    "the other settings have stayed",
  );
  t.strictSame(await readdir(`${card}/trivet`), ["README.txt", "card.json", "status.txt"]);
});
