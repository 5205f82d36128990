import type { Mutation } from "./mutation.ts";

const file = "services/update/update-locker.ts";

/** Each mutation breaks one of the rules at the top of that file. */
export const UPDATE_LOCK_MUTATIONS: readonly Mutation[] = [
  {
    name: "take the lock without compare-and-swap",
    file,
    seeds: 50,
    find: "await writeState(objects, { ...state, turn: lock }, revision);",
    replace: "await writeState(objects, { ...state, turn: lock }, null);",
  },
  {
    name: "install without confirming the lock",
    file,
    seeds: 300,
    find: "const revision = await writeState(objects, state, stored.revision);",
    replace: "const revision = stored.revision;",
  },
  {
    name: "release the lock when the installer does not respond",
    file,
    seeds: 50,
    find: "if (!isRefused) return this.#postpone(messageOf(error));",
    replace: 'if (!isRefused) return this.#unlock({ state, revision }, lock, { kind: "cancelled" });',
  },
  {
    name: "free the lock of a box that is still a member",
    file,
    seeds: 50,
    find: "else if (!(await isMember(lock.nodeId)))",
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
