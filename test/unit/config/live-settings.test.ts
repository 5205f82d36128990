import t, { type Test } from "tap";
import { loadSettings, type RemoteSettings } from "../../../agent/core/config/load-settings.ts";
import {
  LiveSettings,
  readStoredSettings,
  settingsAtStart,
} from "../../../agent/core/startup/live-settings.ts";
import { NodeDirectory } from "../../../agent/platform/files/node-directory.ts";
import { ListenError } from "../../../agent/platform/listen.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";

function portInUse(flag: string): ListenError {
  return new ListenError("cannot-start", "the port is already in use", { cause: null, flag });
}

function load(remote: RemoteSettings) {
  const flags = { "log-level": "warn", key: "/etc/trivet.key" };
  return loadSettings({ flags, env: {}, machine: { hostname: "n1" }, remote, readFile: () => "" });
}

function fromFleet(values: object): RemoteSettings {
  return Object.fromEntries(
    Object.entries(values).map(([name, value]) => [name, { value, origin: "fleet" }]),
  );
}

function withHttps(port: number): RemoteSettings {
  return fromFleet({ https: `0.0.0.0:${port}`, "backup-dir": "/srv/backups", "backup-keep": port });
}

/** Returns a function that does what an agent does at each of its starts. */
function box(t: Test): () => Promise<LiveSettings> {
  const path = t.testdir();
  return async () => {
    const stored = await readStoredSettings(path);
    const live = new LiveSettings(load(settingsAtStart(stored)), load, stored);
    await live.open(await NodeDirectory.open(path));
    return live;
  };
}

/** Resolves with the agent that has started with `https` on trial. */
async function tryHttps(start: () => Promise<LiveSettings>, port: number): Promise<LiveSettings> {
  const before = await start();
  await before.follow(withHttps(port), true);
  await before.beginTrial({ id: `${port}`, remote: before.pending?.remote ?? {}, excused: [] });
  return start();
}

t.test("follow() applies live settings now, and reports those that need a restart", async (t) => {
  const start = box(t);
  const live = await start();
  const wanted = {
    "log-level": "debug",
    "backup-keep": 3,
    "backup-dir": "/srv/backups",
    "certificate-life": 7_776_000,
    "http-origin": [],
  };
  await live.follow(fromFleet(wanted), false);
  t.strictSame(live.pending?.names, ["backup-dir"]);
  t.strictSame([...live.overridden], [["log-level", "--log-level"]]);
  t.match(live.settings, { logLevel: "warn", backupKeep: 3, backupDirectory: null });
  t.equal((await start()).settings.backupDirectory, "/srv/backups", "a person's restart applies them");
  await live.follow({}, false);
  t.equal(live.pending, null);
  t.equal(live.settings.backupKeep, 7);
});

t.test(
  "an agent that restarts itself uses new settings only in a trial, and keeps them if it passes",
  async (t) => {
    const start = box(t);
    await (await start()).follow(withHttps(1), true);
    t.match((await start()).settings, { https: null, backupKeep: 1 }, "a power cut is no turn");
    const live = await tryHttps(start, 1);
    t.match(live, { isOnTrial: true, settings: { https: { port: 1 } } });
    await live.follow(withHttps(1), true);
    t.equal(live.pending, null);
    await live.endTrial(null);
    t.match(await start(), { isOnTrial: false, settings: { https: { port: 1 } } });
  },
);

t.test("a failed trial returns to the previous settings", async (t) => {
  const start = box(t);
  await (await tryHttps(start, 1)).endTrial(null);
  const live = await tryHttps(start, 2);
  await live.follow(withHttps(2), true);
  t.ok(await live.fallBack(portInUse("--https")));
  t.ok(live.isOnTrial, "this process still has the new settings");
  t.match(await start(), {
    settings: { https: { port: 1 }, backupKeep: 2 },
    trial: { id: "2", outcome: { failure: "already in use" } },
  });
});

t.test("a trial survives a power cut, but not an agent that keeps dying", async (t) => {
  const start = box(t);
  await tryHttps(start, 1);
  t.strictSame([(await start()).isOnTrial, (await start()).isOnTrial], [true, true]);
  const { isOnTrial, settings, trial } = await start();
  t.strictSame(
    [isOnTrial, settings.https, trial?.outcome],
    [false, null, { failure: "the agent stopped 3 times" }],
  );
});

t.test("a listener that has passed is dropped once it cannot listen, and only then", async (t) => {
  const start = box(t);
  await (await tryHttps(start, 1)).endTrial(null);
  const live = await start();
  t.notOk(await live.fallBack(new TrivetError("log-corrupt", "the log is damaged")));
  t.notOk(await live.fallBack(portInUse("--http")), "that is the box's own setting");
  t.ok(await live.fallBack(portInUse("--https")));
  const { https, backupDirectory } = (await start()).settings;
  t.strictSame([https, backupDirectory], [null, "/srv/backups"]);
});

t.test("a box is set up once it has had a fleet's settings in effect", async (t) => {
  const start = box(t);
  const live = await start();
  for (const remote of [{}, withHttps(1)]) await live.follow(remote, true);
  t.notOk(live.isSetUp);
  await (await tryHttps(start, 1)).endTrial(null);
  t.ok((await start()).isSetUp);
});

t.test("pending settings are identified by their values alone", async (t) => {
  const live = await box(t)();
  const hashOf = async (remote: RemoteSettings) => {
    await live.follow(remote, true);
    return live.pending?.sha256;
  };
  const first = await hashOf(withHttps(1));
  const other = {
    "log-level": { value: "debug", origin: "fleet" },
    https: { value: "0.0.0.0:1", origin: "fleet rule" },
  };
  t.equal(await hashOf({ ...withHttps(1), ...other }), first);
  t.not(await hashOf(withHttps(2)), first);
});

t.test("readStoredSettings() returns no settings for a damaged file, so that the agent starts", async (t) => {
  for (const text of ["{x", "null"])
    t.strictSame(settingsAtStart(await readStoredSettings(t.testdir({ "fleet-settings.json": text }))), {});
});
