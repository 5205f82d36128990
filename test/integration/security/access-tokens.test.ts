import { t } from "tap";
import { AccessTokens } from "../../../agent/core/security/access-tokens.ts";
import { JoinTokens, newTokenKey } from "../../../agent/core/security/keys/join-tokens.ts";
import { deleteExpiredAppTokens, retireAppTokens } from "../../../agent/core/security/stolen-tokens.ts";
import { adoptToken, revokeLineage } from "../../../agent/core/security/token-lineage.ts";
import { systemClock as clock } from "../../../agent/platform/clock.ts";
import { isTrivetError } from "../../../agent/platform/trivet-error.ts";
import { ServiceTrio } from "../../harness/store/service-trio.ts";
import { scopeFor } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const logger = { log: () => undefined };

t.test("AccessTokens knows the valid tokens on every node", async (t) => {
  const trio = await ServiceTrio.start(t);
  let clusterId = "one";
  const [first, second] = [trio.get(0), trio.get(1)].map(({ objects }) => {
    return new AccessTokens({ objects, clusterId: () => clusterId, scope: scopeFor(t, clock), logger });
  });
  if (first === undefined || second === undefined) throw new Error("there are no nodes");
  const untilRole = (token: string, wanted: string | null): Promise<unknown> =>
    until(`it is ${wanted}`, DEADLINE_MS, async () => {
      try {
        return [first, second].every((tokens) => (tokens.findForApi(token)?.role ?? null) === wanted)
          ? true
          : null;
      } catch (error) {
        if (isTrivetError(error, "busy")) return null;
        throw error;
      }
    });

  const till = await second.create({ name: "till", role: "writer" });
  const wall = await first.create({ name: "wall", role: "reader" });
  await untilRole(till, "writer");
  await untilRole(wall, "reader");
  t.equal(second.findForApi(`${till.slice(0, -1)}!`), null, "a malformed token");
  t.equal(second.findForApi(till.replace("till", "wall")), null, "another token's secret");
  await t.rejects(first.create({ name: "till", role: "admin" }), { code: "name-taken" });
  await t.rejects(first.create({ name: "till 4", role: "reader" }), { code: "bad-parameter" });
  t.match(await second.list(), [{ name: "till" }, { name: "wall" }]);

  await second.revoke("till");
  await untilRole(till, null);
  await t.rejects(second.revoke("till"), { code: "unknown-token" });

  const key = { kind: "access", namespace: "", name: "damaged" };
  const damage = { kind: "put", key, body: Buffer.from("{x"), revision: null } as const;
  await trio.get(0).objects.write([damage], { timeoutMs: DEADLINE_MS });
  await untilRole(await first.create({ name: "later", role: "admin" }), "admin");
  t.equal(first.findForApi(wall.replace("wall", "damaged")), null, "an unreadable record grants no access");
  await first.revoke("damaged");

  trio.cutAll();
  t.equal(second.findForApi(wall)?.role, "reader", "without a leader");
  clusterId = "another";
  t.throws(
    () => second.findForApi(wall),
    { code: "busy" },
    "a token from another cluster is no longer valid",
  );
});

t.test("a token does not outlast its maker, unless someone adopts it", async (t) => {
  const { objects } = (await ServiceTrio.start(t)).get(0);
  const access = new AccessTokens({ objects, clusterId: () => "one", scope: scopeFor(t, clock), logger });
  const joinTokens = new JoinTokens(objects);
  const make = (name: string, who: string) =>
    access.create({ name, role: "admin", maker: { who, grant: "of-ana" } });
  const makeJoinToken = (who: string) => joinTokens.add(newTokenKey(), { uses: 1, ttlMs: 1, maker: { who } });
  const revoke = (name: string, isCascading: boolean) =>
    revokeLineage({ access, joinTokens, logger }, name, { who: "operator", isCascading });
  const listMakers = async () =>
    (await access.list()).map(({ name, maker }) => `${name} ${maker?.who} ${maker?.grant}`);
  await make("ana", "grant:ana");
  await make("cy", "token:ana");
  const till = await make("till", "token:cy");
  await make("spy", "token:ana");
  await make("mole", "token:spy");
  await makeJoinToken("token:mole");
  const unrelated = await makeJoinToken("operator");

  const before = await listMakers();
  await t.rejects(revoke("ana", false), { code: "token-has-descendants", message: /cy, spy, till, mole/ });
  for (const name of ["mole", "spy"])
    await t.rejects(adoptToken(access, name, { who: "token:mole" }), { code: "bad-parameter" });
  await t.rejects(adoptToken(access, "nobody", { who: "operator" }), { code: "unknown-token" });
  t.strictSame(await listMakers(), before);

  await adoptToken(access, "cy", { who: "grant:bo", grant: "of-bo" });
  t.strictSame(await revoke("ana", true), ["spy", "mole"]);
  t.strictSame(await listMakers(), ["cy grant:bo of-bo", "till token:cy of-bo"]);
  t.ok(await access.isCurrent({ name: "till", role: "admin" }, till), "an adopted token keeps its secret");
  t.strictSame(
    (await joinTokens.list()).map(({ id }) => id),
    [unrelated],
  );

  await t.rejects(make("late", "token:ana"), "a request that was admitted before the revocation");
  await t.rejects(makeJoinToken("token:ana"), { code: "conflict" });
  await t.rejects(revoke("ana", true), { code: "unknown-token" });

  await access.revoke("cy");
  t.strictSame(await revoke("cy", true), ["till"], "the tokens that an interrupted revocation has left");
});

t.test("after a theft, an app's token is due for replacement, and expires in any case", async (t) => {
  const { objects } = (await ServiceTrio.start(t)).get(0);
  const access = new AccessTokens({ objects, clusterId: () => "one", scope: scopeFor(t, clock), logger });
  const app = { name: "app.till.writer", role: "writer" } as const;
  const token = await access.replace(app);
  await access.create({ name: "app.of.mine", role: "writer", maker: { who: "operator" } });
  t.ok(await access.isCurrent(app, token));

  t.strictSame(await retireAppTokens(access, 1_000), ["app.of.mine"]);
  await retireAppTokens(access, 2_000);
  t.notOk(await access.isCurrent(app, token));
  t.strictSame(
    (await access.list()).map(({ expiresMs }) => expiresMs),
    [undefined, 601_000],
  );
  await until("it has expired", DEADLINE_MS, async () => access.expired[0] ?? null);
  await deleteExpiredAppTokens(access);
  t.equal((await access.list()).length, 1, "an earlier release would not replace an expired token");
  t.ok(await access.isCurrent(app, await access.replace(app)));
});
