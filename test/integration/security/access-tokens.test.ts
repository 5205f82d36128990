import { t } from "tap";
import { AccessTokens } from "../../../agent/core/security/access-tokens.ts";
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

  const [till, wall] = [
    await second.create({ name: "till", role: "writer" }),
    await first.create({ name: "wall", role: "reader" }),
  ];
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
