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

t.test("the program does not load undici, which only its imports of node:http would bring", async (t) => {
  const list =
    "--import=data:text/javascript,process.on('exit',()=>console.error(process.moduleLoadList.join()))";
  const { stderr } = await runTrivet(["version"], { env: { NODE_OPTIONS: list } });
  t.match(stderr, "NativeModule internal/http/server,");
  t.notMatch(stderr, "undici");
});
