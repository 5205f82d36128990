import { type Test, t } from "tap";
import type { ObjectsService } from "../../../agent/core/datastore/objects-service.ts";
import { AccessTokens, hashAccessToken, newAccessToken } from "../../../agent/core/security/access-tokens.ts";
import { systemClock as clock, nextTurn } from "../../../agent/platform/clock.ts";
import { Logins } from "../../../agent/services/devices/logins.ts";
import { ServiceTrio } from "../../harness/store/service-trio.ts";
import { scopeFor } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const logger = { log: () => undefined };

t.test("a device's login waits for the tokens", async (t) => {
  const trio = await ServiceTrio.start(t);
  const { objects } = trio.get(0);
  const start = (t: Test, changed: Partial<ObjectsService> = {}, clusterId = (): string | null => "one") => {
    const scope = scopeFor(t, clock);
    const access = new AccessTokens({ objects: { ...objects, ...changed }, clusterId, scope, logger });
    const logins = new Logins(access, clock);
    const origin = { user: "any", address: "10.0.0.1", isTrusted: false, signal: scope.signal };
    const logIn = async (token: string): Promise<string> =>
      (await logins.check({ ...origin, password: Buffer.from(token) })).account.name;
    return { access, logIn };
  };
  const untilLoaded = (access: AccessTokens) => until("the tokens", DEADLINE_MS, async () => access.revision);
  const till = await start(t).access.create({ name: "till", role: "writer" });

  await t.test("on a box that joins its cluster during the first load", async (t) => {
    let clusterId: string | null = null;
    const { logIn } = start(t, {}, () => clusterId);
    clusterId = "one";
    t.equal(await logIn(till), "till");
  });

  await t.test("on a box that does not know the fleet's documents yet", async (t) => {
    const { access, logIn } = start(t);
    await untilLoaded(access);
    t.equal(await logIn(till), "till", "a stored token need not wait for them");
    const token = newAccessToken("fridge");
    const login = logIn(token);
    await nextTurn(clock);
    access.define([{ name: "fridge", role: "reader", hash: hashAccessToken(token), topics: ["#"] }]);
    t.equal(await login, "fridge");
  });

  await t.test("on a box that has not seen a new token yet", async (t) => {
    // The box gets no changes until it has asked for the token.
    let onAsked = (): void => undefined;
    const asked = new Promise<void>((resolve) => {
      onAsked = resolve;
    });
    const { access, logIn } = start(t, {
      get: (key, options) => objects.get(key, options).finally(onAsked),
      changes: (options) => asked.then(() => objects.changes(options)),
    });
    access.define([]);
    await untilLoaded(access);
    t.equal(await logIn(await access.create({ name: "scale", role: "writer" })), "scale");
  });

  await t.test("a token that is sent decides the role, also where none is needed", async (t) => {
    const { access } = start(t);
    access.define([]);
    const reader = await access.create({ name: "display", role: "reader" });
    const logins = new Logins(access, clock);
    const origin = { address: "127.0.0.1", isTrusted: true, signal: scopeFor(t, clock).signal };
    const check = (user: string, password: string | null) =>
      logins.check({ ...origin, user, password: password === null ? null : Buffer.from(password) });
    t.match(await check("any", null), { mayPublish: true });
    t.match(await check("any", reader), { mayPublish: false });
    await t.rejects(check("any", "wrong"), /Log in with a token/);
    await t.rejects(check(reader, null), /as the password/);
  });

  await t.test("but an unknown token is refused, and a known one needs no leader", async (t) => {
    const { access, logIn } = start(t);
    access.define([]);
    await untilLoaded(access);
    await t.rejects(logIn(newAccessToken("stranger")), /Log in with a token/);
    trio.cutAll();
    await t.rejects(logIn(newAccessToken("stranger")), /Log in with a token/);
    t.equal(await logIn(till), "till");
  });
});
