import { once } from "node:events";
import { setTimeout as delay } from "node:timers/promises";
import { type Test, t } from "tap";
import type { Peer } from "../../../agent/core/bus/mesh/peer-table.ts";
import type { ObjectChange, ObjectsService } from "../../../agent/core/datastore/objects-service.ts";
import type { StoredObject } from "../../../agent/core/store/data/objects.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import type { BackupSource } from "../../../agent/protocol/backups/backup.ts";
import { BackupLock } from "../../../agent/services/backup/site/backup-lock.ts";
import { Ledger } from "../../../agent/services/backup/site/ledger.ts";
import { Schedule } from "../../../agent/services/backup/site/schedule.ts";
import { noObjects } from "../../harness/api/no-objects.ts";
import { scopeFor } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { SimRandom } from "../../sim/model/sim-random.ts";

const HOUR_MS = 3_600_000;
const ACCESS = {
  ...({ protocol: "rest", url: "https://server/0421", password: "" } as const),
  authorities: null,
  proxy: null,
  bytesPerS: null,
};

/** Objects of one kind, in memory. */
function createObjects(): ObjectsService {
  const byName = new Map<string, StoredObject>();
  const log = [] as ObjectChange[];
  return {
    ...noObjects,
    get: async ({ name }) => ({ revision: log.length, object: byName.get(name) ?? null }),
    list: async () => ({ revision: log.length, objects: [...byName.values()], isComplete: true }),
    changes: ({ after }) => delay(5).then(() => ({ changes: log.slice(after), revision: log.length })),
    async write(writes) {
      const revision = log.length + 1;
      const events = writes.flatMap((write) => {
        if (write.kind !== "put" && write.kind !== "delete") return [];
        if (write.revision !== null && write.revision !== (byName.get(write.key.name)?.revision ?? 0))
          throw new TrivetError("conflict", "The object has changed.");
        const body = write.kind === "put" ? write.body : new Uint8Array();
        const object = { ...write.key, uid: "", revision, createdRevision: revision, body };
        if (write.kind === "put") byName.set(object.name, object);
        else byName.delete(object.name);
        return { type: write.kind, revision, object };
      });
      log.push({ revision, events });
      return { revision, uids: [] };
    },
  };
}

/** The boxes `a` and `b`, with a daily interval. Setting `skippedMs` moves their clock. */
async function openSite(t: Test) {
  const site = { skippedMs: 0, sources: [] as BackupSource[], peers: new Map<string, Peer>() };
  const objects = createObjects();
  const clock = {
    ...systemClock,
    nowMs: () => systemClock.nowMs() + site.skippedMs,
    wallMs: () => Date.UTC(2027, 0) + site.skippedMs,
  };
  const start = async (nodeId: string) => {
    site.peers.set(nodeId, { nodeId, epoch: 1, up: true, suspect: false, presence: null });
    const options = {
      scope: scopeFor(t, clock),
      clock,
      random: new SimRandom(1),
      logger: { log: () => undefined },
      nodeId,
      objects,
      clusterId: () => "c1",
      epoch: () => 1,
      bus: { peers: () => site.peers },
    };
    const ledger = new Ledger(options, () => lock.onChanged());
    const lock: BackupLock = new BackupLock(options, ledger);
    await until("the ledger", DEADLINE_MS, async () => ledger.isLoaded || null);
    const schedule = new Schedule({
      ...options,
      ledger,
      lock,
      settings: { backupIntervalS: 86_400 },
      resticPath: "",
      repository: () => ({ id: "1", access: ACCESS, create: async () => ({ unprunedMs: site.skippedMs }) }),
      sources: () => site.sources,
    });
    return { lock, schedule };
  };
  const add = (label: string, nodeId: string, work: (signal: AbortSignal) => Promise<unknown>): void => {
    const backUp: BackupSource["backUp"] = ({ signal }) =>
      work(signal).then(() => ({ takenMs: clock.wallMs() }));
    site.sources.push({ label, parts: [label], nodeId, intervalMs: null, backUp });
  };
  return { site, add, a: await start("a"), b: await start("b") };
}

