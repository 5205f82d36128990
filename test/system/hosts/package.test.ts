import { execFile } from "node:child_process";
import { readdir } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { t } from "tap";
import { needPrograms } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";

const skip = process.env["TRIVET_HOSTS"]
  ? ((await needPrograms({ lintian: "lintian" })) ?? false)
  : "npm test -- hosts runs it";

t.test("the Debian package follows Debian policy", { skip, timeout: 300_000 }, async (t) => {
  const dist = projectPath("dist");
  const [name = ""] = (await readdir(dist)).filter((each) => each.endsWith(".deb"));
  const { stdout } = await promisify(execFile)("lintian", ["--fail-on", "error,warning", join(dist, name)]);
  t.equal(stdout, "");
});
