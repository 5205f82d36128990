import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type Test, t } from "tap";
import { DurableLog } from "../../../agent/core/log/durable-log.ts";
import { DataDirectory } from "../../../agent/core/membership/data/data-directory.ts";
import {
  type EstablishOptions,
  establishCluster,
} from "../../../agent/core/membership/lifecycle/founding.ts";
import { interceptedDirectory } from "../../harness/intercepted-directory.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";
import { testRandom as random } from "../../harness/test-random.ts";

const VOTERS = ["a", "b", "c"];

/** A founder that holds promises for the next 10 s, and has a slow disk. */
async function founder(t: Test, slow: { readonly logMs?: number; readonly recordMs?: number }) {
  const path = await mkdtemp(join(tmpdir(), "trivet-test-"));
  const clock = new ManualClock();
  const data = await DataDirectory.open(path, random, clock);
  t.teardown(async () => {
    await data.close();
    await rm(path, { recursive: true, force: true });
  });
  let isSlow = false;
  const disk = interceptedDirectory(new MemoryDirectory(), (operation) => {
    if (isSlow && operation === "sync") clock.jump(slow.logMs ?? 0);
  });
  const { log } = await DurableLog.open({ directory: disk, logger: { log: () => undefined } });
  isSlow = true;
  const joinCluster = data.joinCluster.bind(data);
  data.joinCluster = async (...record) => {
    clock.jump(slow.recordMs ?? 0);
    await joinCluster(...record);
  };
  const options: EstablishOptions = { voters: VOTERS, endMs: 10_000, log, data, clock, random };
  return { data, options };
}

t.test("establishCluster() creates the founder's log and record", async (t) => {
  const { data, options } = await founder(t, { logMs: 4_000, recordMs: 4_000 });
  const { clusterId, recovered } = await establishCluster(options);
  t.match(clusterId, /^[0-9a-f]{32}$/);
  t.match(recovered.entries, [{ index: 1, configuration: { voters: VOTERS } }]);
  t.equal(data.clusterId, clusterId);
  t.ok(data.hasOtherMembers);
});

for (const slow of [{ logMs: 20_000 }, { recordMs: 20_000 }, { logMs: 6_000, recordMs: 6_000 }])
  t.test(
    `establishCluster() founds no cluster if the promises expire during a slow write: ${JSON.stringify(slow)}`,
    async (t) => {
      const { data, options } = await founder(t, slow);
      await t.rejects(establishCluster(options), { code: "founding-late" });
      t.equal(data.clusterId, null, "the next start looks for peers again");
      t.notOk(data.hasOtherMembers);
    },
  );

t.test("establishCluster() has no deadline if the founder holds no promises", async (t) => {
  const { data, options } = await founder(t, { logMs: 20_000 });
  const { clusterId } = await establishCluster({ ...options, voters: ["a"], endMs: null });
  t.equal(data.clusterId, clusterId);
  t.notOk(data.hasOtherMembers);
});
