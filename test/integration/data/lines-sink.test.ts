import { execFile } from "node:child_process";
import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { t } from "tap";

const SINK = new URL("../../../agent/server/collector/sink.ts", import.meta.url).href;
const PROGRAM = `
  const { linesSink } = await import("${SINK}");
  const messages = Array.from({ length: 20_000 }, (_, id) => ({ id, at: 0, topic: "t", text: "x".repeat(50) }));
  await linesSink().writeBatches([{ site: "0421", keys: { keyId: "k" }, batch: { timeline: "f", messages } }]);
  console.error("confirmed");`;
const COLLECT = '"$0" --input-type=module -e "$1"';

t.test("the collector confirms only the JSON lines that it has written", async (t) => {
  const cwd = t.testdir();
  const shell = (script: string) =>
    promisify(execFile)("sh", ["-c", script, process.execPath, PROGRAM], { cwd });
  await t.rejects(shell(`ulimit -f 9; ${COLLECT} >> lines`), /EFBIG/, "the file takes only a part");
  t.match(await shell(`${COLLECT} >> lines`), { stderr: "confirmed" });
  const lines = (await readFile(join(cwd, "lines"), "utf8")).split("\n");
  t.match(JSON.parse(lines.at(-20_001) ?? ""), { id: 0 }, "the next run begins on a new line");
  t.match(
    await shell(`${COLLECT} | cat`),
    { stdout: /^$/, stderr: /must write to a file/ },
    "a pipe is refused",
  );
});
