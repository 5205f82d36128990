import { readdirSync, readFileSync } from "node:fs";
import { Validator } from "@seriousme/openapi-schema-validator";
import { t } from "tap";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { routesOf } from "../../../agent/services/kubernetes/node/routes.ts";
import { KUBERNETES_OPERATIONS } from "../../../docs/generate/api/admin-operations.ts";
import { OPERATIONS } from "../../../docs/generate/api/groups.ts";
import { EXAMPLE_REPORT, FLEET_TOPICS, siteAccess } from "../../../docs/generate/mqtt.ts";
import { assertReportDescribed } from "../../harness/openapi.ts";
import { projectPath } from "../../harness/project.ts";

t.test("openapi.yaml is valid OpenAPI 3.1", async (t) => {
  const validator = new Validator();
  t.strictSame(await validator.validate(projectPath("docs/reference/openapi.yaml")), { valid: true });
  t.equal(validator.version, "3.1");
  t.equal(new Set(OPERATIONS.map(({ id }) => id)).size, OPERATIONS.length, "each operation has its own id");
});

// The cluster test checks all other routes against real agents, but Kubernetes needs root.
t.test("the reference has exactly the routes of Kubernetes, with their roles", async (t) => {
  const unused = {} as never;
  const routes = routesOf(unused, unused, unused).flatMap(({ path, roles }) =>
    Object.entries(roles).map(([method, role]) => `${method} ${path} ${role}`),
  );
  t.strictSame(KUBERNETES_OPERATIONS.map(({ route, role }) => `${route} ${role}`).sort(), routes.sort());
});

t.test("the reference has exactly the query parameters that the handlers read", async (t) => {
  const source = readdirSync(projectPath("agent"), { recursive: true, encoding: "utf8" })
    .filter((file) => /^(?:core.api|services).*\.ts$/.test(file))
    .map((file) => readFileSync(projectPath("agent", file), "utf8"))
    .join("");
  const read = Array.from(
    source.matchAll(/\.(?:text|flag|choice|integer|durationMs)\(\s*"([^"]+)"/g),
    ([, name]) => name,
  );
  const described = OPERATIONS.flatMap(({ route, parameters = {} }) =>
    Object.keys(parameters).filter((name) => !route.includes(`{${name}}`)),
  );
  // `errors` is read only to reject `errors=v2`.
  t.strictSame([...new Set([...described, "errors"])].sort(), [...new Set(read)].sort());
});

t.test(
  "mqtt.md gives a site exactly the rights that the access list of the fleet's broker does",
  async (t) => {
    const topics = fleetTopics({ fleet: "@FLEET@", site: "%u" });
    const described = (Object.keys(FLEET_TOPICS) as (keyof typeof topics)[])
      .filter((name) => siteAccess(name) !== "")
      .map((name) => `pattern ${siteAccess(name)} ${topics[name].replace(/\/$/, "/+")}`);
    const rules = readFileSync(projectPath("configs/server/mosquitto.acl"), "utf8").match(/^pattern .*/gm);
    t.strictSame(described.sort(), rules?.sort());
  },
);

t.test("the example in mqtt.md has the fields that a report has today", async (t) => {
  t.doesNotThrow(() => assertReportDescribed(EXAMPLE_REPORT));
});
