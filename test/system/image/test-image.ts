import { readFile } from "node:fs/promises";
import type { Test } from "tap";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { until } from "../../harness/until.ts";
import { stepsOf } from "../kubernetes/shop.ts";
import { buildImage } from "../release.ts";
import { CARD_BYTES } from "./card.ts";
import type { EmulatedBox } from "./emulated-box.ts";
import { EMULATORS } from "./emulators.ts";
import { DEADLINE_MS, Shop, SITE, SUBNET, switchOn, untilShown } from "./shop.ts";
import { testSystemUpdates } from "./system-updates.ts";

// The tests of a disk image as users run it: on a card that `trivet card` has prepared, in a fully emulated machine with noise on its serial
// port. Two agents on this machine complete the cluster. `amd64.test.ts` and `arm64.test.ts` run these tests.
const ROWS = 20;

/** The values that identify a box and must survive a power cut. `agent` is another member of its cluster. */
async function identityOf(box: EmulatedBox, agent: AgentProcess): Promise<ReadonlyMap<string, unknown>> {
  // After a boot, the agent may be up before the SSH server is.
  const paths = "/etc/hostname /etc/machine-id /data/etc/ssh/ssh_host_ed25519_key.pub";
  const files = await untilShown(box, `cat ${paths}`, /ssh-ed25519/);
  const [name = "", machineId, hostKey] = files.split("\n");
  const { members } = await agent.status();
  const member = members.find((each) => each.name === name);
  if (member === undefined) throw new Error(`${name} is no member`);
  const { nodeId, memberId } = member;
  return new Map(Object.entries({ name, machineId, hostKey, nodeId, memberId }));
}

/** Switches `box` on, and waits until `agent` sees it as one of `size` members. */
async function joinCluster(
  t: Test,
  box: EmulatedBox,
  agent: AgentProcess,
  size: number,
): ReturnType<typeof switchOn> {
  const logElapsed = await switchOn(t, box);
  await agent.untilStatus(`${size} members`, ({ members }) => members.length === size);
  logElapsed("it has joined");
  return logElapsed;
}

function untilThreeVote(agent: AgentProcess): Promise<AgentStatus> {
  return agent.untilStatus(
    "all vote",
    ({ cluster }) => cluster.voters === 3 && cluster.failuresTolerated === 1,
  );
}

/** The row count from a linearizable read, or null if no quorum responds. */
async function countRows(agent: AgentProcess): Promise<unknown> {
  const answer = await agent.query("SELECT count(*) FROM sale", "linearizable").catch(() => null);
  return answer?.results?.[0]?.values?.[0]?.[0] ?? null;
}

export async function testImage(t: Test, arch: keyof typeof EMULATORS): Promise<void> {
  const { image, artifact } = await buildImage(arch);
  const shop = await Shop.open(t, { emulator: EMULATORS[arch], image, agents: 2 });
  const step = stepsOf(t);
  const [first, second] = shop.agents;
  if (first === undefined || second === undefined) throw new Error("two agents");
  // The box is reachable at this address only while it has its network settings.
  const box = await shop.addBox("--address", `${SUBNET}.50/24`, "--gateway", `${SUBNET}.1`);

  await step("joins the cluster whose key is on its card", async (t) => {
    await first.execute(["CREATE TABLE sale (id INTEGER PRIMARY KEY)", "INSERT INTO sale VALUES (1)"]);
    const logElapsed = await joinCluster(t, box, first, 3);
    await untilThreeVote(first);
    logElapsed("it votes");
    // The write is idempotent, in case an earlier attempt was applied but timed out.
    const write = (): Promise<string | null> =>
      box.run("trivet sql 'INSERT OR IGNORE INTO sale SELECT max(2, id) FROM sale'").catch(() => null);
    await until("a write through the box", DEADLINE_MS, write);
    t.equal(await countRows(first), 2, "it reads what others write, and vice versa");
  });

  await step("is set up correctly", async (t) => {
    await untilShown(box, "cat /boot/card/trivet/status.txt", /^OK/);
    t.equal(await box.run("systemctl --failed --no-legend --plain"), "", "no service has failed");
    t.notMatch(
      await box.run("systemctl list-timers --no-legend"),
      /sysupdate|apt/,
      "no timer updates or reboots it out of turn",
    );
    const left = await box.run("ls /boot/card/trivet");
    t.equal(
      left,
      "README.txt\ncard.json\nstatus.txt",
      "the key is removed from the partition that any computer can read",
    );
    t.match(
      await box.run("lsblk --noheadings --raw --output PARTLABEL,SIZE"),
      /^trivet-boot 64M\ntrivet-card 16M\ntrivet_\d+ 3G\n_empty 3G\ntrivet-data /m,
    );
    const size = Number(await box.run("df --block-size=1 --output=size /var/lib/private | tail -n 1"));
    t.ok(size > (CARD_BYTES - 6.1 * 2 ** 30) * 0.9, "its data has the rest of the card");
    t.ok(
      Number(await box.run("grep -c BEGIN /etc/ssl/certs/ca-certificates.crt")) > 100,
      "it trusts the public CAs",
    );
    const key = await readFile(shop.office.path(`secrets/${SITE}.cluster-key`), "utf8");
    t.equal(
      await box.run(`grep -c ${key.trim()} /dev/disk/by-partlabel/trivet-card || true`),
      "0",
      "the key cannot be undeleted",
    );
  });

  const identity = await identityOf(box, first);
  await step("loses nothing when its power is cut", async (t) => {
    // journald does not sync each line, and the box has been up for too few of its own seconds for the kernel to write them back.
    await box.run("journalctl --sync");
    // Each row is acknowledged by the box and by one agent, which then stays down.
    await second.kill();
    for (let id = 3; id <= ROWS; id++) {
      const answer = await first.execute([["INSERT INTO sale VALUES (?)", id]]);
      if (answer.results?.[0]?.rows_affected !== 1) throw new Error(`not written: ${JSON.stringify(answer)}`);
    }
    await Promise.all([box.cutPower(), first.kill()]);
    second.start();
    const logElapsed = await switchOn(t, box);
    const poll = async (): Promise<true | null> => ((await countRows(second)) === ROWS ? true : null);
    await until("the rows that only the box has", DEADLINE_MS, poll);
    logElapsed("its rows are served");
    first.start();
    await untilThreeVote(first);
    t.strictSame(await identityOf(box, first), identity, "it is the same box");
    t.match(
      await box.run("journalctl --boot=-1 --unit=trivet"),
      "Serving.",
      "it has the journal of its first boot",
    );
  });

  if (t.passing())
    await testSystemUpdates(t, {
      box,
      office: shop.office,
      artifact,
      identity: () => identityOf(box, first),
    });

  const other = await shop.addBox();
  await step("a second card becomes a different box, although its grubenv is damaged", async (t) => {
    await box.cutPower();
    await other.card.editGrubenv(() => "junk");
    await joinCluster(t, other, first, 4);
    const others = await identityOf(other, first);
    for (const [what, value] of identity) t.not(others.get(what), value, what);
  });

  await step("a card becomes a new box after trivet-setup forget", async (t) => {
    await other.run("trivet-setup forget && sync");
    await other.cutPower();
    await joinCluster(t, other, first, 5);
    const { members } = await first.status();
    t.equal(new Set(members.map(({ name }) => name)).size, 5, "it has a new name");
  });
}
