import { live } from "../../harness/live.ts";
import { allKilled, leaderFrozen, leaderKilled } from "./leader-kill.ts";
import { sessions } from "./sessions.ts";
import { slowReplay } from "./slow-replay.ts";

/** These chapters must pass whichever elections a busy machine adds. Those that rely on a stable leader are in `patience.test.ts`. */
await live([
  ["a leader that is frozen", leaderFrozen],
  ["a leader that is killed repeatedly", leaderKilled],
  ["all killed at once", allKilled],
  ["sessions and watches while leaders die", sessions],
  ["a node that was wiped", slowReplay],
]);
