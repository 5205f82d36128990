import { randomBytes } from "node:crypto";
import { appendFile, readdir, readFile, rm, stat, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { installerAt } from "../../../agent/services/update/installer-client.ts";
import { HeadOffice } from "../../harness/fleet/head-office.ts";
import { LocalSite, WAIT_MS } from "../../harness/fleet/local-site.ts";
import { operate } from "../../harness/key-cluster.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { until } from "../../harness/until.ts";

const PHASES = ["check", "install", "verify", "cleanup"];

/** Returns a window of one hour that begins `hours` from now. */
function windowIn(hours: number): string {
  const at = (offset: number): string =>
    new Date(Date.now() + (hours + offset) * 3_600_000).toISOString().slice(11, 16);
  return `${at(0)}-${at(1)} UTC`;
}

t.test("three boxes install what the fleet's document names", async (t) => {
  const office = await HeadOffice.open(t);
  const site = await LocalSite.start(t, office, 3, []);
  const { cluster } = site;
  await operate(await cluster.untilLed(), "site", "join", await office.enrol("0421"));
  await writeFile(office.path("large"), randomBytes(3_000_000));
  await writeFile(office.path("small"), "till");
  const build = (name: string, version: string, ...flags: readonly string[]) =>
    office.build(name, version, "small", "--number", version, ...flags);
  const twelve = await office.build("till", "12", "large", "--number", "12");

  await t.test("one box downloads, at any time of day, and resumes after a cut", async (t) => {
    await office.killWebServer();
    await office.startWebServer("limit_rate 400k;");
    await office.publish({ settings: { "update-window": windowIn(2) }, software: { till: twelve } });
    await until("half is downloaded", WAIT_MS, async () => {
      const paths = cluster.agents.map(({ directory }) =>
        join(directory, "artifacts", `${twelve.sha256}.part`),
      );
      const files = await Promise.all(paths.map((path) => stat(path).catch(() => null)));
      return files.some((file) => file && file.size >= twelve.bytes / 2) || null;
    });
    await office.killWebServer();
    await office.startWebServer();
    await site.untilShown(/^waiting/, /(?:pending: 12: waiting for the update window.*){3}/s);
    const [download, ...others] = await office.downloads(twelve);
    t.equal(download?.status, 206);
    t.ok(Number(download?.bytes) <= twelve.bytes / 2, "only the rest was sent");
    t.strictSame(others, [], "the other boxes have copied the file");
    t.strictSame(site.journal("till", "12"), [], "nothing is installed outside the window");
  });

  await t.test("they install one at a time, the leader last", async (t) => {
    const leader = await cluster.untilLed();
    site.setScript('[ "$FW_PHASE" != install ] || sleep 3');
    const version = await office.publish({
      settings: { "update-window": windowIn(-0.5) },
      software: { till: twelve },
    });
    await site.untilShown(/^applying/, /software\/till on n\d updating: 12: installing/);
    await site.untilShown(new RegExp(`^applied ${version}\ninstalled till 12$`));
    const journal = site.journal("till", "12");
    const order = [...new Set(journal.map((line) => line.slice(0, 2)))];
    t.strictSame(
      journal,
      order.flatMap((box) => PHASES.map((phase) => `${box} ${phase}`)),
    );
    t.strictSame([order.length, order.at(-1)], [3, leader.name]);
    t.match((await runTrivet(["status", "--api", leader.url])).stdout, /^ +installed: till 12$/m);
    t.match(
      await (await fetch(`${leader.url}/metrics`)).text(),
      /^trivet_software_info\{name="till",version="12"\} 1$/m,
    );
  });

  await t.test("bad input is reported, and changes nothing", async (t) => {
    await office.run("key", "create", "--signing", "other.key");
    const longer = await build("longer", "1");
    await appendFile(office.path("www/longer-1.tvt"), "more");
    const software = {
      till: await build("till", "3"),
      hash: { ...(await build("hash", "1")), sha256: "0".repeat(64) },
      longer,
      signer: await build("signer", "1", "--key", "other.key"),
      board: await build("board", "1", "--compatible", "armhf"),
      huge: { ...longer, sha256: "1".repeat(64), bytes: 2 ** 50 },
    };
    await office.publish({ software });
    await site.untilShown(
      /^failed/,
      /till on n\d failed: till 3 is older than the installed 12/,
      /hash on n\d failed: the SHA-256 of \S+hash-1.tvt is not the one in the document/,
      /longer on n\d failed: \S+ does not have the \d+ bytes/,
      /signer on n\d failed: The artifact is not signed with a trusted key/,
      /board on n\d failed: The artifact is for armhf, but this box is/,
      /huge on n\d stuck: not enough disk space/,
    );
    for (const name of Object.keys(software))
      t.strictSame([...site.journal(name, "1"), ...site.journal(name, "3")], []);
    t.equal((await runTrivet(["status", "--check", "--api", (await cluster.untilLed()).url])).code, 3);
  });

  const thirteen = await build("till", "13");
  await t.test("a broken release stops at the first box", async (t) => {
    site.setScript('[ "$FW_PHASE" != verify ] || { echo no printer >&2; exit 1; }');
    await office.publish({ software: { till: thirteen } });
    const why = "13: rolled back because the verify step failed: 50-test: no printer";
    // All three boxes have stopped waiting for a turn.
    await site.untilShown(
      new RegExp(`^failed \\d+\ninstalled till 12\nsoftware/till on n\\d failed: ${why}$`),
    );
    t.match(site.journal("till", "13").join(), /^(n\d) check,\1 install,\1 verify,\1 rollback,\1 cleanup$/);
    await until(
      "the operator sees why",
      WAIT_MS,
      async () => (await office.attempt("fleet", "status")).output.includes(why) || null,
    );
    const version = await office.publish({ software: { till: twelve } });
    await site.untilShown(new RegExp(`^applied ${version}\ninstalled till 12$`));
    for (const { directory } of cluster.agents)
      await until(
        "unwanted files are deleted",
        WAIT_MS,
        async () =>
          (await readdir(join(directory, "artifacts"))).every((name) => name.startsWith(twelve.sha256)) ||
          null,
      );
  });

  await t.test("only root may install an old release", async (t) => {
    const agent = await cluster.untilLed();
    const path = office.path("www/till-3.tvt");
    const asAgent = installerAt(site.socketOf(agent, "sock")).install(path, {
      id: "0".repeat(16),
      sha256: "0".repeat(64),
    });
    await t.rejects(asAgent, { code: "refused", message: /is older than the installed/ });
    site.setScript("");
    const asRoot = runTrivet(["update", "install", path, "--socket", site.socketOf(agent, "root")]);
    await site.starveInstallers(12_000);
    t.equal((await asRoot).stdout, "till 3 is installed.\n", "also if the installer gets no CPU for a while");
  });

  await t.test("a new attempt waits while a hook says 21, without keeping the turn", async (t) => {
    site.setScript('[ "$FW_PHASE" != check ] || { echo a sale is open >&2; exit 21; }');
    await office.publish({ software: { till: { ...thirteen, attempt: 2 } } });
    const shown = await site.untilShown(/^waiting/, /(?:pending: 13: 50-test: a sale is open.*){2}/s);
    t.notMatch(shown, /failed:.*sale/);
    site.setScript("");
    await site.untilShown(/^applied \d+\ninstalled till 13$/);
  });

  await t.test("a file that is still being uploaded to the server is waited for", async (t) => {
    const scale = await build("scale", "1");
    const path = office.path("www/scale-1.tvt");
    const whole = await readFile(path);
    await writeFile(path, whole.subarray(0, 1_000));
    await office.publish({ software: { scale } });
    t.notMatch(await site.untilShown(/stuck: cannot download \S+: the server has only 1000 of/), /^failed/);
    await writeFile(path, whole);
    await site.untilShown(/^applied \d+\ninstalled scale 1\n/);
  });

  await t.test("a file that is damaged or deleted before its turn is fetched again", async (t) => {
    const software = { kiosk: await build("kiosk", "1") };
    await office.publish({ settings: { "update-window": windowIn(2) }, software });
    await site.untilShown(/(?:pending: 1: waiting for the update window.*){3}/s);
    const [damaged = "", deleted = ""] = cluster.agents.map(({ directory }) =>
      join(directory, "artifacts", software.kiosk.sha256),
    );
    await writeFile(damaged, randomBytes(software.kiosk.bytes));
    await rm(deleted);
    await office.publish({ software });
    await site.untilShown(/^applied \d+\ninstalled kiosk 1\n/);
    t.equal(site.journal("kiosk", "1").length, 3 * PHASES.length);
  });

  await t.test("a dead box keeps its turn until it is removed", async (t) => {
    site.setScript('[ "$FW_PHASE" != install ] || sleep 20');
    await office.publish({ software: { till: await build("till", "14") } });
    const name = await until(
      "a box installs",
      WAIT_MS,
      async () => site.journal("till", "14")[0]?.slice(0, 2) ?? null,
    );
    await cluster.agents.find((agent) => agent.name === name)?.kill();
    const leader = await cluster.untilLed();
    // Give the other boxes ample time to take a turn that they should not get.
    await until(
      "the box has been away for 45 s",
      WAIT_MS,
      async () => (await leader.status()).members.some(({ awayMs }) => Number(awayMs) > 45_000) || null,
    );
    await site.untilShown(
      new RegExp(`till on ${name} updating: 14: installing`),
      new RegExp(`${name} is unreachable`),
    );
    await operate(await cluster.untilLed(), "node", "remove", name);
    await site.untilShown(/^failed/, /failed: 14: the box was removed from the cluster during its turn$/);
    t.strictSame([...new Set(site.journal("till", "14").map((line) => line.slice(0, 2)))], [name]);
  });
});
