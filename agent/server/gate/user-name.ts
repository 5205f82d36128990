/**
 * A person's users on the broker are named `PERSON@NUMBER@EXPIRY`, with the expiry of the grant in Unix seconds. A team's are named
 * alike, with `APP=KEY` in place of the person. No other user has an `@`.
 */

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

export function teamAccount(app: string, key: string): string {
  return `${app}=${key}`;
}

/** All users of one person or key have the same `account`, which ends with `@`. Other users have one each, and never expire. Only a team has an `app`. */
export function parseUser(user: string) {
  const [, account = user, expiry = "Infinity"] = /^([^@]+@)\d+@(\d+)$/.exec(user) ?? [];
  return { account, expiresMs: 1_000 * Number(expiry), app: /^([a-z0-9-]+)=.*@$/.exec(account)?.[1] ?? null };
}
