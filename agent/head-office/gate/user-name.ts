/** A person's users on the broker are named `PERSON@NUMBER@EXPIRY`, with the expiry of the grant in Unix seconds. No other user has an `@`. */

/** A second login as the same user ends the first. So each person gets this many users, and each running command takes one of them. */
const USERS_PER_PERSON = 8;

export function usersOf({
  name,
  expiresMs,
}: {
  readonly name: string;
  readonly expiresMs: number;
}): readonly string[] {
  return Array.from(
    { length: USERS_PER_PERSON },
    (_, nth) => `${name}@${nth + 1}@${Math.ceil(expiresMs / 1_000)}`,
  );
}

/** All users of one person have the same `account`, which ends with `@`. Other users have one each, and never expire. */
export function parseUser(user: string): { readonly account: string; readonly expiresMs: number } {
  const [, account = user, expiry = "Infinity"] = /^([^@]+@)\d+@(\d+)$/.exec(user) ?? [];
  return { account, expiresMs: 1_000 * Number(expiry) };
}
