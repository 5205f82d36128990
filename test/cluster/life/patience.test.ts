import { t } from "tap";
import { createKept, startWriters, stopWriters } from "../../harness/clients/kept-rows.ts";
import { newKeyFile } from "../../harness/key-cluster.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** The election timeout: how long followers wait for a leader that is merely silent. */
const ELECTION_TIMEOUT_MS = 20_000;

t.test("a killed leader is replaced long before the election timeout", async (t) => {
  const key = await newKeyFile(t.testdir());
  const longTimeout = [
    "--election-timeout-ms",
    String(ELECTION_TIMEOUT_MS),
    "--election-timeout-max-ms",
    "60000",
  ];
  const cluster = await TestCluster.start(3, ["--key", key, ...longTimeout]);
  t.teardown(() => cluster.end());
  await createKept(cluster);
  const leader = await cluster.untilLed();
  await until("three voters", DEADLINE_MS, async () => {
    const { members } = await leader.status();
    return members.filter(({ role }) => role === "voter").length === 3 ? true : null;
  });
  const writers = startWriters(cluster.agents.filter((agent) => agent !== leader));
  const killedMs = performance.now();
  leader.signal("SIGKILL");
  const next = await until(
    "a write through a survivor",
    DEADLINE_MS,
    async () =>
      writers.map((writer) => writer.firstSentAfter(killedMs)).find((write) => write !== null) ?? null,
  );
  await stopWriters(writers);
  const tookMs = next.acknowledgedMs - killedMs;
  t.ok(tookMs < ELECTION_TIMEOUT_MS / 2, `${tookMs.toFixed(0)} ms`);
});
