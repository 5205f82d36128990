import { createHmac, randomBytes } from "node:crypto";
import { isDeepStrictEqual } from "node:util";
import { LRUCache } from "lru-cache";
import {
  type AccessTokens,
  DEFAULT_SHARE,
  includesRole,
  isPasswordHash,
  isSameSecret,
  parseTokenName,
  type RecordedAccess,
} from "../../core/security/access-tokens.ts";
import { matchesPassword } from "../../core/security/passwords.ts";
import type { Account } from "../../core/store/data/stream.ts";
import { Semaphore } from "../../platform/async/semaphore.ts";
import type { Clock } from "../../platform/clock.ts";
import { matchesTopic } from "../../platform/text/topic-filter.ts";
import { unlessInvalid } from "../../platform/trivet-error.ts";
import { Guesses } from "./guesses.ts";
import { demand } from "./protocol.ts";

const VERIFIED_MAX = 1_000;

/** A client's permissions. */
export interface Grant {
  readonly account: Account;
  readonly mayPublish: boolean;
  /** The topic filters to which the client is limited, or null. */
  readonly topics: readonly string[] | null;
  /**
   * The name of a restricted token; otherwise null. The names of sessions and shared subscriptions include it, so that the token cannot take
   * over those of others.
   */
  readonly namespace: string | null;
  /** The token with which the client has logged in, or null. */
  readonly token: RecordedAccess | null;
}

export function covers({ topics }: Pick<Grant, "topics">, topic: string): boolean {
  return topics === null || topics.some((filter) => matchesTopic(filter, topic));
}

export interface Login {
  readonly user: string | null;
  readonly password: Buffer | null;
  readonly address: string;
  /** True if the client needs no password. */
  readonly isTrusted: boolean;
  /** Aborts when the connection has ended. */
  readonly signal: AbortSignal;
}

const TRUSTED: Grant = {
  account: { name: "", share: 100 },
  mayPublish: true,
  topics: null,
  namespace: null,
  token: null,
};

/** Checks the logins of MQTT clients. A password is either an access token, with any user name, or belongs to the token of that name. */
export class Logins {
  readonly #access: AccessTokens;
  /** A fast, keyed hash of each password that was right, by its stored hash. So a thousand devices with one login need one slow hash. */
  readonly #verified = new LRUCache<string, string>({ max: VERIFIED_MAX });
  readonly #key = randomBytes(32);
  /** Only one slow hash runs at a time, because the log's writes need the same thread pool. */
  readonly #hashing = new Semaphore(1);
  /** The last check that each address has queued. Only its first waits for `#hashing`, so that one address cannot keep the others out. */
  readonly #queued = new Map<string, Promise<unknown>>();

  readonly guesses: Guesses;

  constructor(access: AccessTokens, clock: Clock) {
    this.#access = access;
    this.guesses = new Guesses(clock);
  }

  /** Rejects with an `MqttError` if access is denied, and with `busy` if this node cannot load the tokens in time. */
  async check(login: Login): Promise<Grant> {
    const { user, password, isTrusted } = login;
    const isMisplaced = !password?.length && parseTokenName(user ?? "") !== undefined;
    demand(!isMisplaced, "badPassword", "Send the token as the password, not as the user name.");
    if (!password?.length && isTrusted) return TRUSTED;
    const token = password?.length ? await this.#find(login, password) : null;
    demand(
      token !== null,
      password?.length ? "badPassword" : "notAuthorized",
      "Log in with a token or a password from `trivet token create`.",
    );
    const { name, role, topics = null, share = DEFAULT_SHARE } = token;
    demand(includesRole(role, "reader"), "notAuthorized", "The token needs the role reader or writer.");
    const mayPublish = includesRole(role, "writer");
    return {
      account: { name, share },
      mayPublish,
      topics,
      namespace: mayPublish && topics === null ? null : name,
      token,
    };
  }

  /** True if the token has been revoked or changed, or has expired. Returns false if this node has not loaded the tokens. */
  isRevoked({ token }: Grant): boolean {
    if (token === null) return false;
    return (
      unlessInvalid(() => this.#access.named(token.name))?.some((each) => isDeepStrictEqual(each, token)) ===
      false
    );
  }

  async #find(login: Login, password: Buffer): Promise<RecordedAccess | null> {
    const tokenName = parseTokenName(password.toString());
    const name = tokenName ?? login.user ?? "";
    // Waiting is better than refusing, because a refused device may not try again for a long time.
    await this.#access.waitFor(name);
    if (tokenName) return this.#access.find(password.toString());
    for (const token of this.#access.named(name))
      if (isPasswordHash(token.hash) && (await this.#matches(token, password, login))) return token;
    return null;
  }

  async #matches(
    { name, hash }: RecordedAccess,
    password: Buffer,
    { address, signal }: Login,
  ): Promise<boolean> {
    const demandTurn = (): void =>
      demand(
        this.guesses.allows(name, address),
        "busy",
        "Too many wrong passwords for this name. Try again later.",
      );
    demandTurn();
    const fast = createHmac("sha256", this.#key).update(password).digest("hex");
    const verify = async (): Promise<void> => {
      demandTurn();
      if (this.#verified.has(hash) || signal.aborted || !(await matchesPassword(hash, password))) return;
      this.#verified.set(hash, fast);
    };
    if (!this.#verified.has(hash)) {
      const enter = () => this.#hashing.run(verify);
      const check = (this.#queued.get(address) ?? Promise.resolve()).then(enter, enter);
      this.#queued.set(address, check);
      await check.finally(() => this.#queued.get(address) === check && this.#queued.delete(address));
    }
    // Other guesses may have used up the limit during the slow hash.
    demandTurn();
    const isRight = isSameSecret(this.#verified.get(hash) ?? "", fast);
    this.guesses.count(name, address, isRight);
    return isRight;
  }
}
