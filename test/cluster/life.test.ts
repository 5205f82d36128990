import { deterministic } from "./life/deterministic.ts";
import { allKilled, leaderFrozen, leaderKilled } from "./life/leader-kill.ts";
import { live } from "./life/live.ts";
import { operatorCommands } from "./life/operator-commands.ts";
import { requests } from "./life/requests.ts";
import { rqliteClient } from "./life/rqlite-client.ts";
import { sessions } from "./life/sessions.ts";
import { slowReplay } from "./life/slow-replay.ts";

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
