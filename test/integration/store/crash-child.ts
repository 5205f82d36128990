import { openSqliteStore } from "../../../agent/core/store/worker/sqlite-store.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { crashEntry } from "./crash-log.ts";

/** Applies the crash log to the store in argv[2], starting at its current position, until this process is killed. */
const [, , directory = ""] = process.argv;
const store = await openSqliteStore({ directory, logger: { log: () => undefined }, clock: systemClock });
process.stdout.write(`opened ${store.applied.index}\n`);
for (let batch = 1; ; batch = (batch * 5 + 3) % 17) {
  const first = store.applied.index + 1;
  await store.apply(Array.from({ length: batch }, (_, nth) => crashEntry(first + nth)));
  process.stdout.write(`applied ${store.applied.index}\n`);
  if (batch % 5 === 0) await store.checkpoint();
}
