import { parseArgs } from "node:util";
import { compare, median, printHead, takeTurns } from "./compare.ts";
import type { Contender } from "./contender.ts";
import { measureFailover, measureFreeze } from "./failover.ts";
import { compareIllnesses } from "./ill-leader.ts";
import { TrivetContender } from "./trivet-contender.ts";

/**
 * `npm run bench -- leader`: the time from the loss of the leader to the next acknowledged write, and then the sales while it is ill.
 *
 *     --beside OTHER/trivet.mjs    a further cluster runs that build
 *     --rounds N                   how often each leader is lost (default 11)
 *     --ill-rounds N               how often each leader has each illness (default 3)
 */
const { values: flags } = parseArgs({
  options: {
    beside: { type: "string" },
    rounds: { type: "string", default: "11" },
    "ill-rounds": { type: "string", default: "3" },
  },
});
const ROUNDS = Number(flags.rounds);
const ILL_ROUNDS = Number(flags["ill-rounds"]);
const LOSSES: Readonly<Record<string, (contender: Contender) => Promise<number>>> = {
  "kill -9": measureFailover,
  "frozen at 5 writes/s": (contender) => measureFreeze(contender, 5),
  "frozen while idle": (contender) => measureFreeze(contender, 0),
};

if (ROUNDS > 0) await compareLosses();
if (ILL_ROUNDS > 0) await compareIllnesses(ILL_ROUNDS, flags.beside);

async function compareLosses(): Promise<void> {
  const contenders = [await TrivetContender.start()];
  try {
    if (flags.beside !== undefined) contenders.push(await TrivetContender.start(flags.beside));
    printHead("from the loss of the leader to the next write", contenders);
    for (const [loss, measure] of Object.entries(LOSSES)) {
      const tookMs = await takeTurns(contenders, ROUNDS, measure);
      console.log(loss);
      compare(`  median of ${ROUNDS}, ms`, 0, tookMs.map(median));
      compare(
        `  worst of ${ROUNDS}, ms`,
        0,
        tookMs.map((own) => Math.max(...own)),
      );
    }
  } finally {
    await Promise.all(contenders.map((contender) => contender.end()));
  }
}
