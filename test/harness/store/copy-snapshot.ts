import { createHash } from "node:crypto";
import type {
  SnapshotFileName,
  SnapshotReceiver,
  StoreSnapshot,
} from "../../../agent/core/store/data/snapshot.ts";
import type { Store } from "../../../agent/core/store/store.ts";

/** The hash in the format that a manifest uses. */
export function sha256(bytes: Uint8Array): string {
  return createHash("sha256").update(bytes).digest("hex");
}

/** An odd size, so that chunks begin and end anywhere in a page. */
const PIECE_BYTES = 10_007;

/** Copies all of `snapshot` into `receiver`, last chunk first. `between` runs before each chunk. */
export async function copySnapshot(
  snapshot: StoreSnapshot,
  receiver: SnapshotReceiver,
  between: () => Promise<unknown> = async () => undefined,
): Promise<void> {
  for (const { name, bytes } of snapshot.files) {
    const offsets = Array.from({ length: Math.ceil(bytes / PIECE_BYTES) }, (_, nth) => nth * PIECE_BYTES);
    for (const offset of offsets.reverse()) {
      await between();
      await receiver.write(name, offset, await snapshot.read(name, offset, PIECE_BYTES));
    }
  }
}

/** Reads one whole file of a snapshot. */
export async function readSnapshot(snapshot: StoreSnapshot, name: SnapshotFileName): Promise<Uint8Array> {
  const bytes = snapshot.files.find((file) => file.name === name)?.bytes ?? 0;
  return await snapshot.read(name, 0, bytes);
}

/** Replaces the data of `to` with a snapshot of `from`. */
export async function transfer(from: Store, to: Store): Promise<void> {
  const snapshot = await from.openSnapshot();
  const receiver = await to.receiveSnapshot(snapshot);
  await copySnapshot(snapshot, receiver);
  await snapshot.close();
  await receiver.install();
}
