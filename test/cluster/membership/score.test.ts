import { t } from "tap";
import { parseScoreNote } from "../../../agent/core/placement/score-note.ts";
import type { AgentScore } from "../../../agent/core/status/agent-status.ts";
import { systemClock as clock } from "../../../agent/platform/clock.ts";
import { systemRandom as random } from "../../../agent/platform/random.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { KEY } from "../../harness/bundle.ts";
import { openTestBus } from "../../harness/bus/bus-fixture.ts";
import { nodeWithCertificate } from "../../harness/bus/node-with-certificate.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** Resolves with the output of `trivet score` for the agent's box once it satisfies `isMet`. */
function untilScored(agent: AgentProcess, isMet: (score: AgentScore) => boolean): Promise<AgentScore> {
  return until(`the score of ${agent.name}`, DEADLINE_MS, async () => {
    const { code, stdout } = await runTrivet(["score", "--json", "--api", agent.url]);
    const score = code === 0 ? (JSON.parse(stdout) as AgentScore) : null;
    return score !== null && isMet(score) ? score : null;
  });
}

function figureOf({ dimensions }: AgentScore, name: string): string | undefined {
  return dimensions.flatMap(({ figures }) => figures).find((figure) => figure.name === name)?.shown;
}

const failures = (score: AgentScore): string => figureOf(score, "time between failures") ?? "";

t.test("three agents measure their boxes and announce their scores", async (t) => {
  const cluster = await TestCluster.start(3, ["--label", "domain=rack-2", "--voter", "never"]);
  t.teardown(() => cluster.end());
  const [agent] = cluster.agents;
  if (agent === undefined) throw new Error("three agents");

  const isKnown = ({ dimensions }: AgentScore): boolean => dimensions.every(({ mark }) => mark !== null);
  const score = await untilScored(agent, isKnown);
  t.ok(score.score !== null && score.score > 0 && score.score <= 100, `${score.score}`);
  t.match(score, { mayVote: false, obstacles: [{ code: "voter-never" }], labels: { domain: "rack-2" } });
  t.notMatch(failures(score), /failure/);

  await t.test("every node learns the scores", async (t) => {
    const { node } = await agent.status();
    const bus = await openTestBus({
      cluster: "trivet",
      ...nodeWithCertificate(KEY, { cluster: "trivet" }),
      epoch: 1,
      keepEpoch: async () => undefined,
      listen: null,
      seeds: [node.broker ?? ""],
      clock,
      random,
      logger: { log: () => undefined },
    });
    t.teardown(() => bus.close());
    const notes = await until("three scores", DEADLINE_MS, async () => {
      const found = [...bus.peers().values()].map(({ presence }) =>
        parseScoreNote(presence?.extra?.["placement"]),
      );
      return found.filter((note) => note.score !== null).length === 3 ? found : null;
    });
    t.match(notes, Array(3).fill({ ineligible: ["voter-never"], labels: { domain: "rack-2" } }));
  });

  await t.test("a kill -9 counts as a crash, but a clean stop does not", async (t) => {
    await agent.kill();
    agent.start();
    t.match(failures(await untilScored(agent, (found) => found.score !== null)), /, 1 failure\)$/);
    t.equal(await agent.stop(), 0);
    agent.start();
    t.match(failures(await untilScored(agent, (found) => found.score !== null)), /, 1 failure\)$/);
  });
});