t.test("a failing source waits for its retry, starves no other, and is reported by every box", async (t) => {
  const { site, add, a, b } = await openSite(t);
  const attempts: string[] = [];
  add("bad", "a", async () => {
    attempts.push("bad");
    throw new Error("It is broken");
  });
  add("good", "a", async () => attempts.push("good"));
  await a.schedule.backUpDue();
  await a.schedule.backUpDue();
  t.strictSame(attempts, ["bad", "good"]);
  t.strictSame(a.schedule.problems, [], "a first backup may take an hour");

  site.skippedMs = 2 * HOUR_MS;
  await a.schedule.backUpDue();
  t.strictSame(attempts, ["bad", "good", "bad"]);
  const texts = () => b.schedule.problems.map(({ text }) => text);
  await until("b knows", DEADLINE_MS, async () => b.schedule.takenMsOf({ parts: ["good"] }));
  t.strictSame(texts(), ["There is no backup of bad. It is broken."]);

  site.skippedMs = 49 * HOUR_MS;
  t.match(texts()[1], /^The last backup of good is from 2027-01-01T00:00:00Z\. Its box is down/);
  await a.schedule.backUpDue();
  t.equal(a.schedule.problems.length, 1);
});

t.test("a backup that a wrong clock has dated in the future does not postpone the next", async (t) => {
  const { site, add, a } = await openSite(t);
  let backups = 0;
  add("database", "a", async () => backups++);
  const backupsBy = async (day: number) => {
    site.skippedMs = day * 24 * HOUR_MS;
    await a.schedule.backUpDue();
    return backups;
  };
  t.equal(await backupsBy(365), 1);
  t.equal(await backupsBy(364.9), 1, "a small correction needs no new backup");
  t.equal(await backupsBy(0), 2, "a large one does");
  t.equal(await backupsBy(0.5), 2);
  t.equal(await backupsBy(1), 3, "the interval counts from the corrected time");
});

t.test("a repository that nothing prunes is a problem after a week", async (t) => {
  const { site, add, a } = await openSite(t);
  add("database", "a", async () => null);
  const problemsOn = async (day: number) => {
    site.skippedMs = day * 24 * HOUR_MS;
    await a.schedule.backUpDue();
    return a.schedule.problems.map(({ id }) => id);
  };
  t.strictSame(await problemsOn(6), []);
  t.strictSame(await problemsOn(7), ["nothing-prunes-the-backups"]);
});

t.test("two boxes never back up at once", async (t) => {
  const { add, a, b } = await openSite(t);
  const steps: string[] = [];
  for (const box of ["a", "b"])
    add(box, box, async () => {
      steps.push("begin");
      await delay(50);
      steps.push("end");
    });
  await Promise.all([a.schedule.backUpDue(), b.schedule.backUpDue()]);
  t.strictSame(steps, ["begin", "end", "begin", "end"]);
});

t.test("a restore stops a stalled backup, and refuses a second restore", async (t) => {
  const { add, a, b } = await openSite(t);
  add("stalled", "a", (signal) => once(signal, "abort").then(() => signal.throwIfAborted()));
  const stopped = t.rejects(a.schedule.backUpDue(), /has taken over/);
  await until("a holds the lock", DEADLINE_MS, async () => b.lock.purpose);
  await b.lock.run("restore", async () => {
    await stopped;
    t.equal(a.lock.purpose, "restore");
    await t.rejects(
      a.lock.run("restore", async () => null),
      /Another restore/,
    );
  });
  t.strictSame(a.schedule.recordsOf({ parts: ["stalled"] }), [null], "giving way is no failure");
});

t.test("the lock is free once its holder has restarted", async (t) => {
  const { site, a, b } = await openSite(t);
  const held = a.lock.run("backup", (signal) => once(signal, "abort"));
  await until("a holds the lock", DEADLINE_MS, async () => b.lock.purpose);
  site.peers.set("a", { nodeId: "a", epoch: 2, up: true, suspect: false, presence: null });
  t.equal(b.lock.purpose, null);
  await b.lock.run("backup", () => held);
});
