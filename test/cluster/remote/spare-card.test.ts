import { appendFile } from "node:fs/promises";
import { t } from "tap";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import { Office, Till } from "../../harness/fleet/desk.ts";

function isSplit({ problems }: AgentStatus): boolean {
  return problems.some(({ id }) => id === "there-are-two-clusters");
}

t.test("two spare boxes boot before their switch ports forward", async (t) => {
  const office = await Office.open(t, "0421");
  const prepare = (name: string) => office.prepareBox("0421", name);
  const one = await prepare("till-1");
  const two = await prepare("till-2");
  const three = await prepare("till-3");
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

t.test("a site with a single box is rebuilt, and its old box comes back elsewhere", async (t) => {
  const office = await Office.open(t, "0007", "--boxes=1");
  // A site that lacks a captured table is degraded, and so reconnects to the broker within seconds.
  await appendFile(office.path("fleet.yaml"), "settings: { capture: [missing] }\n");
  await office.run("fleet publish");
  const untilReported = (name: string) =>
    office.until("fleet status 0007 --json", new RegExp(`not-captured.*"hasAnswered": true.*"${name}"`, "s"));
  const old = await office.prepareBox("0007", "till-1");
  old.start();
  await new Till([old]).sell();
  await untilReported("till-1");
  await old.kill();

  office.changeNetwork("0007");
  const fresh = await office.prepareBox("0007", "till-2");
  fresh.start();
  await new Till([fresh]).sell();
  t.notMatch(await untilReported("till-2"), /two-clusters/, "a cluster that has ended is no duplicate");

  old.start();
  t.match(
    await office.until("fleet status 0007", /#there-are-two-clusters/),
    /Another cluster reports to head office as this site\. Its boxes: till-[12]\./,
  );

  await fresh.untilStatus("it knows", isSplit);
  await old.kill();
  const token = await office.run("token create --join", ...fresh.adminFlags);
  old.start("--token", token.trim());
  // Head office may learn of this only ten minutes later, because a site that keeps losing its uplink backs off.
  await fresh.untilStatus("the duplicate cluster has joined", (status) => !isSplit(status));
});
