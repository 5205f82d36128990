import { t } from "tap";
import { Office, Till } from "../../harness/fleet/desk.ts";

t.test("two spare boxes boot before their switch ports forward", async (t) => {
  const office = await Office.open(t, "0421");
  const prepare = (name: string) => office.prepareBox("0421", name);
  const [one, two, three] = [await prepare("till-1"), await prepare("till-2"), await prepare("till-3")];
  // The spare cards are written before the site opens, so they are like the others.
  const spares = [await prepare("till-3"), await prepare("till-4")] as const;
  for (const box of [one, two, three]) box.start();
  await one.untilStatus("three vote", ({ cluster }) => cluster.failuresTolerated === 1);
  await new Till([one]).sell();
  const { cluster, node: dead } = await three.status();
  await three.kill();

  // The spares see each other, but get no answer from the site.
  for (const box of [one, two]) box.signal("SIGSTOP");
  for (const box of spares) box.start();
  for (const box of spares)
    await box.untilStatus("they meet", ({ cluster }) => cluster.id !== null || /2 of 3/.test(cluster.health));
  t.match(await spares[0].execute(["CREATE TABLE stray (id)"], "?timeout=5s"), {
    code: "no-leader",
    error: /too few nodes to create a cluster \(2 of 3 are up\).*trivet card.*--boxes/,
  });
  if (!t.passing()) return;

  for (const box of [one, two]) box.signal("SIGCONT");
  for (const box of spares) {
    await box.untilStatus("it joins", (status) => status.cluster.id === cluster.id && !status.unready.store);
    t.match(await box.query("SELECT id FROM sale", "linearizable"), { results: [{ values: [[1]] }] });
  }

  const admin = one.adminFlags.join(" ");
  await office.until(`node list --api ${one.url}`, /^till-3 +unreachable/m);
  t.match(
    await office.until(`node remove till-3 ${admin}`, /^Removed|ambiguous/),
    `Removed till-3 (${dead.id.slice(0, 8)}) from`,
    "of two boxes with one name, the dead one is removed",
  );
});
