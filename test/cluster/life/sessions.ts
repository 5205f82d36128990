import type { Test } from "tap";
import { insertKept, putNote, SessionWriter } from "../../harness/clients/session-writer.ts";
import { Watcher } from "../../harness/clients/watcher.ts";
import type { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const KILLS = 6;
const WRITERS = 15;
const IDS_PER_WRITER = 10_000_000;

/** Kills leaders under load. Each write in a session is applied exactly once, and watches have no gaps or duplicates. */
export async function sessions(t: Test, cluster: TestCluster): Promise<void> {
  const { agents } = cluster;
  await agents[0]?.execute(["CREATE TABLE kept (id INTEGER NOT NULL, attempt INTEGER NOT NULL)"]);
  const turn = (nth: number): typeof agents =>
    agents.map((_, at) => agents[(nth + at) % 3] ?? agents[at]).filter((agent) => agent !== undefined);
  const sqlWriters = Array.from(
    { length: WRITERS },
    (_, nth) => new SessionWriter(turn(nth), nth * IDS_PER_WRITER, insertKept),
  );
  const objects = await fetch(`${agents[0]?.url}/objects/note`);
  const { revision: from } = (await objects.json()) as { revision: number };
  // Use only one note writer: the history is limited, and a watcher that starts late must still see every change.
  const noteWriter = new SessionWriter(turn(0), WRITERS * IDS_PER_WRITER, putNote);
  const writers = [...sqlWriters, noteWriter];
  const watchers = [0, 1, 2].map((nth) => new Watcher(turn(nth), from));

  for (let kill = 0; kill < KILLS; kill++) {
    const counts = writers.map(({ acknowledged }) => acknowledged.length);
    await until("writes of all sessions", DEADLINE_MS, async () =>
      writers.every(({ acknowledged }, nth) => acknowledged.length >= (counts[nth] ?? 0) + 5) ? true : null,
    );
    const leader = await cluster.untilLed();
    // Freezing the leader briefly leaves entries on the followers that it can no longer acknowledge to clients.
    leader.signal("SIGSTOP");
    await Promise.all(agents.filter((agent) => agent !== leader).map((agent) => agent.status()));
    await leader.kill();
    leader.start();
  }
  await Promise.all(writers.map((writer) => writer.stop()));
  await cluster.untilLed();
  await cluster.untilEqual();

  t.strictSame(
    writers.flatMap(({ refusals }) => refusals),
    [],
    "no session was refused",
  );
  const attempts = new Map(
    sqlWriters.flatMap(({ acknowledged }) => acknowledged).map(({ id, attempt }) => [id, attempt]),
  );
  for (const agent of agents) {
    const rows = await agent.rows("SELECT id, count(*), min(attempt) FROM kept GROUP BY id ORDER BY id");
    t.strictSame(
      rows.filter(([, count]) => count !== 1),
      [],
      `${agent.name}: no write was applied twice`,
    );
    t.strictSame(
      rows.map(([id]) => id),
      [...attempts.keys()].sort((a, b) => a - b),
      `${agent.name}: every write was applied`,
    );
    const repeated = rows.filter(([id, , attempt]) => Number(attempt) < (attempts.get(Number(id)) ?? 0));
    t.ok(
      repeated.length > 0,
      `${agent.name}: ${repeated.length} responses were lost and recovered by a retry`,
    );
  }

  // A watch that was never interrupted shows what the others should have seen.
  const [first] = agents;
  if (first === undefined) throw new Error("there are no agents");
  const calm = new Watcher([first], from);
  const last = Math.max(...watchers.map(({ revision }) => revision));
  await until("all watchers at the end", DEADLINE_MS, async () =>
    [calm, ...watchers].every(({ revision }) => revision >= last) ? true : null,
  );
  await Promise.all([calm, ...watchers].map((watcher) => watcher.stop()));
  const notes = noteWriter.acknowledged.map(({ id }) => id);
  t.strictSame(
    calm.seen.map(({ body }) => Number(JSON.parse(body)[0])),
    notes,
    "every note was written once, in order",
  );
  for (const [nth, { seen, failures }] of watchers.entries()) {
    t.strictSame(failures, [], `watcher ${nth} got no errors`);
    t.strictSame(seen, calm.seen, `watcher ${nth} saw each change once, in order`);
  }
  const resumed = watchers.reduce((sum, watcher) => sum + watcher.resumed, 0);
  t.comment(`${attempts.size} rows, ${notes.length} notes, ${resumed} resumed watches`);
}
