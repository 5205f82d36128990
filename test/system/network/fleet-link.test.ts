import { execFile } from "node:child_process";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { promisify } from "node:util";
import { t } from "tap";
import { runTrivet } from "../../harness/run-trivet.ts";
import { until } from "../../harness/until.ts";
import { MQTT_PORT, startVirtualCluster } from "./virtual-cluster.ts";
import type { VirtualHost } from "./virtual-network.ts";

const WAIT_MS = 400_000;
/** Long enough for two pings. */
const IDLE_MS = 600_000;
const SETTLED_MS = 30_000;
const DAY_MS = 86_400_000;
const DAY_BYTES_MAX = 100_000;
const LINKED = /Connected to the fleet broker/;

t.test("a site whose leader cannot reach the fleet broker connects through another box", async (t) => {
  const desk = t.testdir({});
  const trivet = (...args: readonly string[]) => runTrivet(args, { cwd: desk });
  const broker = 3;
  const url = `mqtt://127.77.0.${broker + 1}:${MQTT_PORT}`;
  await trivet("fleet", "init", "shop", "--broker", url);
  const enrolled = await trivet("site", "create", "0421");
  t.equal(enrolled.code, 0, enrolled.stderr);
  const { network, cluster, siteBrokers } = await startVirtualCluster(
    t,
    3,
    ["--site-file", join(desk, "secrets/0421.site")],
    // The agents know each other, and need no broker between them.
    { siteBrokerCount: 1, knows: (_, other) => other !== broker },
  );
  const leader = await cluster.untilLed();
  await until("it is linked", WAIT_MS, async () =>
    leader.lines.some((line) => LINKED.test(line)) ? true : null,
  );

  const [site] = siteBrokers;
  const host = network.hosts[broker];
  if (site === undefined || host === undefined) throw new Error("a broker on a host of its own");
  // Skip the initial traffic.
  await delay(SETTLED_MS);
  const before = await trafficOf(host);
  await delay(IDLE_MS);
  const dayBytes = Math.round((((await trafficOf(host)) - before) * DAY_MS) / IDLE_MS);
  t.ok(dayBytes > 0 && dayBytes < DAY_BYTES_MAX, `an idle link takes ${dayBytes} bytes a day`);

  const nth = cluster.agents.indexOf(leader);
  // Break the connection, and let only the other boxes make a new one.
  await site.kill();
  await network.setFaults({
    cuts: [
      [nth, broker],
      [broker, nth],
    ],
  });
  await site.start();
  const others = cluster.agents.filter((agent) => agent !== leader);
  await until("another box is linked", WAIT_MS, async () =>
    others.some(({ lines }) => lines.some((line) => LINKED.test(line))) ? true : null,
  );
  t.equal(await cluster.untilLed(), leader, "the leader is unchanged");
});

/** The bytes of all IP packets that this host has received or sent. */
async function trafficOf({ enter: [program = "", ...args] }: VirtualHost): Promise<number> {
  const { stdout } = await promisify(execFile)(program, [...args, "cat", "/proc/net/netstat"]);
  const [names = [], figures = []] = stdout
    .split("\n")
    .filter((line) => line.startsWith("IpExt:"))
    .map((line) => line.split(" "));
  const figureOf = (name: string): number => Number(figures[names.indexOf(name)]);
  return figureOf("InOctets") + figureOf("OutOctets");
}
