import { cpSync, readdirSync } from "node:fs";
import { join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { t } from "tap";
import { AgentProcess } from "../../harness/agent-process.ts";
import { BUNDLE, newDirectory } from "../../harness/bundle.ts";
import { checkKept, createKept, startWriters, stopWriters } from "../../harness/clients/kept-rows.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { OLD_NODE, pathOf, RELEASED_BUNDLE } from "../../harness/programs.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** The released build has SQLite 3.53, which does not know this modifier, and stores NULL. */
const END_OF_MONTH = "INSERT INTO due VALUES (date('2027-01-06', 'end of month'))";
const INDEXED = [
  "CREATE TABLE invoice (day, ends AS (date(day, 'end of month')))",
  "CREATE INDEX by_expression ON invoice (date(day, 'end of month'))",
  "CREATE INDEX by_column ON invoice (ends)",
  "CREATE INDEX partial ON invoice (day) WHERE date(day, 'end of month') IS NOT NULL",
  "CREATE INDEX unaffected ON invoice (lower(day))",
  "INSERT INTO invoice VALUES ('2027-01-06')",
];
const THROUGH_INDEXES = `SELECT
  (SELECT count(*) FROM invoice INDEXED BY by_expression WHERE date(day, 'end of month') = '2027-01-31'),
  (SELECT count(*) FROM invoice INDEXED BY by_column WHERE ends = '2027-01-31'),
  (SELECT count(*) FROM invoice INDEXED BY partial WHERE date(day, 'end of month') IS NOT NULL)`;
const RELEASED = [pathOf(OLD_NODE), pathOf(RELEASED_BUNDLE), "agent"];
const CURRENT = [process.execPath, BUNDLE, "agent"];

const directory = newDirectory("mixed");
const ports = await freePorts(6);
const peers = ports.slice(3).flatMap((port) => ["--peer", `mqtts://127.0.0.1:${port}`]);
const programs = new Map(["n1", "n2", "n3"].map((name) => [name, [...RELEASED]]));

function createAgent(directory, nth, ...args) {
  const name = `n${nth + 1}`;
  return new AgentProcess({
    name,
    directory: join(directory, name),
    http: ports[nth],
    mqtt: ports[3 + nth],
    args: [...args, ...peers],
    node: [],
    program: programs.get(name),
  });
}

const agents = [0, 1, 2].map((nth) => createAgent(directory, nth, "--bootstrap-expect", "3"));
const [n1, n2, n3] = agents;
const cluster = await TestCluster.startAll(directory, agents);
t.teardown(() => cluster.end());

function untilProblems(agent, ...wanted) {
  return agent.untilStatus(`${agent.name} has the problems ${wanted}`, ({ problems, cluster }) => {
    const found = problems.map(({ id, subject }) => `${id} ${subject}`).toSorted();
    return cluster.failuresTolerated === 1 && found.join() === wanted.join();
  });
}

/** Restarts the agent with another build, and waits until it has caught up. */
async function install(agent, program) {
  await agent.stop();
  programs.get(agent.name).splice(0, 3, ...program);
  agent.start();
  await agent.untilStatus(
    "it has caught up",
    ({ unready }) => unready.leader === null && unready.store === null,
  );
}

async function write(...statements) {
  const leader = await cluster.untilLed();
  const { results } = await leader.execute(statements);
  t.strictSame(
    results.map(({ error }) => error),
    statements.map(() => undefined),
  );
}

/** Resolves with each agent's own result, once it has applied all earlier writes. */
function resultsOf(sql) {
  return Promise.all(agents.map(async (agent) => (await agent.query(sql, "linearizable")).results[0].values));
}

/** Reads a copy, because SQLite would change the files that the agent has kept. */
function readKept(agent, sql) {
  const quarantine = join(agent.directory, "quarantine");
  const copy = newDirectory("kept");
  cpSync(join(quarantine, readdirSync(quarantine).toSorted().at(-1)), copy, { recursive: true });
  using database = new DatabaseSync(join(copy, "app.db"));
  return Object.values(database.prepare(sql).get());
}

const countLines = (text) =>
  agents.flatMap(({ lines }) => lines).filter((line) => line.includes(text)).length;

t.test("a row that two versions of SQLite wrote differently ends equal, while sales go on", async (t) => {
  await createKept(cluster);
  await write("CREATE TABLE due (day)", ...INDEXED);
  const writers = startWriters(agents);
  t.teardown(() => stopWriters(writers));

  await install(n1, CURRENT);
  await write(END_OF_MONTH);
  t.strictSame(await resultsOf("SELECT day FROM due"), [[["2027-01-31"]], [[null]], [[null]]]);
  const mixed = await untilProblems(n1, "the-replicas-are-not-compared cluster");
  t.match(mixed.problems[0].text, /different versions of SQLite \(3\.\d+\.\d+ and an older one\)/);
  t.match(mixed.cluster.health, /^HA: yes/, "which does not hold up the update");

  await install(n2, CURRENT);
  await install(n3, CURRENT);
  for (const agent of agents) await untilProblems(agent, "a-replica-was-replaced n1");
  await stopWriters(writers);
  t.strictSame(
    await resultsOf("SELECT day FROM due"),
    [[[null]], [[null]], [[null]]],
    "the majority is right",
  );
  await checkKept(t, agents, writers);
  t.strictSame(await resultsOf(THROUGH_INDEXES), Array(3).fill([[1, 1, 1]]), "the stale indexes are rebuilt");
  t.equal(countLines("name=unaffected"), 0, "and no others");
  t.strictSame(readKept(n1, "SELECT day FROM due"), ["2027-01-31"], "the replaced copy is kept");
});

t.test("a restart causes no comparison, and does not end the report", async (t) => {
  const before = countLines("Comparing the replicas' rows");
  await install(n1, CURRENT);
  for (const agent of agents) await untilProblems(agent, "a-replica-was-replaced n1");
  t.equal(countLines("Comparing the replicas' rows"), before);
});

t.test("a box that was rolled back for a while is compared again", async (t) => {
  await install(n2, RELEASED);
  await write("DELETE FROM due", END_OF_MONTH);
  t.strictSame(await resultsOf("SELECT day FROM due"), [[["2027-01-31"]], [[null]], [["2027-01-31"]]]);
  await install(n2, CURRENT);
  for (const agent of agents)
    await untilProblems(agent, "a-replica-was-replaced n1", "a-replica-was-replaced n2");
  t.strictSame(await resultsOf("SELECT day FROM due"), Array(3).fill([["2027-01-31"]]));
});

t.test("a leader whose row was changed behind its back gives way, and is replaced", async (t) => {
  await write("CREATE TABLE price (cents)", "INSERT INTO price VALUES (250)");
  await resultsOf("SELECT cents FROM price");
  // The restart moves the row into the file.
  await install(n3, CURRENT);
  await n3.kill();
  {
    using database = new DatabaseSync(join(n3.directory, "app.db"));
    database.exec("UPDATE price SET cents = 1");
  }
  // Without n2 the comparison waits, so n3 has time to take the lead.
  await n2.stop();
  n3.start();
  await until("n3 leads", DEADLINE_MS, async () => {
    const answer = await n3.administer("/cluster/lead").catch(() => null);
    return answer?.status === 200 ? true : null;
  });
  t.strictSame(await n3.rows("SELECT cents FROM price"), [[1]]);
  n2.start();
  for (const agent of agents)
    await untilProblems(agent, ...agents.map(({ name }) => `a-replica-was-replaced ${name}`));
  t.strictSame(await resultsOf("SELECT cents FROM price"), Array(3).fill([[250]]));
  t.strictSame(readKept(n3, "SELECT cents FROM price"), [1]);
});

t.test("boxes that join an upgraded box get its rows, and do not replay its log", async (t) => {
  await cluster.end();
  const directory = newDirectory("grown");
  const site = agents.map(({ name }, nth) => {
    programs.set(name, [...(nth === 0 ? RELEASED : CURRENT)]);
    return createAgent(directory, nth, "--bootstrap-expect", nth === 0 ? "1" : "3");
  });
  const [first, ...newcomers] = site;
  const grown = await TestCluster.startAll(directory, [first]);
  t.teardown(() => Promise.all([...newcomers.map((agent) => agent.kill()), grown.end()]));
  await first.execute(["CREATE TABLE due (day)", END_OF_MONTH]);
  await install(first, CURRENT);
  await first.untilStatus("it has checked its rows", ({ raft }) => raft.firstIndex > 1);
  for (const agent of newcomers) agent.start();
  for (const agent of site) {
    await untilProblems(agent);
    t.strictSame((await agent.query("SELECT day FROM due", "linearizable")).results[0].values, [[null]]);
  }
});
