import t, { type Test } from "tap";
import type { DurableLog } from "../../../../agent/core/log/durable-log.ts";
import { isTrivetError } from "../../../../agent/platform/trivet-error.ts";
import { type DiskOperation, MemoryDirectory } from "../../../harness/memory-directory.ts";
import { damageMedium, MEDIUM_FAULTS, type MediumFault } from "../../../sim/faults/medium-damage.ts";
import { rememberWrites, WriteMemory } from "../../../sim/faults/write-memory.ts";
import { SimRandom } from "../../../sim/model/sim-random.ts";
import { command, LOSES_ALL, openLog } from "../../log/log-fixture.ts";

const SEEDS = 30;

/** Resolves when a call of this kind has started. That call never completes. */
function untilHangs(disk: MemoryDirectory, operation: DiskOperation): Promise<void> {
  return new Promise((resolve) => {
    disk.onCall = (call) => {
      if (call.operation !== operation) return undefined;
      resolve();
      return "halt";
    };
  });
}

async function append(log: DurableLog, ...lengths: readonly number[]): Promise<void> {
  for (const [at, length] of lengths.entries()) await log.append({ entries: [command(at + 1, 1, length)] });
}

/** The number of entries that a log recovers from the disk, or "damaged" if it reports corruption. */
async function foundOn(disk: MemoryDirectory): Promise<number | "damaged"> {
  try {
    return (await openLog(disk)).recovered.entries.length;
  } catch (error) {
    if (isTrivetError(error, "log-corrupt")) return "damaged";
    throw error;
  }
}

/** What a log recovers after each of many random faults. `newestIndex` is the position of the databases. */
async function findAfter(
  fault: MediumFault,
  disk: MemoryDirectory,
  writes: WriteMemory,
  newestIndex = 0,
): Promise<readonly (number | "damaged")[]> {
  const databases = { newest: { index: newestIndex, term: 1 }, pendingInstall: null };
  const found: (number | "damaged")[] = [];
  for (let seed = 1; seed <= SEEDS; seed += 1) {
    const damaged = disk.copy();
    await damageMedium({ disk: damaged, writes, fault, random: new SimRandom(seed), databases });
    found.push(await foundOn(damaged));
  }
  return found;
}

/** Checks that every fault is detectable: the log either recovers all of its entries or reports corruption. */
async function checkDetectable(t: Test, disk: MemoryDirectory, memory: WriteMemory, entries: number) {
  for (const fault of MEDIUM_FAULTS) {
    const found = await findAfter(fault, disk, memory);
    t.same(
      found.filter((one) => one !== "damaged" && one !== entries),
      [],
      `${fault}: no entry is lost silently`,
    );
    t.ok(found.includes("damaged"), `${fault}: something was damaged`);
  }
}

t.test("damageMedium() spares the last batch while the next segment is being extended", async (t) => {
  const disk = new MemoryDirectory();
  const memory = new WriteMemory();
  const { log } = await openLog(rememberWrites(disk, memory));
  await append(log, 500, 500, 500, 500, 500, 16_000);
  const lengthened = untilHangs(disk, "sync");
  void log.append({ entries: [command(7, 1, 16_000)] });
  await lengthened;
  await checkDetectable(t, disk.kill(), memory, 6);
});

t.test("damageMedium() spares a batch whose successor no start has made durable", async (t) => {
  const memory = new WriteMemory();
  let disk = new MemoryDirectory();
  const { log } = await openLog(rememberWrites(disk, memory));
  await append(log, 100, 100, 100, 100, 100, 100);
  const written = untilHangs(disk, "sync");
  void log.append({ entries: [command(7, 1)] });
  await written;
  for (let start = 1; start <= 4; start += 1) {
    disk = disk.kill();
    const writtenAgain = untilHangs(disk, "sync");
    void openLog(rememberWrites(disk, memory));
    await writtenAgain;
  }
  await checkDetectable(t, disk.crash(LOSES_ALL), memory, 6);
});

t.test("damageMedium() damages the last batch only where the databases hold its entry", async (t) => {
  const memory = new WriteMemory();
  const directory = new MemoryDirectory();
  const { log } = await openLog(rememberWrites(directory, memory));
  await append(log, 100, 100, 100, 100, 100, 100);
  const disk = directory.kill();
  for (const fault of MEDIUM_FAULTS) {
    const detectable = await findAfter(fault, disk, memory, 6);
    t.ok(detectable.includes(5), `${fault}: the log silently loses its last entry`);
    const unnoticed = detectable.filter((found) => found !== "damaged" && found < 5);
    if (fault === "lost") t.ok(unnoticed.includes(3), "the log also silently loses its last three entries");
    else t.same(unnoticed, [], "the log detects damage to an entry that another one follows");
    const undetectable = await findAfter(fault, disk, memory, 5);
    t.notOk(undetectable.includes(5), `${fault}: undetectable damage is not injected`);
  }
});
