import { spawnSync } from "node:child_process";
import { t } from "tap";
import { BUNDLE, programEnv } from "../../harness/bundle.ts";
import { OLD_NODE, pathOf } from "../../harness/programs.ts";

t.test("an older Node gets one line that names the version which Trivet needs", async (t) => {
  const ended = spawnSync(pathOf(OLD_NODE), [BUNDLE, "version"], { env: programEnv(), encoding: "utf8" });
  t.match(ended.stderr, /^trivet: Trivet needs Node 26 or newer, but \S+ is Node 20\.\d+\.\d+\.\n$/);
  t.equal(ended.stdout, "");
  t.equal(ended.status, 1);
});
