import { meshed, nodeIdOf, openBus, urlOf } from "../../harness/bus/bus-fixture.ts";

/** Opens, uses and closes two buses. The process then exits unless a handle was left open. */
const a = await openBus("a");
const b = await openBus("b", { seeds: [urlOf(a), "mqtt://127.0.0.1:1"] });
await meshed(a, b);
b.handle("hang", () => new Promise(() => undefined));
const hanging = a
  .request(nodeIdOf("b"), "hang", Buffer.alloc(0), { timeoutMs: 3_600_000 })
  .catch(() => undefined);
await Promise.all([a.close(), b.close(), hanging]);
