import { DurableLog } from "../../../agent/core/log/durable-log.ts";
import type { LogContent } from "../../../agent/core/log/log-types.ts";
import type { StorePositions } from "../../../agent/core/replica/consensus/log-startup.ts";
import { isTrivetError } from "../../../agent/platform/trivet-error.ts";
import type { MemoryDirectory } from "../../harness/memory-directory.ts";
import type { SimRandom } from "../model/sim-random.ts";
import type { WriteMemory, WrittenPlace } from "./write-memory.ts";

/** What a storage medium can do to a write that it has acknowledged and synced. */
export const MEDIUM_FAULTS = [
  /** One bit flips. */
  "rot",
  /** The write never reached the medium. If only the databases can reveal that, all later writes are lost too. */
  "lost",
  /** The write went to the wrong offset. */
  "misdirected",
] as const;
export type MediumFault = (typeof MEDIUM_FAULTS)[number];

const SILENT = { log: () => undefined };

export interface MediumDamage {
  readonly disk: MemoryDirectory;
  readonly writes: WriteMemory;
  readonly fault: MediumFault;
  readonly random: SimRandom;
  /** Null if the databases cannot be read. */
  readonly databases: StorePositions | null;
}

/**
 * Damages one write of a log. It picks a recent write if the databases would reveal the loss, which is rare, and otherwise an old one.
 * Other recent writes are spared, because this node could not detect their loss. Call it while no process uses the disk. Resolves with true
 * if the write was a recent one.
 */
export async function damageMedium(damage: MediumDamage): Promise<boolean> {
  const { disk, writes, fault, random } = damage;
  const present = await disk.list();
  const late = writes.latePlaces(present);
  const detectable = await detectablePlaces(damage, late);
  const isLate = detectable.length > 0;
  const places = isLate ? detectable : writes.oldPlaces(present);
  if (places.length === 0) return false;
  const place = random.pick(places);
  switch (fault) {
    case "rot":
      disk.flipBit(place.name, place.offset + random.below(place.length), random.below(8));
      break;
    case "lost":
      // A new segment is filled with zeros.
      for (const lost of isLate ? late.slice(late.indexOf(place)) : [place])
        await overwrite(disk, lost, Buffer.alloc(lost.length));
      break;
    case "misdirected": {
      const bytes = await readPlace(disk, place);
      const { name } = random.pick(places);
      const wrong = { ...place, name, offset: random.below(await sizeOf(disk, name)) & ~7 };
      await overwrite(disk, place, Buffer.alloc(place.length));
      if (!writes.isLate(wrong)) await overwrite(disk, wrong, bytes);
    }
  }
  return isLate;
}

/** Returns those of the recent writes in `late` whose loss would make the log end before the databases do. */
async function detectablePlaces(
  { disk, databases }: MediumDamage,
  late: readonly WrittenPlace[],
): Promise<readonly WrittenPlace[]> {
  const detectable: WrittenPlace[] = [];
  const shortened = disk.copy();
  for (const place of databases === null ? [] : late.toReversed()) {
    await overwrite(shortened, place, Buffer.alloc(place.length));
    const content = await contentOf(shortened);
    if (databases !== null && content !== null && isMissing(databases, content)) detectable.push(place);
  }
  return detectable;
}

/** Returns null if the log is already corrupt. */
async function contentOf(disk: MemoryDirectory): Promise<LogContent | null> {
  try {
    return (await DurableLog.read({ directory: disk, logger: SILENT })).content;
  } catch (error) {
    if (!isTrivetError(error, "log-corrupt")) throw error;
    return null;
  }
}

/** Deliberately does not use the agent's own check, which is under test. */
function isMissing({ newest, pendingInstall }: StorePositions, { base, entries }: LogContent): boolean {
  // The entries of an installed snapshot need not be in the log yet.
  if (newest.index <= base.index || newest.index === pendingInstall?.index) return false;
  return entries[newest.index - base.index - 1]?.term !== newest.term;
}

async function readPlace(disk: MemoryDirectory, { name, offset, length }: WrittenPlace): Promise<Buffer> {
  const file = await disk.open(name);
  const bytes = await file.read(offset, length);
  await file.close();
  return bytes;
}

async function sizeOf(disk: MemoryDirectory, name: string): Promise<number> {
  const file = await disk.open(name);
  const size = await file.size();
  await file.close();
  return size;
}

/** Writes durably, and never past the end of the file. */
async function overwrite(
  disk: MemoryDirectory,
  { name, offset }: WrittenPlace,
  bytes: Uint8Array,
): Promise<void> {
  const file = await disk.open(name);
  const bytesLeft = (await file.size()) - offset;
  await file.write(offset, bytes.subarray(0, bytesLeft));
  await file.sync();
  await file.close();
}
