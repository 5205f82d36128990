import { basename } from "node:path";
import { type Test, t } from "tap";
import { newDirectory } from "../../harness/bundle.ts";
import { type DebianHost, DebianHosts } from "../hosts/debian-hosts.ts";
import { eventually, stepsOf } from "../kubernetes/shop.ts";
import { buildBoxPackages } from "../release.ts";
import { repackNode, shortenVerify } from "./packages.ts";
import { nodeOf, pauseIn, sh, untilPaused, WAIT_MS } from "./systemd-site.ts";

const NODE = "/usr/lib/trivet-node/node";
/** What is left of this Node crashes at its start. */
const TRUNCATE = `truncate --size=1M .${NODE}`;
const ROLLED_BACK = /rolled back because the verify step failed: 90-agent: no longer working/;
/** Stands for the add-ons, the collector and the server's programs. */
const OTHER_SERVICE = `[Service]\nExecStart=${NODE} -e "setInterval(() => 0, 1e6)"\nRestart=always\nRestartSec=2\n`;

t.test("a box updates only its Node", async (t) => {
  const [agent, node] = await buildBoxPackages();
  const machines = await DebianHosts.boot(1, "trixie");
  t.teardown(() => machines.end());
  const [box] = machines.hosts as [DebianHost];
  await box.install(agent, node);
  await sh(box, shortenVerify(5, 40));
  await sh(
    box,
    "cd /root; trivet key create --signing key; install -m 644 key.pem /etc/trivet/artifact-keys",
  );
  await sh(box, "trivet status --wait leader; trivet sql 'CREATE TABLE sale AS SELECT 42 AS cents'");

  const update = async (version: string, edit = ""): Promise<string> => {
    const path = repackNode(newDirectory("node"), node, version, edit);
    await box.put(path, `root/${basename(path)}`);
    await sh(box, `cd /root; trivet update create node.tvt ${basename(path)} --key key`);
    return sh(box, "trivet update install /root/node.tvt || true");
  };
  const startsOf = (unit: string) => sh(box, `journalctl --boot _PID=1 UNIT=${unit} | grep -c 'Started '`);
  const assertServes = async (t: Test, version: string): Promise<void> => {
    t.equal(await sh(box, "dpkg-query --show trivet-node"), `trivet-node\t${version}`);
    t.match(await eventually("it serves", () => sh(box, "trivet sql 'SELECT cents FROM sale'")), "42");
    t.equal(await nodeOf(box), NODE);
  };
  const step = stepsOf(t);

  await step("what runs on the old Node is restarted", async (t) => {
    await box.write("etc/systemd/system/trivet-other.service", OTHER_SERVICE);
    await sh(box, "systemctl start trivet-other");
    t.equal(await update("26.98.0"), "trivet-node 26.98.0 is installed.");
    await assertServes(t, "26.98.0");
    t.equal(await nodeOf(box, "trivet-other"), NODE);
    t.equal(await startsOf("trivet.service"), "2");
    await sh(box, "systemctl stop trivet-other");
  });

  await step("together with the agent, it is restarted only once", async (t) => {
    await sh(box, "apt-get install --yes --reinstall /root/trivet_*.deb /root/trivet-node_26.98.0_*.deb");
    await assertServes(t, "26.98.0");
    t.equal(await startsOf("trivet.service"), "3");
  });

  await step("a broken Node is rolled back", async (t) => {
    t.match(await update("26.99.0", TRUNCATE), ROLLED_BACK);
    await assertServes(t, "26.98.0");
  });

  await step("a broken Node is rolled back after a power cut", async (t) => {
    await pauseIn([box], "install/90-pause");
    const updating = update("26.99.1", TRUNCATE).catch(() => "the connection ends with the box");
    await untilPaused([box], "install");
    await t.rejects(sh(box, "trivet version"), "nothing runs on the installed Node");
    await box.kill();
    await updating;
    await box.boot();
    const isRolledBack = async () => ROLLED_BACK.test(await sh(box, "trivet update status || true")) || null;
    await eventually("it has rolled back", isRolledBack, WAIT_MS);
    await assertServes(t, "26.98.0");
  });
});
