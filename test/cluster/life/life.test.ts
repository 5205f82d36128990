import { live } from "../../harness/live.ts";
import { deterministic } from "./deterministic.ts";
import { allKilled, leaderFrozen, leaderKilled } from "./leader-kill.ts";
import { operatorCommands } from "./operator-commands.ts";
import { requests } from "./requests.ts";
import { rqliteClient } from "./rqlite-client.ts";
import { sessions } from "./sessions.ts";
import { slowReplay } from "./slow-replay.ts";

await live([
  ["operator commands", operatorCommands],
  // This must run before any AUTOINCREMENT, which permanently creates `sqlite_sequence`. SQLAlchemy would list that table.
  ["rqlite's own client", rqliteClient],
  ["valid and invalid requests", requests],
  ["statements that use randomness and time", deterministic],
  ["a leader that is frozen", leaderFrozen],
  ["a leader that is killed repeatedly", leaderKilled],
  ["all killed at once", allKilled],
  ["sessions and watches while leaders die", sessions],
  ["a node that was wiped", slowReplay],
]);
