import { execFileSync } from "node:child_process";
import { readdir } from "node:fs/promises";
import { resolve } from "node:path";
import { type Test, t } from "tap";
import type { AgentStatus } from "../../../agent/core/membership/view/agent-status.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { needPrograms } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import { until } from "../../harness/until.ts";
import type { EmulatedBox } from "./emulated-box.ts";
import { EMULATORS, type Emulator, RASPBERRY_PI } from "./emulators.ts";
import { CARD_BYTES } from "./flash-card.ts";
import { Shop } from "./shop.ts";
import { testSystemUpdates } from "./system-updates.ts";

/**
 * Tests the disk images in `dist/` as users run them: written to cards with the cluster key, and booted in fully emulated machines
 * next to agents on this machine.
 */
const DEADLINE_MS = 1_800_000;
const ROWS = 20;
const PROGRAMS = ["dnsmasq", "ssh", "ssh-keygen", "mcopy", "xz", "debugfs"];

/** The values that identify a box and must survive a power cut. `agent` is another member of its cluster. */
async function identityOf(box: EmulatedBox, agent: AgentProcess): Promise<ReadonlyMap<string, unknown>> {
  const files = await box.run("cat /etc/hostname /etc/machine-id /data/etc/ssh/ssh_host_ed25519_key.pub");
  const [name = "", machineId, hostKey] = files.split("\n");
  const { members } = await agent.status();
  const member = members.find((each) => each.name === name);
  if (member === undefined) throw new Error(`${name} is no member`);
  const { nodeId, memberId } = member;
  return new Map(Object.entries({ name, machineId, hostKey, nodeId, memberId }));
}

/** Switches `box` on. Returns a function that logs the time since then. */
function switchOn(t: Test, box: EmulatedBox): (what: string) => void {
  const startMs = performance.now();
  box.start();
  return (what) =>
    t.comment(`${Math.round((performance.now() - startMs) / 1_000)} s from power-on until ${what}`);
}

/** Switches `box` on, and waits until `agent` sees it as one of `size` members. */
async function joinCluster(
  t: Test,
  box: EmulatedBox,
  agent: AgentProcess,
  size: number,
): Promise<ReturnType<typeof switchOn>> {
  const logElapsed = switchOn(t, box);
  await agent.untilStatus(`${size} members`, ({ members }) => members.length === size);
  logElapsed("it has joined");
  return logElapsed;
}

function untilThreeVote(agent: AgentProcess): Promise<AgentStatus> {
  return agent.untilStatus("all vote", ({ cluster }) => cluster.health.startsWith("HA: yes, 3 of 3 voters"));
}

/** The row count from a linearizable read, or null if no quorum responds. */
async function countRows(agent: AgentProcess): Promise<unknown> {
  const answer = await agent.query("SELECT count(*) FROM sale", "linearizable").catch(() => null);
  return answer?.results?.[0]?.values?.[0]?.[0] ?? null;
}

async function testImage(t: Test, image: string, emulator: Emulator): Promise<void> {
  const shop = await Shop.open(t, { emulator, image, deadlineMs: DEADLINE_MS });
  const [first, second] = shop.cluster.agents;
  if (first === undefined || second === undefined) throw new Error("two agents");
  const box = await shop.addBox();

  await t.test("joins the cluster whose key is on its card", async (t) => {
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

  await t.test("is set up correctly", async (t) => {
    t.equal(await box.run("systemctl --failed --no-legend --plain"), "", "no service has failed");
    const left = await box.run("ls /boot/efi/trivet");
    t.equal(left, "README.txt", "the key is removed from the partition that any computer can read");
    t.match(
      await box.run("lsblk --noheadings --raw --output PARTLABEL,SIZE"),
      /^boot 384M\ntrivet_\d+ 3G\n_empty 3G\ntrivet-data /m,
    );
    const size = Number(await box.run("df --block-size=1 --output=size /var/lib/private | tail -n 1"));
    t.ok(size > (CARD_BYTES - 6.4 * 2 ** 30) * 0.9, "its data has the rest of the card");
  });

  const identity = await identityOf(box, first);
  await t.test("loses nothing when its power is cut", async (t) => {
    // Each row is acknowledged by the box and by one agent, which then stays down.
    await second.kill();
    for (let id = 3; id <= ROWS; id++) {
      const answer = await first.execute([["INSERT INTO sale VALUES (?)", id]]);
      if (answer.results?.[0]?.rows_affected !== 1) throw new Error(`not written: ${JSON.stringify(answer)}`);
    }
    await Promise.all([box.cutPower(), first.kill()]);
    second.start();
    const logElapsed = switchOn(t, box);
    const poll = async (): Promise<true | null> => ((await countRows(second)) === ROWS ? true : null);
    await until("the rows that only the box has", DEADLINE_MS, poll);
    logElapsed("its rows are served");
    first.start();
    await untilThreeVote(first);
    t.strictSame(await identityOf(box, first), identity, "it is the same box");
  });

  await testSystemUpdates(t, {
    box,
    shop,
    image,
    identity: () => identityOf(box, first),
    deadlineMs: DEADLINE_MS,
  });

  await t.test("a second card becomes a different box", async (t) => {
    const other = await shop.addBox();
    await joinCluster(t, other, first, 4);
    const others = await identityOf(other, first);
    for (const [what, value] of identity) t.not(others.get(what), value, what);
  });
}

t.test("a disk image", async (t) => {
  execFileSync("npm", ["run", "image", "--", "--arch", process.env["TEST_ARCH"] ?? "amd64"], {
    stdio: "pipe",
  });
  const dist = projectPath("dist");
  const images = (await readdir(dist)).filter((name) => name.endsWith(".img.xz"));
  t.not(images.length, 0, "npm run image makes one");
  for (const image of images) {
    const [, arch = ""] = /-([^-]+)\.img\.xz$/.exec(image) ?? [];
    const emulator = EMULATORS[arch];
    if (emulator === undefined) throw new Error(`nothing here emulates ${image}`);
    needPrograms(...emulator.files, ...PROGRAMS);
    await t.test(arch, (t) => testImage(t, resolve(dist, image), emulator));
    if (arch !== "arm64") continue;
    await t.test("on a Raspberry Pi", async (t) => {
      const options = { emulator: RASPBERRY_PI, image: resolve(dist, image), deadlineMs: DEADLINE_MS };
      const box = await (await Shop.open(t, options)).addBox();
      const logElapsed = switchOn(t, box);
      await until("its agent serves", DEADLINE_MS, () =>
        box.hasWritten(/Machine model: Raspberry Pi .* Serving\. /s),
      );
      logElapsed("its agent serves");
    });
  }
});
