import { once } from "node:events";
import { readdir, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import t, { type Test } from "tap";
import { MetricsText } from "../../../agent/platform/text/metrics-text.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { DirectoryBackups } from "../../../agent/services/backup/directory-backups.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { scopeFor } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { SimRandom } from "../../sim/model/sim-random.ts";

const HOUR_S = 3_600;
const HOUR_MS = 3_600_000;

type Options = ConstructorParameters<typeof DirectoryBackups>[0];

/** A cluster's tokens, of which the first can be revoked. */
function tokenObjects(names: readonly string[]) {
  const key = { kind: "access", namespace: "", uid: "", createdRevision: 1, body: Buffer.from("{}") };
  const tokens = names.map((name, nth) => ({ ...key, name, revision: nth + 1 }));
  const { promise, resolve: revoke } = Promise.withResolvers<void>();
  const events = tokens.slice(0, 1).map((object) => ({ type: "delete", revision: 9, object }) as const);
  const objects: Options["objects"] = {
    list: async () => ({ revision: 8, objects: tokens, isComplete: true }),
    async changes({ after, signal }) {
      await (after < 9 && names.length > 0 ? promise : once(signal, "abort"));
      return { revision: 9, changes: [{ revision: 9, events }] };
    },
  };
  return { objects, revoke };
}

function schedule(
  t: Test,
  clock: ManualClock,
  given: Pick<Options, "database" | "directory"> & Partial<Options>,
  backupIntervalS = HOUR_S,
) {
  const scope = scopeFor(t, clock);
  const context = { scope, clock, random: new SimRandom(1), logger: { log: () => undefined } };
  const settings = { backupKeep: 1, backupIntervalS };
  const tokens = { objects: tokenObjects([]).objects, clusterId: () => "one" };
  return { scope, backups: new DirectoryBackups({ ...context, ...tokens, prefix: "n", settings, ...given }) };
}

/** A node whose backups contain `content`, or fail if that is null. */
async function start(t: Test, clock: ManualClock, directory: string, keep = 2) {
  const node = { content: "data" as string | null, log: [] as string[] };
  const { backups, scope } = schedule(t, clock, {
    database: {
      async backUp(path) {
        await writeFile(path, node.content ?? "half of it").catch((error: unknown) => {
          // Throw the same error as the store.
          throw new TrivetError("backup-failed", String(error));
        });
        if (node.content === null) throw new Error("the disk is tired");
      },
    },
    directory,
    prefix: "shop-n1",
    settings: { backupKeep: keep, backupIntervalS: HOUR_S },
    logger: { log: (_level, message) => node.log.push(message) },
  });
  return { node, backups, scope };
}

const asleep = (clock: ManualClock): Promise<true> =>
  until("it waits for the next one", DEADLINE_MS, async () => (clock.timers > 0 ? true : null));

t.test("DirectoryBackups makes a backup whenever one is due, and keeps the newest", async (t) => {
  const clock = new ManualClock();
  const directory = join(t.testdir(), "new");
  const { scope } = await start(t, clock, directory);
  await asleep(clock);
  await writeFile(join(directory, "shop-n2-19700101T000000Z.db"), "of another node");
  for (const names of [
    ["19700101T000000Z", "19700101T010000Z"],
    ["19700101T010000Z", "19700101T020000Z"],
  ]) {
    clock.advance(HOUR_MS);
    await asleep(clock);
    const expected = [...names.map((stamp) => `shop-n1-${stamp}.db`), "shop-n2-19700101T000000Z.db"];
    t.strictSame((await readdir(directory)).sort(), expected);
  }
  await scope.close();
  t.equal(clock.timers, 0);
});

t.test("DirectoryBackups continues the schedule of an earlier process", async (t) => {
  const clock = new ManualClock();
  clock.jump(HOUR_MS);
  const directory = t.testdir({
    "shop-n1-19700101T003000Z.db": "half an hour old",
    "shop-n1-19700101T004500Z.db.part": "cut off",
    "shop-n1-19710101T000000Z.db": "made while the clock was wrong",
  });
  const { backups } = await start(t, clock, directory);
  await asleep(clock);
  t.strictSame(await readdir(directory), ["shop-n1-19700101T003000Z.db", "shop-n1-19710101T000000Z.db"]);
  t.equal(backups.report.newestMs, HOUR_MS / 2);
  t.equal(clock.nextTimerMs, HOUR_MS / 2);
  clock.advance(HOUR_MS / 2);
  await asleep(clock);
  const left = ["shop-n1-19700101T003000Z.db", "shop-n1-19700101T013000Z.db"];
  t.strictSame(await readdir(directory), left, "the one with the wrong date goes first");
});

t.test("DirectoryBackups retries after a failure, and removes no old backup", async (t) => {
  const clock = new ManualClock();
  const directory = t.testdir({ "shop-n1-19700101T000000Z.db": "old" });
  const { node, backups } = await start(t, clock, directory, 1);
  await asleep(clock);
  node.content = null;
  clock.advance(HOUR_MS);
  await asleep(clock);
  t.match(node.log, [/Cannot write a backup/]);
  const fault = /the disk is tired \(latest backup: 19700101T000000Z\)/;
  t.match(backups.report, { newestMs: 0, failures: 1, fault });
  t.match(backups.nodeProblems("n1"), [{ id: "a-backup-fails", text: fault }]);
  t.ok((await readdir(directory)).includes("shop-n1-19700101T000000Z.db"));
  node.content = "data";
  clock.advance(HOUR_MS / 12);
  await asleep(clock);
  const left = (await readdir(directory)).filter((name) => name.endsWith(".db"));
  t.strictSame(left, ["shop-n1-19700101T010500Z.db"]);
  t.strictSame(backups.report, { newestMs: HOUR_MS + HOUR_MS / 12, failures: 1, fault: null });
  t.strictSame(backups.nodeProblems("n1"), []);
  const metrics = new MetricsText();
  backups.metrics(metrics);
  t.match(metrics.toString(), /^trivet_backup_last_success_timestamp_seconds 3900$/m);
  t.match(metrics.toString(), /^trivet_backup_failures_total 1$/m);
});

t.test("DirectoryBackups checks the clock hourly, and reports no age if the node has no data", async (t) => {
  const clock = new ManualClock();
  clock.jump(9 * HOUR_MS);
  const database = { backUp: () => Promise.reject(new TrivetError("not-serving", "It has no data.")) };
  const directory = t.testdir({ "n-19700101T000000Z.db": "" });
  const { backups } = schedule(t, clock, { database, directory }, 24 * HOUR_S);
  await asleep(clock);
  t.equal(clock.nextTimerMs, HOUR_MS, "the clock may be set to the next day at any time");
  t.equal(backups.report.newestMs, 0);
  clock.jump(15 * HOUR_MS);
  clock.advance(0);
  await asleep(clock);
  t.strictSame(backups.report, { newestMs: null, failures: 0, fault: null });
});

t.test("DirectoryBackups detects a hung disk, and reports no fault if the node has no data", async (t) => {
  const clock = new ManualClock();
  const directory = t.testdir();
  const start = (backUp: () => Promise<void>) =>
    schedule(t, clock, { database: { backUp }, directory }).backups;
  const hanging = start(() => new Promise(() => undefined));
  t.equal(hanging.report.fault, null);
  clock.advance(2 * HOUR_MS + 1);
  t.match(hanging.report.fault, /storage is not responding/);
  const spare = start(() => Promise.reject(new TrivetError("not-serving", "It has no data.")));
  await asleep(clock);
  clock.advance(3 * HOUR_MS);
  await asleep(clock);
  t.strictSame(spare.report, { newestMs: null, failures: 0, fault: null });
});

t.test("DirectoryBackups reports a lost directory before the next backup is due", async (t) => {
  const clock = new ManualClock();
  const directory = join(t.testdir(), "backups");
  const database = { backUp: (path: string) => writeFile(path, "data") };
  const { backups } = schedule(t, clock, { database, directory }, 24 * HOUR_S);
  await asleep(clock);
  await rm(directory, { recursive: true });
  await writeFile(directory, "not a directory");
  clock.advance(HOUR_MS);
  await asleep(clock);
  t.match(backups.nodeProblems("n1"), [{ id: "a-backup-fails" }]);
});

t.test("DirectoryBackups makes a backup as soon as a token is revoked", async (t) => {
  const clock = new ManualClock();
  const { objects, revoke } = tokenObjects(["gone", "kept"]);
  const requests: unknown[] = [];
  const backUp: Options["database"]["backUp"] = async (path, request) => {
    await writeFile(path, "");
    requests.push(request.objects);
  };
  schedule(t, clock, { database: { backUp }, directory: t.testdir(), objects });
  await asleep(clock);
  revoke();
  await until("another backup", DEADLINE_MS, async () => {
    clock.advance(1);
    return requests.length > 1 || null;
  });
  await asleep(clock);
  t.strictSame(requests, ["with-tokens", "with-tokens"]);
});

t.test(
  "DirectoryBackups follows revocations across restarts, and gives up no older backup for them",
  async (t) => {
    const clock = new ManualClock();
    const directory = t.testdir({ "n-19700101T000000Z.db": "" });
    const database = { backUp: (path: string) => writeFile(path, "") };
    const settings = { backupKeep: 2, backupIntervalS: HOUR_S };
    const runWith = async (tokens: readonly string[], ...times: readonly string[]) => {
      const { scope } = schedule(t, clock, {
        database,
        directory,
        settings,
        objects: tokenObjects(tokens).objects,
      });
      const wanted = times.map((time) => `n-19700101T${time}Z.db`);
      const files = async () => (await readdir(directory)).filter((name) => name.startsWith("n-"));
      await until(`the backups are ${times}`, DEADLINE_MS, async () => {
        clock.advance(0);
        return (
          ((await files()).join() === wanted.join() && clock.timers > 0 && clock.nextTimerMs !== 0) || null
        );
      });
      await scope.close();
      t.strictSame(await files(), wanted);
    };
    clock.jump(HOUR_MS);
    await runWith(["a", "b", "c"], "000000", "010000");
    clock.jump(60_000);
    await runWith(["a", "b"], "000000", "010000", "010100");
    clock.jump(60_000);
    await runWith(["a"], "000000", "010000", "010200");
    clock.jump(HOUR_MS - 120_000);
    await runWith(["a"], "010000", "020000");
  },
);
