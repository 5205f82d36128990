import { t } from "tap";
import { TestCluster } from "../harness/test-cluster.ts";

t.test("three real agents take writes before and after their leader is killed", async (t) => {
  const cluster = await TestCluster.start(3);
  t.teardown(() => cluster.end());
  const first = await cluster.untilLed();
  await first.untilStatus("it tolerates a failure", ({ cluster }) => cluster.failuresTolerated === 1);
  t.match(await first.execute(["CREATE TABLE sale (item TEXT)", "INSERT INTO sale VALUES ('tea')"]), {
    status: 200,
  });

  await first.kill();
  const second = await cluster.untilLed();
  t.match(await second.execute(["INSERT INTO sale VALUES ('milk')"]), { status: 200 });
  const { results } = await second.query("SELECT item FROM sale ORDER BY rowid", "linearizable");
  t.strictSame(results?.[0]?.values, [["tea"], ["milk"]]);
});
