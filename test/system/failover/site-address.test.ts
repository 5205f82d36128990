import { execFile } from "node:child_process";
import { mkdtemp, readFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { promisify } from "node:util";
import { t } from "tap";
import type { StatusResponse } from "../../../agent/cli/format-status.ts";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import { AgentProcess } from "../../harness/agent-process.ts";
import { BUNDLE } from "../../harness/bundle.ts";
import { newKeyFile } from "../../harness/key-cluster.ts";
import { needPrograms } from "../../harness/programs.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { until } from "../../harness/until.ts";
import { HostClient } from "../network/host-client.ts";
import { VirtualNetwork } from "../network/virtual-network.ts";

needPrograms("arping");

const DEADLINE_MS = 60_000;
const SITE = "10.77.1.50";
/** Gives an agent its own /run, a fence, and a labelled address. The fence exits with the namespace's init process. */
const BOX = `mount -t tmpfs none /run; mkdir /run/trivet
own=$(ip -4 -brief address show eth0 | awk '{ print $3 }'); ip address flush eth0; ip address add $own dev eth0 label eth0:1
${KILL_WITH_PARENT.join(" ")} unshare --pid --kill-child bash "$0" & echo $! > /run/fence.pid
exec "$@"`;

t.test("status names the box that really has the site address", async (t) => {
  const network = await VirtualNetwork.create(2, "10.77.1");
  t.teardown(() => network.remove());
  const directory = await mkdtemp(join(tmpdir(), "trivet-test-"));
  const args = [
    "--key",
    await newKeyFile(directory),
    "--site-address",
    `${SITE}/24`,
    "--bootstrap-expect",
    "2",
    ...network.hosts.flatMap(({ address }) => ["--peer", `mqtts://${address}:8883`]),
  ];
  const node = ["unshare", "--mount", "sh", "-ec", BOX, join(dirname(BUNDLE), "fence.sh"), process.execPath];
  const agents = network.hosts.map((host, nth) => {
    const name = `shop-${nth + 1}`;
    const place = new HostClient(host);
    t.teardown(() => place.end());
    return new AgentProcess({
      name,
      directory: join(directory, name),
      http: 4001,
      mqtt: 8883,
      place,
      node,
      args,
    });
  });
  const cluster = await TestCluster.startAll(directory, agents);
  t.teardown(() => cluster.end());
  const hasAddress = async ({ pid }: AgentProcess): Promise<boolean> =>
    (await promisify(execFile)("nsenter", [`--target=${pid}`, "--net", "ip", "address"])).stdout.includes(
      SITE,
    );
  const killFence = async ({ pid }: AgentProcess): Promise<void> =>
    void process.kill(Number(await readFile(`/proc/${pid}/root/run/fence.pid`, "utf8")), "SIGKILL");
  const reportOf = async (agent: AgentProcess) => ((await agent.status()) as StatusResponse).failover;
  const untilNamed = (among: readonly AgentProcess[]): Promise<AgentProcess> =>
    until("status names a holder", DEADLINE_MS, async () => {
      for (const agent of among) if ((await reportOf(agent))?.holder === agent.name) return agent;
      return null;
    });

  const first = await untilNamed(agents);
  t.ok(await hasAddress(first), "although the box's own address has a label");

  await killFence(first);
  const second = await untilNamed(agents.filter((agent) => agent !== first));
  t.ok(await hasAddress(second), "it has moved away from a dead fence");
  // The reason arrives through presence and the move through the log, in either order.
  const problem = await until(
    "status says why",
    DEADLINE_MS,
    async () =>
      (await second.status()).problems.find(
        ({ id, text }) => id === "failover-does-not-work" && text.startsWith(first.name),
      )?.text ?? null,
  );
  t.match(problem, new RegExp(`^${first.name}: The fence service failed to add`));

  await killFence(second);
  await until("status says that no box has it", DEADLINE_MS, async () => {
    const { failover, problems } = (await second.status()) as StatusResponse;
    return failover?.holder === null &&
      problems.some(({ text }) => text === "No box currently holds the site address.")
      ? true
      : null;
  });
});
