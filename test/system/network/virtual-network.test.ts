import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { createInterface } from "node:readline";
import { t } from "tap";
import { projectPath } from "../../harness/project.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

const ENDLESS_TEST = `
  import { t } from "tap";
  import { VirtualNetwork } from "${new URL("./virtual-network.ts", import.meta.url)}";
  t.test("never ends", async () => {
    console.error((await VirtualNetwork.create(1)).hosts[0].namespace);
    await new Promise(() => setInterval(() => {}, 1_000));
  });`;

t.test("a signal ends a test that has a network, and removes the network", async (t) => {
  const child = spawn(process.execPath, ["--input-type=module", "--eval", ENDLESS_TEST], {
    cwd: projectPath(),
    stdio: ["ignore", "ignore", "pipe"],
  });
  t.teardown(() => void child.kill("SIGKILL"));
  const signal = AbortSignal.timeout(DEADLINE_MS);
  const [namespace] = await once(createInterface({ input: child.stderr }), "line", { signal });
  t.ok(existsSync(namespace));
  child.kill("SIGTERM");
  t.same(await once(child, "exit", { signal }), [null, "SIGTERM"]);
  t.notOk(existsSync(namespace));
});
