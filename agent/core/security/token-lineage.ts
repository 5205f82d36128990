import type { Logger } from "../../platform/logger.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { type AccessTokens, type Maker, type StoredAccess, tokenNameOf } from "./access-tokens.ts";

/**
 * An admin's token can make tokens, which can make more. Such a descendant is either a thief's way back in or a till's login, and only a
 * person can tell which. So, as with SQL's REVOKE, a token with descendants is revoked only together with them. A person who wants to keep
 * one adopts it first.
 */

/** A thief may make tokens while they are being revoked. Each round takes all that it finds. */
const ROUNDS_MAX = 20;

export interface Lineage {
  readonly access: Pick<AccessTokens, "list" | "revoke" | "amend">;
  readonly joinTokens: {
    list(): Promise<readonly { readonly id: string; readonly maker?: Maker | undefined }[]>;
    revoke(id: string): Promise<unknown>;
  };
  readonly logger: Logger;
}

/**
 * Revokes a token, and the join tokens that were made with it. Resolves with the names of the descendants that it has revoked too. Rejects
 * with `token-has-descendants` unless `isCascading`, with `busy`, and like `AccessTokens.revoke`.
 */
export async function revokeLineage(
  { access, joinTokens, logger }: Lineage,
  name: string,
  { who, isCascading }: { readonly who: string; readonly isCascading: boolean },
): Promise<readonly string[]> {
  const names = new Set([name]);
  let doomed = findDescendants(await access.list(), names);
  if (doomed.length > 0 && !isCascading) throw hasDescendants(name, doomed);
  // The token goes first, so that it can make no more. If the rest is interrupted, a second call finds its children by its name.
  await access.revoke(name).catch((error: unknown) => {
    if (doomed.length === 0 || !isTrivetError(error, "unknown-token")) throw error;
  });
  for (let round = 0; round < ROUNDS_MAX; round++) {
    doomed = findDescendants(await access.list(), names);
    for (const token of doomed) names.add(token.name);
    for (const { id, maker } of await joinTokens.list())
      if (names.has(tokenNameOf(maker) ?? "")) await joinTokens.revoke(id);
    if (doomed.length === 0) return [...names].slice(1);
    // Children go before their makers, for the same reason.
    for (const token of doomed.toReversed()) {
      await access.revoke(token.name);
      logger.log("audit", "Audit: token revoked.", { who, name: token.name, maker: token.maker?.who });
    }
  }
  throw new TrivetError("busy", `Someone keeps making tokens with those of ${name}. Try again.`);
}

/** Makes `maker` the maker of a token, which then outlasts its former one. Rejects with `unknown-token`, `bad-parameter` or a write error. */
export async function adoptToken(access: Lineage["access"], name: string, maker: Maker): Promise<void> {
  const tokens = await access.list();
  const token = tokens.find((each) => each.name === name && each.maker !== undefined);
  if (token === undefined)
    throw new TrivetError("unknown-token", `Nobody has made an access token named ${JSON.stringify(name)}.`);
  const descendants = findDescendants(tokens, new Set([name]));
  // A token that adopted itself or an ancestor would escape the revocation of all further ancestors.
  if ([token, ...descendants].some((each) => each.name === tokenNameOf(maker)))
    throw new TrivetError("bad-parameter", "A token cannot adopt itself, or a token that it was made with.");
  for (const each of descendants)
    await access.amend(each, { maker: { who: each.maker?.who ?? "", grant: maker.grant } });
  await access.amend(token, { maker });
}

/** Returns the tokens that were made with one of `names`, directly or not. Each comes after its maker. */
function findDescendants(
  tokens: readonly StoredAccess[],
  names: ReadonlySet<string>,
): readonly StoredAccess[] {
  const makers = new Set(names);
  const found = new Set<StoredAccess>();
  // A Set's iterator also visits what is added meanwhile.
  for (const name of makers)
    for (const token of tokens.filter(({ maker }) => tokenNameOf(maker) === name)) {
      makers.add(token.name);
      found.add(token);
    }
  return [...found];
}

function hasDescendants(name: string, descendants: readonly StoredAccess[]): TrivetError {
  const names = descendants.map((each) => each.name).join(", ");
  return new TrivetError(
    "token-has-descendants",
    `These tokens were made with ${name}: ${names}. Nothing was changed. Keep those that you still need with \`trivet token adopt NAME\`, and add --cascade to revoke the others too.`,
  );
}
