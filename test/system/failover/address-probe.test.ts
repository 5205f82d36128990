import { execFile } from "node:child_process";
import { promisify } from "node:util";
import { t } from "tap";
import { projectPath } from "../../harness/project.ts";
import { type VirtualHost, VirtualNetwork } from "../network/virtual-network.ts";

const PROBE = `import { findAddressOwner } from "${projectPath("agent/services/failover/address-probe.ts")}";
import { systemClock } from "${projectPath("agent/platform/clock.ts")}";
console.log(await findAddressOwner(process.argv[1], systemClock));`;
/** Like the agent, the probe has no capabilities. */
const UNPRIVILEGED = ["setpriv", "--bounding-set=-all", "--inh-caps=-all", "--no-new-privs"];

async function runOn(host: VirtualHost, ...command: readonly string[]): Promise<string> {
  const [enter = "", ...args] = [...host.enter, ...command];
  return (await promisify(execFile)(enter, args)).stdout.trim();
}

t.test("findAddressOwner() believes only a fresh response", async (t) => {
  const network = await VirtualNetwork.create(6, "10.77.2");
  t.teardown(() => network.remove());
  const { hosts } = network;
  const [seeker, running, off, hidden, stranger, router] = hosts;
  if (!seeker || !running || !off || !hidden || !stranger || !router) throw new Error("A host is missing.");
  const find = (address: string) =>
    runOn(seeker, ...UNPRIVILEGED, process.execPath, "--input-type=module", "--eval", PROBE, address);
  const macOf = (host: VirtualHost) => runOn(host, "cat", "/sys/class/net/eth0/address");

  await runOn(router, "ip", "address", "add", "10.77.3.1/32", "dev", "lo");
  await runOn(seeker, "ip", "route", "add", "10.77.3.0/24", "via", router.address);
  for (const host of [running, off, hidden]) {
    const entry = [host.address, "dev", "eth0", "lladdr", await macOf(host), "nud", "reachable"];
    await runOn(seeker, "ip", "neighbour", "replace", ...entry);
  }
  network.setCable(hosts.indexOf(off), "down");
  await network.setFaults({ cuts: [hidden, stranger].map((host) => [0, hosts.indexOf(host)]) });

  const check = async (address: string, wanted: string, what: string) =>
    t.equal(await find(address), wanted, what);
  await Promise.all([
    check(off.address, "null", "a box that was switched off a moment ago"),
    check("10.77.2.99", "null", "an address that nobody has had"),
    check(running.address, await macOf(running), "a box that runs"),
    check(hidden.address, await macOf(hidden), "a box behind a firewall, which the kernel remembers"),
    check(
      stranger.address,
      await macOf(stranger),
      "a box behind a firewall, which the kernel has never seen",
    ),
    check("10.77.3.1", "behind a router", "a box that runs in another subnet"),
    check("10.77.3.2", "null", "a box that is off in another subnet"),
    check("10.77.4.1", "null", "an address without a route"),
  ]);
});
