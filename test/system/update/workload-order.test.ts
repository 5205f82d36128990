import { cp, writeFile } from "node:fs/promises";
import { t } from "tap";
import type { SoftwareEntry } from "../../../agent/services/fleet/document/fleet-document.ts";
import { HeadOffice } from "../../harness/fleet/head-office.ts";
import { changesIn } from "../../harness/problems.ts";
import { type Box, eventually, Shop } from "../kubernetes/shop.ts";

t.test("removing a workload does not open the way to an old release", async (t) => {
  const shop = await Shop.open(["shop-1"]);
  t.teardown(() => shop.close());
  const office = await HeadOffice.open(t, shop.network.hosts.at(-1));
  const [box] = shop.boxes as [Box];
  await cp(office.path("secrets/artifact.key.pem"), office.path("keys/shop.pem"));
  box.boot("--site-file", await office.enrol("0421"), "--artifact-keys", office.path("keys"));
  const build = async (version: string) => {
    const map = { apiVersion: "v1", kind: "ConfigMap", metadata: { name: "menu" }, data: { version } };
    await writeFile(office.path("menu.yaml"), JSON.stringify(map));
    return office.build("menu", version, "menu.yaml", "--number", version);
  };
  const [one, two, three] = [await build("1"), await build("2"), await build("3")];
  await box.untilHealthy(1);
  /** Resolves with the site's complaints, or else with the version that it has. */
  const publish = async (menu: SoftwareEntry | null): Promise<string> => {
    const version = await office.publish({ software: { menu } });
    return eventually("the site has decided", async () => {
      const { fleet, update } = await box.status();
      if (fleet?.seen.fleet !== version || !["applied", "failed"].includes(fleet.state)) return null;
      return changesIn(fleet.problems).join() || (update?.software["menu"] ?? "none");
    });
  };

  t.strictSame([await publish(two), await publish(three), await publish(null)], ["2", "3", "none"]);
  t.match(await publish(one), /menu 1 is older than/);
  t.notMatch(await box.kubectl("get configmaps"), "menu");
  t.strictSame(
    [await publish(three), await publish(two)],
    ["3", "2"],
    "the previous release is still allowed",
  );
});
