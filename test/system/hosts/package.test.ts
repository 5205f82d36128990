import { execFile } from "node:child_process";
import { promisify } from "node:util";
import { t } from "tap";
import { makePackage } from "../../harness/bundle.ts";
import { needPrograms } from "../../harness/programs.ts";

needPrograms("lintian");

t.test("the Debian package follows Debian policy", async (t) => {
  const deb = makePackage("deb");
  const { stdout } = await promisify(execFile)("lintian", ["--fail-on", "error,warning", deb]);
  t.equal(stdout, "");
});
