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
  // This command loads all others.
  const { stderr } = await runTrivet(["completion", "bash"], { env: { NODE_OPTIONS: list } });
  t.match(stderr, "NativeModule internal/http/server,");
  t.notMatch(stderr, "undici");
});

/** Runs a command, and resolves with the source files in the chunks that it has loaded. */
async function listLoadedSources(words: readonly string[]): Promise<readonly string[]> {
  const hook = "registerHooks({load(url,context,next){console.error(url);return(next(url,context))}})";
  const log = `--import=data:text/javascript,import{registerHooks}from'node:module';${hook}`;
  const { stderr } = await runTrivet(words, { env: { NODE_OPTIONS: log } });
  const chunks = stderr.match(/(?<=^file:.*\/)[^/]+\.mjs$/gm) ?? [];
  return chunks.flatMap(
    (chunk) => JSON.parse(readFileSync(projectPath(`dist/${chunk}.map`), "utf8")).sources,
  );
}

t.test("a box's own commands do not load head office's code", async (t) => {
  const isHeadOffice = (source: string): boolean => /agent\/(?:desk|server)\//.test(source);
  for (const words of [["--version"], ["--help"], ["status", "--help"], ["token", "create", "--help"]])
    t.strictSame((await listLoadedSources(words)).filter(isHeadOffice), [], words.join(" "));
  t.ok((await listLoadedSources(["app", "deploy", "--help"])).some(isHeadOffice));
});
