import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { t } from "tap";
import { LostLinks } from "../../../agent/core/placement/measure/meter.ts";
import {
  addIncident,
  NEW_HISTORY,
  recordStart,
  summaryOf,
  UPTIME_HISTORY,
  UptimeRecord,
} from "../../../agent/core/placement/measure/uptime-record.ts";
import { PresenceHistory } from "../../../agent/core/placement/plan/roster.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { NodeDirectory } from "../../../agent/platform/files/node-directory.ts";
import { fc } from "../../harness/fast-check.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";

const DAY_MS = 86_400_000;
const CHILD = fileURLToPath(new URL("./service-child.ts", import.meta.url));

t.test("UptimeRecord distinguishes a kill -9 from a clean stop", async (t) => {
  const path = await mkdtemp(join(tmpdir(), "trivet-test-"));
  t.teardown(() => rm(path, { recursive: true, force: true }));
  const run = async (signal: NodeJS.Signals): Promise<string> => {
    const child = spawn(process.execPath, [CHILD, path], { stdio: ["ignore", "pipe", "inherit"] });
    const [line] = (await once(child.stdout, "data")) as [Buffer];
    const ended = once(child, "exit");
    child.kill(signal);
    await ended;
    return String(line).trim();
  };
  t.equal(await run("SIGTERM"), "0 failures");
  t.equal(await run("SIGKILL"), "0 failures");
  t.equal(await run("SIGKILL"), "1 failures");
  t.equal(await run("SIGTERM"), "2 failures");
  t.equal(await run("SIGTERM"), "2 failures");

  const record = await UptimeRecord.open(() => NodeDirectory.open(path), systemClock);
  await record.close(false);
  t.match(
    await readFile(join(path, "service.json"), "utf8"),
    /"isRunning":true/,
    "a failure is not recorded as a clean stop",
  );
  await writeFile(join(path, "service.json"), "{torn");
  const anew = await UptimeRecord.open(() => NodeDirectory.open(path), systemClock);
  t.match(anew.summary, { uncleanRestarts: 0 }, "an unreadable record is reset");
  await anew.close(true);
});

t.test("UptimeRecord counts the running time, and writes six times a day", async (t) => {
  const clock = new ManualClock();
  const disk = new MemoryDirectory();
  const open = () => UptimeRecord.open(async () => disk, clock);
  const first = await open();
  const writesBefore = disk.count("write");
  for (let minute = 0; minute < 1_440; minute += 1) {
    clock.jump(60_000);
    await first.saveIfDue();
  }
  t.equal(disk.count("write") - writesBefore, 6);
  t.match(first.summary, { runningMs: DAY_MS });
  first.lostLink();
  await first.close(true);
  // Downtime does not count, whatever the clock says afterwards.
  clock.jump(400 * DAY_MS);
  const second = await open();
  t.match(second.summary, { runningMs: DAY_MS, lostLinks: 1, uncleanRestarts: 0 });
});

t.test("the record stays in memory if the disk refuses writes", async (t) => {
  const clock = new ManualClock();
  const refuse = () => Promise.reject(Object.assign(new Error("full"), { code: "ENOSPC" }));
  const record = await UptimeRecord.open(refuse, clock);
  clock.jump(5_000);
  t.match(record.summary, { runningMs: 5_000 });
  await record.close(true);
});

t.test("incidents are forgotten after 30 days of running", async (t) => {
  const begun = recordStart({ ...NEW_HISTORY, isRunning: true });
  t.match(summaryOf(begun), { uncleanRestarts: 1 });
  const later = addIncident(addIncident({ ...begun, runMs: 29.5 * DAY_MS }, "lostLinks"), "lostLinks");
  t.match(summaryOf(later), { uncleanRestarts: 1, lostLinks: 2 });
  const end = { ...later, runMs: 30 * DAY_MS };
  t.strictSame(summaryOf(end), { uncleanRestarts: 0, lostLinks: 2, runningMs: 30 * DAY_MS });
  t.strictSame(UPTIME_HISTORY.decode(UPTIME_HISTORY.encode(end)), end);
});

t.test("UPTIME_HISTORY tolerates any file content", async (t) => {
  const read = (text: string) => UPTIME_HISTORY.tryDecode(Buffer.from(text));
  const isSafe = (text: string): boolean => {
    const found = read(text);
    return found === null || Number.isFinite(summaryOf(found).runningMs + summaryOf(found).uncleanRestarts);
  };
  await t.resolves(fc.assert(fc.property(fc.oneof(fc.string(), fc.json()), isSafe)));
  t.equal(read('{"runMs":-1,"isRunning":true,"days":[]}'), null);
  t.strictSame(read('{"runMs":1,"isRunning":true,"days":[null,{"day":0}]}')?.days, []);
});

t.test("LostLinks counts when this node was cut off, but not when others went down", async (t) => {
  const run = (...steps: readonly (readonly [string, number])[]): number => {
    const links = new LostLinks();
    // Capital letters are the same nodes after a restart.
    const neighbour = (letter: string) => ({ nodeId: letter.toLowerCase(), epoch: letter.charCodeAt(0) });
    return steps.filter(([up, nowMs]) => links.update([...up].map(neighbour), nowMs)).length;
  };
  t.equal(run(["abc", 0], ["ab", 1], ["a", 2], ["", 3], ["b", 90_000], ["abc", 90_001]), 1);
  t.equal(run(["abc", 0], ["", 3], ["abc", 9], ["", 20], ["a", 30]), 2);
  t.equal(run(["abc", 0], ["ab", 1], ["a", 2], ["", 3]), 0, "the site is being switched off");
  t.equal(
    run(["abc", 0], ["", 3], ["A", 90_000], ["ABC", 90_001]),
    0,
    "the site was switched off, except for this node",
  );
  t.equal(run(["abc", 0], ["ab", 1], ["a", 2], ["abc", 3]), 0, "one neighbour was still reachable");
  t.equal(
    run(["a", 0], ["", 1], ["a", 2], ["", 3], ["a", 4]),
    0,
    "with two nodes, it is unknown whose link failed",
  );
  t.equal(
    run(["ab", 0], ["a", 1], ["", 100_000], ["ab", 100_001]),
    0,
    "the neighbours went down one at a time",
  );
  t.equal(run(["", 0], ["", 1]), 0);
});

t.test("PresenceHistory distinguishes steady nodes from flapping ones", async (t) => {
  const list = new PresenceHistory();
  t.strictSame(list.of("a", 5), { presentMs: 0, returns: 0 });
  list.note("a", true, 0);
  for (let nowMs = 0; nowMs < 600_000; nowMs += 20_000) {
    list.note("a", true, nowMs);
    list.note("b", (nowMs / 20_000) % 2 === 0, nowMs);
  }
  t.strictSame(list.of("a", 600_000), { presentMs: 600_000, returns: 0 });
  t.strictSame(list.of("b", 600_000), { presentMs: 0, returns: 14 });
  list.note("b", true, 600_000);
  t.strictSame(list.of("b", 8 * 3_600_000), { presentMs: 28_200_000, returns: 0 });
  list.note("c", false, 0);
  list.note("c", true, 1_000);
  t.strictSame(list.of("c", 3_000), { presentMs: 2_000, returns: 0 }, "a first arrival is not a return");
  list.forget((nodeId) => nodeId === "a");
  t.strictSame(list.of("b", 600_000), { presentMs: 0, returns: 0 });
});
