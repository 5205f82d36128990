import { setTimeout as delay } from "node:timers/promises";
import { t } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { reportTime } from "../../harness/time-goal.ts";
import { ILLNESSES } from "./illnesses.ts";
import { startVirtualCluster } from "./virtual-cluster.ts";

const HAND_OVER_MS_GOAL = 10_000;
/** The ill box must stay out of the lead while the others make this many sales. */
const SALES_AFTERWARDS = 60;
const SALE_EVERY_MS = 300;
const ELECTION_MS = 900;

for (const [name, illness] of Object.entries(ILLNESSES))
  t.test(`a leader with ${name} gives way to the other two, and is named until it is cured`, async (t) => {
    const { network, cluster } = await startVirtualCluster(t, 3);
    const ill = await cluster.untilLed();
    const sound = cluster.agents.filter((agent) => agent !== ill);
    await ill.execute(["CREATE TABLE sale (id INTEGER PRIMARY KEY)"]);
    const cure = new AbortController();
    t.teardown(() => cure.abort());
    const sold: number[] = [];
    const sell = async (agent: AgentProcess): Promise<void> => {
      for (; !cure.signal.aborted; await delay(SALE_EVERY_MS)) {
        const response = await agent.execute(["INSERT INTO sale DEFAULT VALUES"]).catch(() => null);
        if (response?.status === 200) sold.push(Number(response.results?.[0]?.last_insert_id));
      }
    };
    const tills = Promise.all(sound.map(sell));
    const startMs = performance.now();
    const cured = illness({ network, host: cluster.agents.indexOf(ill), pid: ill.pid }, cure.signal);

    const untilSound = (what: string, isMet: Parameters<AgentProcess["untilStatus"]>[1]) =>
      Promise.all(sound.map((agent) => agent.untilStatus(what, isMet)));
    const [taken] = await untilSound(
      "another leader",
      ({ raft }) => ![undefined, ill.name].includes(raft.leader?.name),
    );
    reportTime(t, HAND_OVER_MS_GOAL, performance.now() - startMs, `a leader with ${name} is replaced`);
    const enough = sold.length + SALES_AFTERWARDS;
    await untilSound("a problem of the ill box", ({ problems }) =>
      problems.some(({ subject }) => subject === ill.name),
    );
    const statuses = await untilSound("more sales", () => sold.length >= enough);
    for (const { raft } of statuses)
      t.match(
        raft,
        { term: taken?.raft.term, electionTimeoutMs: ELECTION_MS },
        "the new leader stays, at the usual timeout",
      );

    cure.abort();
    await Promise.all([cured, tills]);
    // A disk shows that it has recovered only by its writes.
    for (let write = 0; write < 5; write++) await ill.execute(["DELETE FROM sale WHERE id = 0"]);
    await untilSound("no problem", ({ problems }) => problems.every(({ subject }) => subject !== ill.name));
    const stored = (await ill.query("SELECT id FROM sale", "linearizable")).results?.[0]?.values?.flat();
    t.strictSame(
      sold.filter((id) => !stored?.includes(id)),
      [],
      "no acknowledged sale is lost",
    );
  });
