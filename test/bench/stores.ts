import { parseArgs } from "node:util";
import { compare, compareLoad, median, printHead, takeTurns, warmUp } from "./compare.ts";
import type { Contender } from "./contender.ts";
import { EtcdContender } from "./etcd-contender.ts";
import { measureFailover } from "./failover.ts";
import { TrivetContender } from "./trivet-contender.ts";

/**
 * `npm run bench`: writes, reads and failover of three agents and three etcd members. All run on loopback and on one disk, and one light
 * client loads them in turn. Every figure is the median of its rounds.
 *
 *     --beside OTHER/trivet.mjs    a further cluster runs that build
 *     --rounds N                   the rounds of each load (default 5)
 *     --kills N                    how often each leader is killed (default 7)
 */
const { values: flags } = parseArgs({
  options: {
    beside: { type: "string" },
    rounds: { type: "string", default: "5" },
    kills: { type: "string", default: "7" },
  },
});
const LOAD = { rounds: Number(flags.rounds), seconds: 2 };
const KILLS = Number(flags.kills);

const contenders: Contender[] = [];
try {
  contenders.push(await TrivetContender.start(), await EtcdContender.start());
  if (flags.beside !== undefined) contenders.push(await TrivetContender.start(flags.beside));
  printHead("", contenders);
  await warmUp(contenders, "write", 12);
  await compareLoad(contenders, { operation: "write", clients: 64, ...LOAD });
  await compareLoad(contenders, { operation: "write", clients: 64, ...LOAD, atFollower: true });
  await compareLoad(contenders, { operation: "write", clients: 1, ...LOAD });
  await warmUp(contenders, "put", 4);
  await compareLoad(contenders, { operation: "put", clients: 64, ...LOAD });
  await warmUp(contenders, "read", 2);
  await compareLoad(contenders, { operation: "read", clients: 64, ...LOAD });
  if (KILLS > 0) await compareFailover();
} finally {
  await Promise.all(contenders.map((contender) => contender.end()));
}

async function compareFailover(): Promise<void> {
  const tookMs = await takeTurns(contenders, KILLS, measureFailover);
  console.log("kill -9 of the leader to the next write");
  compare(`  median of ${KILLS}, ms`, 0, tookMs.map(median));
  compare(
    `  worst of ${KILLS}, ms`,
    0,
    tookMs.map((own) => Math.max(...own)),
  );
}
