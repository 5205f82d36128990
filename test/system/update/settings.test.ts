import { execFile } from "node:child_process";
import { setTimeout as delay } from "node:timers/promises";
import { promisify } from "node:util";
import { t } from "tap";
import { HeadOffice } from "../../harness/fleet/head-office.ts";
import { changesIn } from "../../harness/problems.ts";
import { type DebianHost, DebianHosts } from "../hosts/debian-hosts.ts";
import { buildBoxPackages } from "../release.ts";
import { SystemdSite, sh } from "./systemd-site.ts";

const SITE_ADDRESS = "10.77.0.50";
const SETTINGS = {
  "site-address": `${SITE_ADDRESS}/24`,
  https: "0.0.0.0:4443",
  "device-mqtt": "0.0.0.0:1883",
  "http-origin": ["http://till.example"],
};

t.test("a fleet's settings that need a restart", async (t) => {
  const machines = await DebianHosts.boot(4, "trixie");
  t.teardown(() => machines.end());
  const [desk, ...hosts] = machines.hosts as [DebianHost, ...DebianHost[]];
  const office = await HeadOffice.open(t, desk.place);
  const site = new SystemdSite("0421", hosts);
  t.teardown(() => site.end());
  await site.install(office, await buildBoxPackages());
  /** Publishes the settings, and resolves with the site's problems once it has reached `state` and no box has or wants the turn. */
  const publish = async (settings: object, state: string): Promise<string> => {
    const version = await office.publish({ settings: { ...SETTINGS, ...settings } });
    let problems = "";
    await site.untilAll(`the site is ${state}`, ({ fleet, update }) => {
      problems = changesIn(fleet?.problems).join("\n");
      const isOver = !update?.turn && (state === "waiting" || !problems.includes(" pending: "));
      return fleet?.seen.fleet === version && fleet.state === state && isOver;
    });
    return problems;
  };
  const listening = (port: number) =>
    Promise.all(hosts.map(async (host) => (await sh(host, `ss -Hltnp sport = :${port}`)).includes("node")));
  /** The Unix times in seconds at which each host's agent has stopped to apply new settings, or to revert them. */
  const restarts = () =>
    Promise.all(
      hosts.map(async (host) => {
        const log = await sh(
          host,
          "journalctl -u trivet -o short-unix | grep -E 'need a restart|must be reverted' || true",
        );
        return log.split("\n").filter(Boolean).map(Number.parseFloat);
      }),
    );
  const block = (host: DebianHost, port: number) =>
    sh(host, `systemd-run --unit=blocker --socket-property=ListenStream=${port} sleep infinity`);

  await t.test("wait for the update window", async (t) => {
    const at = (hours: number) => new Date(Date.now() + hours * 3_600_000).toISOString().slice(11, 16);
    const window = { "update-window": `${at(2)}-${at(3)} UTC` };
    // A box without any of the fleet's settings would not wait.
    const version = await office.publish({ settings: window });
    await site.untilAll(
      "the window applies",
      ({ fleet }) => fleet?.seen.fleet === version && fleet.state === "applied",
    );
    const problems = await publish(window, "waiting");
    t.match(problems, /settings on shop-\d pending: http-origin, https, .*: waiting for the update window/);
    // Without the window, a box would take the turn after ten seconds.
    await delay(20_000);
    t.strictSame(await restarts(), [[], [], []]);
  });

  await t.test("take effect box by box", async (t) => {
    const applying = publish({}, "applied");
    const first = await site.untilOne("a box is on trial", ({ node }) => node.https !== null);
    await sh(first, "systemctl kill --kill-whom=main --signal=KILL trivet");
    t.equal(await applying, "", "a crash during a trial does not fail it");
    const times = (await restarts()).flat().sort();
    t.equal(times.length, 3);
    t.ok(
      times.slice(1).every((time, nth) => time - (times[nth] ?? 0) > 20),
      "each box has passed its trial before the next one restarts",
    );
    t.strictSame([await listening(4443), await listening(1883)].flat(), Array(6).fill(true));
    await site.untilAll("a box holds the site address", ({ failover }) => Boolean(failover?.holder));
    const probe = `require("https").get("https://${SITE_ADDRESS}:4443/status", { rejectUnauthorized: false }, (r) => console.log(r.resume().statusCode))`;
    // The desk has no Node of its own.
    const [program = "", ...args] = [...desk.place.enter, process.execPath, "-e", probe];
    t.equal((await promisify(execFile)(program, args)).stdout.trim(), "401");
  });

  await site.startSelling();

  await t.test("are reverted on a box that cannot start with them, and the turns stop", async (t) => {
    for (const host of hosts) await block(host, 8443);
    const problems = await publish({ https: "0.0.0.0:8443" }, "failed");
    t.match(problems, /^settings on shop-\d failed: https: rolled back .*already in use[^\n]*$/);
    t.equal((await restarts()).flat().length, 4);
    t.strictSame(await listening(4443), [true, true, true]);
    await publish({ https: "0.0.0.0:8443", "log-level": "info" }, "failed");
    await delay(20_000);
    t.equal((await restarts()).flat().length, 4, "another change does not try them again");
    t.match((await office.attempt("fleet", "status")).output, "already in use");
  });

  await t.test("are refused without a restart if another machine has the site address", async (t) => {
    const problems = await publish({ "site-address": `${desk.place.address}/24` }, "failed");
    t.match(problems, /failed: site-address: another machine \([\da-f:]{17}\) has the address/);
    t.equal((await restarts()).flat().length, 4);
  });

  await t.test("are reverted on a box that starts but does not work with them", async (t) => {
    const problems = await publish({ "site-address": "192.168.99.50/24" }, "failed");
    t.match(problems, /failed: site-address: rolled back .*no IP address on that network/);
    t.equal((await restarts()).flat().length, 6, "one box has restarted twice");
    t.equal(await publish({}, "applied"), "");
  });

  await site.stopSelling();
  t.strictSame(site.sales.failures, []);
  t.ok(site.sales.ids.length > 0);

  await t.test(
    "do not keep a box from starting if a port is taken later, and can be tried again",
    async (t) => {
      const [host] = hosts as [DebianHost];
      await sh(host, "systemctl stop trivet blocker.socket");
      await block(host, 1883);
      await sh(host, "systemctl start trivet");
      await site.untilAll("the box reports why", ({ fleet, update }) =>
        Boolean(!update?.turn && fleet?.problems.some(({ text }) => /1883.*already in use/.test(text))),
      );
      t.strictSame(await listening(4443), [true, true, true], "the other listener stays");
      await sh(host, "systemctl stop blocker.socket");
      t.equal(await publish({ "restart-attempt": 2 }, "applied"), "");
      t.strictSame(await listening(1883), [true, true, true]);
    },
  );
});
