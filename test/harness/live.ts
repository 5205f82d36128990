import { type Test, t } from "tap";
import { TestCluster } from "./test-cluster.ts";

type Chapter = readonly [title: string, chapter: (t: Test, cluster: TestCluster) => Promise<void>];

const TABLES = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite_%'";

/**
 * Runs the chapters in order against one cluster of three agents, which have a key, `args` and otherwise default settings. Each chapter
 * starts from the state that the previous one left.
 */
export async function live(chapters: readonly Chapter[], args: readonly string[] = []): Promise<void> {
  const cluster = await TestCluster.start(3, args);
  t.teardown(() => cluster.end());

  for (const [title, chapter] of chapters) {
    t.test(title, async (t) => {
      for (const agent of cluster.agents) if (!agent.isRunning) agent.start();
      const leader = await cluster.untilLed();
      await leader.untilStatus("the cluster is healthy", ({ cluster }) => cluster.failuresTolerated === 1);
      // Different chapters use the same table names.
      const tables = await leader.rows(TABLES);
      if (tables.length > 0)
        t.match(await leader.execute(tables.map(([name]) => `DROP TABLE "${name}"`)), { status: 200 });
      await chapter(t, cluster);
      t.strictSame([...cluster.termsWithSeveralLeaders()], [], "no term had two leaders");
    });
  }
}
