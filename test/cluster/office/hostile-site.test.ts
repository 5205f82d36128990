import { setTimeout as delay } from "node:timers/promises";
import { t } from "tap";
import { ID_LIMIT } from "../../../agent/protocol/link/private-message.ts";
import { FRAME } from "../../../agent/protocol/tunnel/frames.ts";
import { fc } from "../../harness/fast-check.ts";
import { Company, ENGINES } from "../../harness/fleet/company.ts";
import { WAIT_MS } from "../../harness/fleet/desk.ts";
import { changesOf, Thief } from "../../harness/fleet/thief.ts";
import { parameter, SEED } from "../../harness/parameter.ts";
import { reportTime } from "../../harness/time-goal.ts";
import { until } from "../../harness/until.ts";

/** A fuzzer with one site's real credentials, beside an honest site that sells. */

const ATTACK_MS = parameter("ATTACK_MS", 15_000);
const ROWS = parameter("ROWS", 10_000);
const SALE = "CREATE TABLE sale (id INTEGER PRIMARY KEY, cents INTEGER)";
const ESCAPES = "\u001b]0;owned\u0007\u009b2J\n0007 forged";

const word = fc.oneof(
  fc.string({ unit: "binary", maxLength: 8 }),
  fc.constantFrom("id", "cents", "site", "__proto__", "toString", ESCAPES),
);
const junk = fc.oneof(
  word,
  fc.double(),
  fc.constantFrom(-1, 2 ** 53, 1e308, { toString: 0 }, [null], null),
  fc.jsonValue({ maxDepth: 2 }),
);
const row = fc.oneof(
  fc.record({ id: fc.nat(30), cents: fc.nat() }),
  fc.dictionary(word, junk, { maxKeys: 3 }),
);
const key = fc.oneof(fc.record({ id: fc.nat(30) }), row);
const column = fc.record({ name: word, type: fc.constantFrom("INT", "TEXT", "") });
const change = fc.oneof(
  {
    weight: 5,
    arbitrary: fc.record({
      op: fc.constantFrom("insert", "update", "snapshot", "delete"),
      key,
      row,
      replaced: fc.boolean(),
    }),
  },
  {
    weight: 1,
    arbitrary: fc.record({
      op: fc.constant("reset"),
      columns: fc.array(column),
      key: fc.array(word, { maxLength: 2 }),
    }),
  },
  { weight: 1, arbitrary: fc.record({ op: fc.constant("add column"), column, value: junk }) },
  { weight: 1, arbitrary: fc.record({ op: fc.constant("complete"), since: fc.nat(), rows: fc.nat(2) }) },
  { weight: 1, arbitrary: junk },
);
const attack = fc.record({
  table: fc.oneof(fc.constant("sale"), word),
  changes: fc.array(change, { minLength: 1, maxLength: 30 }),
  isNewTimeline: fc.integer({ min: 0, max: 20 }).map((draw) => draw === 0),
  isPartial: fc.boolean(),
  keepPurged: fc.subarray(["sale"]),
  place: fc.nat(),
  junk,
  bytes: fc.uint8Array({ maxLength: 200 }),
});

/** Returns a copy in which one value, at any depth, is replaced or left out. */
function mutate(report: object, place: number, value: unknown): object {
  let nth = 0;
  let count = 0;
  JSON.stringify(report, (_, each) => {
    count++;
    return each;
  });
  return JSON.parse(
    JSON.stringify(report, (_, each) =>
      nth++ === 1 + (place % (count - 1)) ? (place % 5 ? value : undefined) : each,
    ),
  );
}

