import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { dirname } from "node:path";
import { t } from "tap";
import { BUNDLE } from "../../harness/bundle.ts";
import { projectPath } from "../../harness/project.ts";
import { runTrivet } from "../../harness/run-trivet.ts";

t.test("a stack trace from the bundle can be mapped to the source", async (t) => {
  const trace = "--import=data:text/javascript,process.stdout.write=()=>console.trace()";
  const { stderr: input } = await runTrivet(["--help"], { env: { NODE_OPTIONS: trace } });
  const args = [projectPath("packaging/map-stack.mjs"), dirname(BUNDLE)];
  const [, line] =
    /\(agent\/main\.ts:(\d+)\)/.exec(execFileSync(process.execPath, args, { input, encoding: "utf8" })) ?? [];
  t.match(readFileSync(projectPath("agent/main.ts"), "utf8").split("\n")[Number(line) - 1], ".write(text)");
});
