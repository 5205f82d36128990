import { type FSWatcher, watch } from "node:fs";
import { readdir } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { INSTALL_MARKER, readInstallMarker } from "../../../agent/core/store/snapshot/swap-databases.ts";
import { NodeDirectory } from "../../../agent/platform/files/node-directory.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { parameter } from "../../harness/parameter.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const ROUNDS = parameter("ROUNDS", 5);
const RETAIN_BYTES = 64 * 1024;
const ROW_BYTES = 24 * 1024;
const COPY = "SELECT count(*), coalesce(max(id), 0) FROM kept";

/**
 * The steps of an install, in order. The agent is killed after the `nth` time that `name` is created, replaced or removed. The kill takes a
 * moment, so it may also hit any later step.
 */
const MOMENTS = [
  { what: "the first chunk is staged", name: "snapshot-app.db", nth: 1 },
  { what: "the install marker is written", name: INSTALL_MARKER, nth: 1 },
  { what: "the user's database is swapped", name: "app.db", nth: 1 },
  { what: "the state database is swapped", name: "state.db", nth: 1 },
  { what: "the swap is done", name: INSTALL_MARKER, nth: 2 },
] as const;

t.test(
  "an agent that is killed during a snapshot install has either the old or the new data, and recovers",
  async (t) => {
    const cluster = await TestCluster.start(3, ["--log-retain", String(RETAIN_BYTES)]);
    t.teardown(() => cluster.end());
    const leader = await cluster.untilLed();
    const victim = cluster.agents.find((agent) => agent !== leader);
    if (victim === undefined) throw new Error("a follower");
    await leader.execute(["CREATE TABLE kept (id INTEGER PRIMARY KEY, body TEXT NOT NULL)"]);
    await cluster.untilEqual();
    let rows = 0;
    /** Writes until the leader's log no longer reaches back to the victim's position. */
    const leaveBehind = async (): Promise<void> => {
      const { lastIndex } = (await victim.status()).raft;
      await victim.kill();
      await until("the log is compacted past the victim", DEADLINE_MS, async () => {
        t.match(await leader.execute([["INSERT INTO kept VALUES (?, ?)", ++rows, "x".repeat(ROW_BYTES)]]), {
          results: [{ rows_affected: 1 }],
        });
        return (await leader.status()).raft.firstIndex > lastIndex + 1 ? true : null;
      });
    };

    const found = new Map<string, number>();
    const moments = Array.from({ length: ROUNDS }, () => MOMENTS).flat();
    for (const moment of moments) {
      const before = rows;
      await leaveBehind();
      const kill = killWhen(victim, moment);
      victim.start();
      t.equal(await victim.exited(), null, "killed");
      kill.close();
      const marker = await readInstallMarker(await NodeDirectory.open(victim.directory));
      const state = marker?.phase ?? "no marker";
      found.set(state, (found.get(state) ?? 0) + 1);
      victim.start();
      const [copy] = await until("the replica can be read", DEADLINE_MS, () =>
        victim.rows(COPY).catch(() => null),
      );
      const held = Number(copy?.[0]);
      const last = Number(copy?.[1]);
      t.equal(held, last, `killed when ${moment.what}: the replica is complete`);
      t.ok(
        held === before || held === rows,
        `${held} rows: the old replica has ${before}, the new one ${rows}`,
      );
      await cluster.untilEqual();
      t.strictSame(await victim.rows(COPY), [[rows, rows]], "it catches up");
    }
    t.ok(
      [...found.keys()].some((state) => state !== "no marker"),
      "some kills hit the middle of an install",
    );
    t.comment([...found].map(([state, times]) => `${times} x ${state}`).join(", "));
    t.strictSame(
      await readdir(join(victim.directory, "quarantine")).catch(() => []),
      [],
      "nothing was damaged",
    );
  },
);

/** Watches the agent's directory from now on. */
function killWhen(
  agent: AgentProcess,
  { name, nth }: { readonly name: string; readonly nth: number },
): FSWatcher {
  let times = 0;
  return watch(agent.directory, (event, changed) => {
    if (event === "rename" && changed === name && ++times === nth) agent.signal("SIGKILL");
  });
}
