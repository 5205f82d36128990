import { readFileSync } from "node:fs";
import { t } from "tap";
import { APP_USERS } from "../../../agent/desk/fleet/directory/secrets.ts";
import { projectPath } from "../../harness/project.ts";

t.test("mosquitto.acl lists exactly the APP_USERS, each with the rights of `rollout`", async (t) => {
  const acl = readFileSync(projectPath("configs/server/mosquitto.acl"), "utf8");
  const sections = acl.matchAll(/^user (rollout.*)\n((?:topic .*\n)*)/gm);
  const [rollout, ...apps] = Array.from(sections, ([, user, rules]) => ({ user, rules }));
  t.match(rollout, { user: /^rollout$/, rules: /^topic / });
  t.strictSame(
    apps,
    APP_USERS.map((user) => ({ user, rules: rollout?.rules })),
  );
});
