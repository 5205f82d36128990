import { randomBytes } from "node:crypto";
import { t } from "tap";
import { checkKept } from "../../harness/clients/check-kept.ts";
import { RecordedClients } from "../../harness/clients/recorded-clients.ts";
import { SEED } from "../../harness/parameter.ts";
import { until } from "../../harness/until.ts";
import { startVirtualCluster } from "./virtual-cluster.ts";
import { bothWays } from "./virtual-network.ts";

const LOG_RETAIN_BYTES = 64 * 1024;
const ROW_BYTES = 16 * 1024;
const LOSS_PERCENT = 8;
/** Slow enough that the snapshot of about 700 KB takes seconds. Otherwise the transfer would finish before the test saw it. */
const ARRIVING_KB_PER_SECOND = 150;
const DEADLINE_MS = 60_000;

t.test(
  "a follower that is behind the compacted log gets a snapshot, even if its source is cut off during the transfer",
  async (t) => {
    const { network, cluster } = await startVirtualCluster(t, 3, ["--log-retain", String(LOG_RETAIN_BYTES)]);
    const { agents } = cluster;
    const workload = await RecordedClients.start(cluster, { perAgent: 2, seed: SEED });
    t.teardown(() => workload.stop());
    const leader = await cluster.untilLed();
    const [behind, third] = agents.filter((agent) => agent !== leader);
    if (behind === undefined || third === undefined) throw new Error("three agents");
    const [l, b, o] = [leader, behind, third].map((agent) => agents.indexOf(agent)) as [
      number,
      number,
      number,
    ];
    await leader.execute(["CREATE TABLE ballast (id INTEGER PRIMARY KEY, bytes TEXT)"]);

    await network.setFaults({ cuts: [...bothWays(b, l), ...bothWays(b, o)] });
    const { lastIndex } = (await behind.status()).raft;
    let rows = 0;
    await until("the leader's log is compacted past the end of the follower's", DEADLINE_MS, async () => {
      const bytes = randomBytes(ROW_BYTES / 2).toString("hex");
      const answer = await leader.execute([["INSERT INTO ballast (bytes) VALUES (?)", bytes]]);
      if (answer.results?.[0]?.rows_affected === 1) rows++;
      const { firstIndex } = (await leader.status()).raft;
      return rows >= 40 && firstIndex > lastIndex + 1 ? true : null;
    });

    const healedMs = performance.now();
    const slow = { lossPercent: LOSS_PERCENT, arrivingKbPerSecond: ARRIVING_KB_PER_SECOND };
    await network.setFaults(slow);
    const { raft } = await behind.untilStatus("a snapshot transfer", ({ raft }) => raft.snapshot !== null);
    t.comment(
      `${raft.snapshot?.totalBytes} bytes in transfer after ${(performance.now() - healedMs).toFixed(0)} ms`,
    );
    await network.setFaults({ ...slow, cuts: [...bothWays(l, b), ...bothWays(l, o)] });
    const cutMs = performance.now();
    const { snapshot } = (await behind.status()).raft;
    await workload.writesThroughEach([behind, third], 5, cutMs);
    t.comment(
      `its source cut off at ${snapshot?.receivedBytes ?? "all"} bytes; writes through the others after ${(performance.now() - cutMs).toFixed(0)} ms`,
    );

    await network.setFaults({});
    await cluster.untilLed();
    await checkKept(t, cluster, workload);
    const counts = await Promise.all(
      agents.map((agent) => agent.rows("SELECT count(*), sum(length(bytes)) FROM ballast")),
    );
    t.ok(Number(counts[0]?.[0]?.[0]) >= rows, "every acknowledged row is there");
    for (const count of counts.slice(1)) t.strictSame(count, counts[0], "all nodes have the same rows");
  },
);
