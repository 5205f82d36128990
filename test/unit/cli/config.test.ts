import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { t } from "tap";
import { agentSettings, SETTING_FLAGS } from "../../../agent/cli/agent-settings.ts";
import { parseArguments } from "../../../agent/cli/command.ts";
import { KEYS_FILE } from "../../../agent/core/security/keys/cluster-keys.ts";
import { formatJoinToken, newTokenKey } from "../../../agent/core/security/keys/join-tokens.ts";
import { projectPath } from "../../harness/project.ts";
import { runTrivet } from "../../harness/run-trivet.ts";

const EXAMPLE = projectPath("configs/trivet.yaml");

t.test("configs/trivet.yaml is what `trivet config example` prints, and its defaults are good", async (t) => {
  const { stdout } = await runTrivet(["config", "example"]);
  t.equal(
    stdout,
    await readFile(EXAMPLE, "utf8"),
    "node dist/trivet.mjs config example > configs/trivet.yaml",
  );
  const directory = await mkdtemp(join(tmpdir(), "trivet-config-"));
  t.teardown(() => rm(directory, { recursive: true }));
  const path = join(directory, "all.yaml");
  await writeFile(path, stdout.replace(/^#([\w-]+: )/gm, "$1"));
  t.match(await runTrivet(["config", "check", "--config", path]), { code: 0, stderr: "" });
  await writeFile(path, "hartbeat-ms: 100\n");
  const wrong = await runTrivet(["config", "check", "--config", path]);
  t.match(wrong, { code: 78, stderr: /did you mean "heartbeat-ms"/ });
  await writeFile(path, "backup-dir: /srv/café\n", "latin1");
  t.match(await runTrivet(["config", "check", "--config", path]), { code: 78, stderr: /invalid UTF-8/ });
});

t.test("a leftover join token from another cluster adds no brokers", async (t) => {
  const data = t.testdir({ [KEYS_FILE]: "" });
  const brokers = ["mqtts://127.0.0.1:8883"];
  const token = formatJoinToken({ cluster: "shop", key: newTokenKey(), members: [], brokers });
  const peersIn = async (cluster: string): Promise<readonly string[]> => {
    const argv = ["--data", data, "--token", token, "--cluster", cluster];
    const given = parseArguments({ flags: SETTING_FLAGS }, argv, "trivet agent");
    return (await agentSettings(given, {})).settings.peers.map(({ url }) => url);
  };
  t.strictSame(await peersIn("shop"), brokers);
  t.strictSame(await peersIn("store"), []);
});
