import { stat, symlink } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { ownProblems } from "../../harness/problems.ts";
import { flipInRow } from "../../harness/store/flip-in-row.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { until } from "../../harness/until.ts";
import { Volume } from "./volume.ts";

const MIB = 1024 * 1024;
const VOLUME_MIB = 80;
const WATERMARK = 8 * MIB;
const DEADLINE_MS = 60_000;
const ROWS = 4_000;
const ROWS_PER_WRITE = 200;
const TEXT = "x".repeat(3_000);

function bodyOf(id: number): string {
  return `row ${id} ${TEXT}`;
}

t.test(
  "two of three replicas are damaged and lack space for a snapshot: service continues, and they report how much they need",
  async (t) => {
    const volumes = [await Volume.create(VOLUME_MIB), await Volume.create(VOLUME_MIB)];
    let cluster: TestCluster | null = null;
    t.teardown(async () => {
      await cluster?.end();
      for (const volume of volumes) await volume.end();
    });
    // Keep the log short, so that the databases cannot be rebuilt from it.
    const args = ["--disk-watermark", String(WATERMARK), "--log-retain", String(64 * 1024)];
    cluster = await TestCluster.start(3, args, {
      prepare: async (directory) => {
        for (const [nth, volume] of volumes.entries())
          await symlink(volume.path, join(directory, `n${nth + 1}`));
      },
    });
    const { agents } = cluster;
    const whole = agents[2];
    if (whole === undefined) throw new Error("three agents");
    const write = (rows: readonly unknown[]): Promise<true> =>
      until("a write", DEADLINE_MS, async () => ((await whole.execute(rows)).status === 200 ? true : null));
    await write(["CREATE TABLE kept (id INTEGER PRIMARY KEY, body TEXT NOT NULL)"]);
    for (let first = 0; first < ROWS; first += ROWS_PER_WRITE) {
      const ids = Array.from({ length: ROWS_PER_WRITE }, (_, nth) => first + nth);
      await write(ids.map((id) => ["INSERT OR REPLACE INTO kept VALUES (?, ?)", id, bodyOf(id)]));
    }
    await cluster.untilEqual();
    await Promise.all(agents.map((agent) => agent.stop()));
    for (const [nth, volume] of volumes.entries()) {
      const path = join(cluster.directory, `n${nth + 1}`, "app.db");
      await flipInRow(path, bodyOf(17));
      // A snapshot would fit, but would leave less free space than a node needs to accept writes.
      await volume.fill((await stat(path)).size + MIB);
    }

    for (const agent of agents) agent.start();
    const victims = agents.slice(0, volumes.length);
    for (const victim of victims) {
      await victim.untilStatus("reports how much free space it needs", (status) =>
        ownProblems(status).some((problem) => /needs \d+ MiB more free space/.test(problem)),
      );
      t.ok(
        victim.lines.some((line) => /WARN.*needs \d+ MiB more free space/i.test(line)),
        "and logs it",
      );
    }
    for (let id = ROWS; id < ROWS + 20; id++) {
      await write([["INSERT OR REPLACE INTO kept VALUES (?, ?)", id, "after"]]);
      for (const victim of victims) {
        const { raft } = await victim.status();
        t.equal(raft.replicaFault, null, `${victim.name} serves what it has`);
        t.equal(raft.snapshot, null, "and fetches nothing");
      }
    }

    for (const volume of volumes) await volume.empty();
    for (const agent of agents)
      await until(`${agent.name} is repaired`, DEADLINE_MS, async () => {
        const { raft, node, problems } = await agent.status();
        return raft.replicaDamage === null && ownProblems({ node, problems }).length === 0 ? true : null;
      });
    await cluster.untilEqual();
    for (const agent of agents)
      t.strictSame(
        await agent.rows(`SELECT count(*), sum(body LIKE 'row % ${TEXT}') FROM kept`),
        [[ROWS + 20, ROWS]],
        agent.name,
      );
  },
);
