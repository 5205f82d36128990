import { lockDirectory } from "../../../core/membership/data/instance-lock.ts";
import { AGAIN, retry } from "../../../platform/async/retry.ts";
import { systemClock as clock } from "../../../platform/clock.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";

const WAIT_MS = 60_000;
const RETRY_MS = 200;

/**
 * A second login as the same broker user ends the first. This locks one of the `users` that no other command has locked in
 * `directory`, until `held` is disposed. Rejects with `command-failed` if none becomes free.
 */
export async function takeFreeUser(
  users: readonly string[],
  directory: string,
  held: AsyncDisposableStack,
): Promise<string> {
  const endMs = clock.nowMs() + WAIT_MS;
  const { user, lock } = await retry({ clock }, RETRY_MS, async () => {
    for (const user of users) {
      const file = `.login-${user.replace(/@\d+$/, "")}.lock`;
      try {
        return { user, lock: await lockDirectory(directory, { program: "command", flag: "cd" }, file) };
      } catch (error) {
        if (!isTrivetError(error, "data-locked")) throw error;
      }
    }
    if (clock.nowMs() < endMs) return AGAIN;
    throw new TrivetError(
      "command-failed",
      `${users.length} other commands are using this login. Stop one of them.`,
    );
  });
  held.defer(() => lock.release());
  return user;
}
