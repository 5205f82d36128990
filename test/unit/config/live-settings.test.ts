import t from "tap";
import { loadSettings, type RemoteSettings } from "../../../agent/core/config/load-settings.ts";
import { LiveSettings, readRemoteSettings } from "../../../agent/core/startup/live-settings.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";

t.test("follow() applies live settings now, and reports those that need a restart", async (t) => {
  const load = (remote: RemoteSettings) =>
    loadSettings({
      ...{ flags: { "log-level": "warn" }, env: {}, machine: { hostname: "n1" }, remote },
      readFile: () => "",
    });
  const live = new LiveSettings(load({}), load);
  const wanted = {
    ...{ "log-level": "debug", "backup-keep": 3 },
    ...{ "backup-dir": "/srv/backups", "certificate-life": 7_776_000 },
  };
  const remote = Object.fromEntries(
    Object.entries(wanted).map(([name, value]) => [name, { value, origin: "fleet" }]),
  );
  t.strictSame(await live.follow(remote, new MemoryDirectory()), ["backup-dir"]);
  t.strictSame([...live.overridden], [["log-level", "--log-level"]]);
  t.match(live.settings, { logLevel: "warn", backupKeep: 3, backupDirectory: null });
  t.strictSame(await live.follow({}, new MemoryDirectory()), []);
  t.equal(live.settings.backupKeep, 7);
});

t.test("readRemoteSettings() returns no settings for a damaged file, so that the agent starts", async (t) => {
  for (const text of ["{x", "null"])
    t.strictSame(await readRemoteSettings(t.testdir({ "fleet-settings.json": text })), {});
});
