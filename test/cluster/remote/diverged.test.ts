import { cp, readdir, rm } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { AgentProcess } from "../../harness/agent-process.ts";
import { Office, Till, WAIT_MS } from "../../harness/fleet/desk.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { operate } from "../../harness/key-cluster.ts";
import { until } from "../../harness/until.ts";

t.test("an operator chooses between diverged histories from the desk", async (t) => {
  const office = await Office.open(t, "0421");
  const boxes = await office.openSite("0421");
  const [forgetful, behind, holder] = boxes;
  const till = new Till(boxes);
  await till.sell();
  // The card of `forgetful` loses a sale that it has confirmed, and that only `holder` has too.
  await forgetful.stop();
  const data = (await readdir(forgetful.directory)).filter((name) => /^(raft$|app|state)/.test(name));
  for (const name of data)
    await cp(join(forgetful.directory, name), office.path(`saved/${name}`), { recursive: true });
  forgetful.start();
  await office.until("--site 0421 status", /^HA: yes/);
  await behind.kill();
  for (let count = 0; count < 5; count++) await till.sell();
  await holder.untilStatus(
    "it knows that the sales are committed",
    ({ raft }) => raft.commitIndex === raft.lastIndex,
  );
  await Promise.all([forgetful.kill(), holder.kill()]);
  for (const name of data) {
    await rm(join(forgetful.directory, name), { recursive: true });
    await cp(office.path(`saved/${name}`), join(forgetful.directory, name), { recursive: true });
  }
  forgetful.start();
  behind.start();
  await till.sell();
  holder.start();

  await office.until(
    "--site 0421 status",
    /till-3 has a log that conflicts|committed entries that the leader does not have/,
  );
  t.match(
    await office.until("--site 0421 --node till-3 recover", /The logs conflict/),
    /--keep own or --keep others/,
  );
  await office.until("--site 0421 --node till-3 recover --keep own --yes", /^Recovered/);
  await office.until("--site 0421 status", /^HA: yes, 3 of 3/);
  t.equal(await office.run("--site 0421 sql --mode csv", "SELECT max(id) AS last FROM sale"), "last\n6\n");

  await t.test("a box that is cut off, but reaches the broker, is not removed", async (t) => {
    await behind.kill();
    await rm(join(behind.directory, "peers.json"), { force: true });
    const [http = 0] = await freePorts(1);
    const { name, directory } = behind;
    const args = ["--peer", "mqtts://127.0.0.1:1"];
    const cutOff = new AgentProcess({ name, directory, http, mqtt: null, key: null, args });
    cutOff.start();
    t.teardown(() => cutOff.kill());
    await until("the site has seen it", 3 * WAIT_MS, async () =>
      [forgetful, holder].some(({ lines }) => lines.join().includes("reaches the fleet broker"))
        ? true
        : null,
    );
    await t.rejects(operate(holder, "node", "remove", name), /may only be cut off.*head office's broker/);
    await office.until("fleet status 0421", /^health +degraded$.*^boxes +2/ms);
    t.match(await operate(holder, "node", "remove", name, "--force"), /^Removed/);
  });
});