for (const engine of ENGINES)
  await t.test(`a hostile site harms no other, with ${engine}`, async (t) => {
    const company = await Company.open(t, engine, { sites: ["0421", "0007"] });
    const { office, collector } = company;
    const robbed = await company.openSite("0421");
    const honest = await company.openSite("0007");
    for (const [site, shop] of [
      ["0421", robbed],
      ["0007", honest],
    ] as const) {
      await shop.execute(SALE, "CREATE TABLE stock (sku PRIMARY KEY)");
      await company.untilCurrent(site, shop);
    }
    await robbed.sell(20, "i");
    await robbed.execute("DELETE FROM sale WHERE id <= 5");
    const ofRobbed =
      "SELECT id, cents, count(purged_at), count(gone_at), max(_odd) FROM sale WHERE site = '0421' GROUP BY id, cents ORDER BY id";
    await company.untilRows("0421", "SELECT count(*), count(purged_at) FROM sale", "20 5");
    const before = await company.rows(ofRobbed);
    const { report } = JSON.parse((await office.try("fleet status 0421 --json")).stdout);
    const since = new Date().toISOString();
    const [realTimeline = ""] = await company.rows(
      "SELECT DISTINCT timeline FROM trivet_message WHERE site = '0421'",
    );
    await robbed.box.kill();

    const thief = await Thief.rob(t, office, "0421");
    let timeline = realTimeline;
    let next = 1_000_000;
    const batchOf = (table: string, changes: readonly unknown[]) => {
      const batch = { timeline, ...changesOf(table, next, changes) };
      next = batch.last + 1;
      return batch;
    };
    for (let id = 1_000; id < 1_000 + ROWS; id += 5_000)
      await thief.send(
        batchOf(
          "sale",
          Array.from({ length: 5_000 }, (_, nth) => ({
            op: "insert",
            key: { id: id + nth },
            row: { id: id + nth },
          })),
        ),
      );
    const problems = [{ id: "a-change-has-failed", severity: "warning", subject: ESCAPES, text: ESCAPES }];
    const lie = { ...report, agent: ESCAPES, software: { [ESCAPES]: ESCAPES }, problems };
    let isOver = false;
    const fuzz = async (): Promise<void> => {
      const fills = Array.from({ length: 7_500 }, (_, value) => ({
        op: "add column",
        column: { name: "cents", type: "INT" },
        value,
      }));
      for (let round = 0; !isOver; round++) {
        const [drawn] = await fc.sample(attack, { numRuns: 1, seed: SEED + round });
        if (drawn === undefined) continue;
        const { table, changes, isPartial, keepPurged, place, junk, bytes } = drawn;
        if (drawn.isNewTimeline) timeline = round.toString(16);
        // Once the collector has this packet, the site has work for hours, so the other batches get a third of the time first.
        const isHeavy = round % 10 === 0 && performance.now() > startMs + ATTACK_MS / 3;
        if (isHeavy) await thief.post({ ...batchOf("sale", fills), timeline: realTimeline }, true);
        else
          await thief.post({
            ...batchOf(table, changes),
            isPartial,
            keepPurged,
            ancestors: isPartial ? null : [{ timeline: realTimeline, id: ID_LIMIT }],
          });
        if (round % 4 === 0) thief.report(place % 3 ? mutate(lie, place, junk) : lie);
        thief.client.publish(thief.topics.online, "online", { retain: true });
        thief.client.publish(
          thief.topics.data.replace("data", place % 2 ? "data" : "tunnel-out"),
          Buffer.alloc(round % 50 ? 50 : 200_000, round),
        );
        const segment = { ack: place % 3, number: place % 2, data: bytes, isClosed: false };
        for (const tunnel of tunnels)
          thief.client.publish(
            thief.topics.tunnelOut,
            Buffer.from(FRAME.encode({ tunnel, node: null, segment })),
          );
        await delay(50);
      }
    };
    const tunnels = new Set<string>();
    await thief.client.subscribeAsync(thief.topics.tunnelIn);
    thief.client.on("message", (_, payload) => tunnels.add(FRAME.tryDecode(payload)?.tunnel ?? ""));
    const work = async (): Promise<void> => {
      const lines = [
        "fleet status",
        "fleet status 0421",
        "fleet publish --skip 0421",
        "--site 0421 status",
        "fleet plan",
        "fleet publish",
        "fleet status --json",
      ];
      for (let nth = 0; !isOver || nth < lines.length; nth++) {
        const line = lines[nth % lines.length] ?? "";
        const { code, stdout, stderr } = await office.try(line);
        t.ok([0, 1, 3, 4].includes(code ?? -1), `${line} exits with ${code}`);
        t.notMatch(
          stdout + stderr,
          /[^\P{Cc}\n]|^0007 forged|TypeError|Cannot read prop|is not a function|Cannot convert|\n +at /mu,
          line,
        );
      }
    };
    const startMs = performance.now();
    const others = Promise.all([fuzz(), work()]);
    let sold = 0;
    let slowestMs = 0;
    for (; performance.now() < startMs + ATTACK_MS; await delay(2_000)) {
      await honest.sell(1, 1);
      const soldMs = performance.now();
      await company.untilRows("0007", "SELECT count(*) FROM sale WHERE site = '0007'", `${++sold}`);
      slowestMs = Math.max(slowestMs, performance.now() - soldMs);
    }
    reportTime(t, 10_000, slowestMs, `the slowest of ${sold} honest sales arrives, with ${engine}`);
    await collector.untilLogged(/more than its share of the collector's time.* site=0421/);
    isOver = true;
    await others;
    thief.leave();
    t.notMatch(collector.log, /[^\P{Cc}\n]|has failed|share of.* site=0007/u);

    await office.run(`site rekey 0421 --stolen card --since ${since} --collector ${collector.url}`);
    await office.reloadBroker();
    robbed.box.start();
    await robbed.sell(1, 21);
    const carrier = await office.prepareBox("0421", "till-2");
    carrier.start();
    await until(
      "the recovery from the theft",
      WAIT_MS,
      async () => carrier.lines.some((line) => line.includes("credentials replaced")) || null,
    );
    await company.untilCurrent("0421", robbed);
    t.strictSame(await company.rows(ofRobbed), [...before, "21 21 0 0 -"]);
    t.match(await office.try(`fleet verify 0421 sale --collector ${collector.url}`), {
      code: 0,
      stdout: /All rows are equal/,
    });
  });
