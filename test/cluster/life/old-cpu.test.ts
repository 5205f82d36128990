import { join } from "node:path";
import t from "tap";
import { AgentProcess } from "../../harness/agent-process.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { parameter } from "../../harness/parameter.ts";
import { pathOf } from "../../harness/programs.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** V8 can simulate such a CPU. qemu's default CPU really does fault on these instructions. */
const node = parameter("EMULATED", 0)
  ? [pathOf("qemu-x86_64-static"), "-cpu", "qemu64", process.execPath]
  : [process.execPath, "--no-enable-sse4-1"];
const skip = process.arch !== "x64" && "it needs x86-64";

t.test("an agent serves SQL on an x86-64 CPU without SSE4.1", { skip }, async (t) => {
  const [http = 0] = await freePorts(1);
  const directory = join(t.testdir(), "data");
  const agent = new AgentProcess({ name: "till", directory, http, mqtt: null, args: [], node });
  agent.start();
  t.teardown(() => (agent.isRunning ? agent.kill() : undefined));
  const rows = await until("the agent answers", 3 * DEADLINE_MS, () => {
    if (!agent.isRunning) throw new Error(`The agent has crashed:\n${agent.lines.join("\n")}`);
    return agent.rows("SELECT ceil(1.2), floor(2.7), datetime(0, 'unixepoch')").catch(() => null);
  });
  t.same(rows, [[2, 2, "1970-01-01 00:00:00"]]);
});
