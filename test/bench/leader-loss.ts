import { parseArgs } from "node:util";
import { median } from "./compare.ts";
import type { Contender } from "./contender.ts";
import { measureFailover, measureFreeze } from "./failover.ts";
import { TrivetContender } from "./trivet-contender.ts";

/** `npm run bench -- leader`: the time from the loss of the leader to the next acknowledged write. */

const ROUNDS = Number(parseArgs({ options: { rounds: { type: "string", default: "11" } } }).values.rounds);
const LOSSES: Readonly<Record<string, (contender: Contender) => Promise<number>>> = {
  "kill -9": measureFailover,
  "frozen at 5 writes/s": (contender) => measureFreeze(contender, 5),
  "frozen while idle": (contender) => measureFreeze(contender, 0),
};

const contender = await TrivetContender.start();
try {
  for (const [loss, measure] of Object.entries(LOSSES)) {
    const tookMs: number[] = [];
    for (let round = 0; round < ROUNDS; round++) tookMs.push(Math.round(await measure(contender)));
    console.log(`${loss}: median ${median(tookMs)} ms, worst of ${ROUNDS} ${Math.max(...tookMs)} ms`);
  }
} finally {
  await contender.end();
}
