import { parseArgs } from "node:util";
import { compare, compareLoad, median, printHead, takeTurns, warmUp } from "./compare.ts";
import type { Contender } from "./contender.ts";
import { DqliteContender } from "./dqlite-contender.ts";
import { EtcdContender } from "./etcd-contender.ts";
import { measureFailover } from "./failover.ts";
import { TrivetContender } from "./trivet-contender.ts";

/**
 * `npm run bench`: writes, reads and failover of three agents and three etcd members. All run on loopback and on one disk, and one light
 * client loads them in turn. Every figure is the median of its rounds.
 *
 *     --all                        adds dqlite, and writes that arrive at random times
 *     --beside OTHER/trivet.mjs    a further cluster runs that build
 *     --beside-node PROGRAM        the Node that runs that build
 *     --rounds N                   the rounds of each load (default 5)
 *     --kills N                    how often each leader is killed (default 7)
 */
const { values: flags } = parseArgs({
  options: {
    all: { type: "boolean" },
    beside: { type: "string" },
    "beside-node": { type: "string" },
    rounds: { type: "string", default: "5" },
    kills: { type: "string", default: "7" },
  },
});
const LOAD = { rounds: Number(flags.rounds), seconds: 2 };
const ARRIVALS = { rounds: 3, seconds: 3, clients: 256 };
const RATES = [100, 1_000, 2_000];
/** dqlite does not keep up with the higher rates, so its latency would only measure the length of a round. */
const DQLITE_RATE_MAX = 100;
const KILLS = Number(flags.kills);

const contenders: Contender[] = [];
let dqlite: DqliteContender | undefined;
try {
  contenders.push(await TrivetContender.start(), await EtcdContender.start());
  if (flags.beside !== undefined)
    contenders.push(await TrivetContender.start(flags.beside, flags["beside-node"]));
  if (flags.all) dqlite = await DqliteContender.start();
  // dqlite serves only SQL, and only at its leader.
  const all = [...contenders, ...(dqlite ? [dqlite] : [])];
  printHead("", all);
  await warmUp(all, "write", 12);
  await compareLoad(all, { operation: "write", clients: 64, ...LOAD });
  await compareLoad(contenders, { operation: "write", clients: 64, ...LOAD, atFollower: true });
  await compareLoad(all, { operation: "write", clients: 1, ...LOAD });
  for (const rate of flags.all ? RATES : [])
    await compareLoad(rate > DQLITE_RATE_MAX ? contenders : all, { operation: "write", rate, ...ARRIVALS });
  await warmUp(contenders, "put", 4);
  await compareLoad(contenders, { operation: "put", clients: 64, ...LOAD });
  await warmUp(all, "read", 2);
  await compareLoad(all, { operation: "read", clients: 64, ...LOAD });
  if (KILLS > 0) await compareFailover();
} finally {
  await Promise.all([...contenders, dqlite].map((contender) => contender?.end()));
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
