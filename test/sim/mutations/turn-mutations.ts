import type { Mutation } from "./mutation.ts";

const file = "services/update/turn.ts";

/** Each mutation breaks one of the rules at the top of that file. */
export const TURN_MUTATIONS: readonly Mutation[] = [
  {
    name: "take the turn without compare-and-swap",
    file,
    seeds: 50,
    find: "await writeState(objects, { ...state, turn }, revision);",
    replace: "await writeState(objects, { ...state, turn }, null);",
  },
  {
    name: "install without confirming the turn",
    file,
    seeds: 300,
    find: "const revision = await writeState(objects, state, stored.revision);",
    replace: "const revision = stored.revision;",
  },
  {
    name: "give the turn back when the installer does not respond",
    file,
    seeds: 50,
    find: "if (!isRefused) return this.#postpone(messageOf(error));",
    replace: 'if (!isRefused) return this.#giveBack({ state, revision }, turn, { kind: "cancelled" });',
  },
  {
    name: "free the turn of a box that is still a member",
    file,
    seeds: 50,
    find: "else if (!(await isMember(turn.nodeId)))",
    replace: "else",
  },
  {
    name: "try a release that has failed on another box",
    file,
    seeds: 50,
    find: "findFailure(state, release) === undefined",
    replace: "true",
  },
  {
    name: "count three hours of exit code 21 as a failure",
    file: "services/update/transaction.ts",
    seeds: 300,
    find: "if (isUnattended && mayWait &&",
    replace: "if (false &&",
  },
];
