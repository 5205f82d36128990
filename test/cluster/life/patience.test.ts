import type { Test } from "tap";
import { createKept, startWriters, stopWriters } from "../../harness/clients/kept-rows.ts";
import { live } from "../../harness/live.ts";
import type { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { deterministic } from "./deterministic.ts";
import { operatorCommands } from "./operator-commands.ts";
import { requests } from "./requests.ts";
import { rqliteClient } from "./rqlite-client.ts";

/**
 * How long followers wait for a leader that is merely silent. With the default, a busy machine that stalls the leader for a second causes
 * an election. With this value, the leader changes only if it dies or steps down, so the chapters can assert that it has not changed.
 */
const ELECTION_TIMEOUT_MS = 60_000;

await live(
  [
    ["operator commands", operatorCommands],
    // This must run before any AUTOINCREMENT, which permanently creates `sqlite_sequence`. SQLAlchemy would list that table.
    ["rqlite's own client", rqliteClient],
    ["valid and invalid requests", requests],
    ["statements that use randomness and time", deterministic],
    ["a killed leader is replaced long before the election timeout", replacedEarly],
  ],
  ["--election-timeout-ms", "--election-timeout-max-ms"].flatMap((flag) => [flag, `${ELECTION_TIMEOUT_MS}`]),
);

async function replacedEarly(t: Test, cluster: TestCluster): Promise<void> {
  await createKept(cluster);
  const leader = await cluster.untilLed();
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
}
