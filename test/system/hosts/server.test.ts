import { t } from "tap";
import { parameter } from "../../harness/parameter.ts";
import { pathOf, RELEASED_DEB } from "../../harness/programs.ts";
import { eventually } from "../kubernetes/shop.ts";
import { buildBoxPackages } from "../release.ts";
import { shortenVerify } from "../update/packages.ts";
import { sh } from "../update/systemd-site.ts";
import { type DebianHost, DebianHosts, SERVER_PACKAGES } from "./debian-hosts.ts";

const MAKE_PACKAGE = `mkdir -p -m 755 till till/DEBIAN
printf 'Package: till\\nVersion: 1\\nArchitecture: all\\nMaintainer: a <a@localhost>\\nDescription: a till\\n' > till/DEBIAN/control
dpkg-deb --build --root-owner-group till till_1_all.deb`;

const [AGENT, NODE] = await buildBoxPackages();

/** Returns a function that runs a script as an operator who lets no other user read anything. */
function deskOn(office: DebianHost) {
  return async (script: string): Promise<string> => {
    const setUp = "umask 077; mkdir -p /home/ana/shop; cd /home/ana/shop";
    return (await office.run("runuser", "--user", "ana", "--", "sh", "-ec", `${setUp}\n${script}`)).trim();
  };
}

t.test("server/install.sh makes a Debian machine the fleet's server", async (t) => {
  const machines = await DebianHosts.boot(2, "trixie");
  t.teardown(() => machines.end());
  const [office, box] = machines.hosts as [DebianHost, DebianHost];
  await office.put(AGENT, "root/trivet.deb");
  await office.download(...SERVER_PACKAGES);
  await office.install(NODE);
  await sh(office, "dpkg-deb --extract /root/trivet.deb /; useradd --create-home ana");
  const atDesk = deskOn(office);
  const install = () => sh(office, "/home/ana/shop/server/install.sh");
  const untilStatus = (wanted: RegExp) =>
    eventually(`${wanted}`, async () => wanted.test(await atDesk("trivet fleet status || true")) || null);
  await atDesk(`trivet fleet init shop --host ${office.place.address}`);

  await t.test("it says why it cannot", async (t) => {
    await t.rejects(atDesk("server/install.sh"), /Run this script as root/);
    await sh(office, "systemd-run --unit=blocker --socket-property=ListenStream=8443 sleep infinity");
    await t.rejects(install(), /Address already in use.*trivet-web.service does not start/s);
    await sh(office, "systemctl stop blocker.socket");
  });

  await t.test("it starts our servers, and not those of the packages", async (t) => {
    t.match(await install(), /The broker and the registry are running/);
    await atDesk("mkdir ../other; cd ../other; trivet fleet init other --host other.example");
    await t.rejects(sh(office, "/home/ana/other/server/install.sh"), /the server of another fleet/);
    await office.shutDown();
    await office.boot();
    const ports = await eventually("all servers listen", async () => {
      const found = new Set((await sh(office, "ss -Hltn")).match(/(?<=:)\d+(?= )/g));
      return found.size >= 3 ? [...found].sort() : null;
    });
    t.strictSame(ports, ["8428", "8443", "8883"]);
    t.match(await sh(office, "ss -Hltn sport 8428"), "127.0.0.1:8428");
  });

  await t.test("it schedules the pruning, as the owner of the keys", async (t) => {
    t.equal(await sh(office, "systemctl is-active trivet-prune-shop.timer"), "active");
    await sh(office, "systemctl start trivet-prune-shop.service");
    t.equal(
      await sh(office, "systemctl show -P User trivet-prune-shop.service"),
      await sh(office, "id -u ana"),
    );
  });

  await t.test("a site that is enrolled later logs in, and downloads its software", async (t) => {
    await atDesk("trivet site create 0421");
    await box.write("etc/credstore/trivet-site", await atDesk("cat secrets/0421.site"));
    await box.write("root/artifact.key.pem", await atDesk("cat secrets/artifact.key.pem"));
    await box.install(AGENT, NODE);
    await sh(box, `install -m 644 /root/artifact.key.pem /etc/trivet/artifact-keys; ${shortenVerify(2, 60)}`);
    await untilStatus(/0421 +ok/);
    await atDesk(MAKE_PACKAGE);
    t.equal(
      await atDesk("trivet update deploy till_1_all.deb --steps 100 --soak 0s"),
      "All sites are updated.",
    );
    t.equal(await sh(box, "dpkg-query --show till"), "till\t1");
  });

  await t.test("the site's first backup arrives, and the desk checks and prunes it", async (t) => {
    await eventually("a backup", async () => /no damage/.exec(await atDesk("trivet backup check 0421")));
    const pruned = await eventually("no backup is running", () => atDesk("trivet backup prune"));
    t.match(pruned, /^0421: removed 0 backups, kept \d+$/);
  });

  await t.test(
    "daily backups never reach the quota, with nothing but what install.sh has set up",
    async (t) => {
      // Unpruned, this is full within 100 days: each day adds over 1 MB, and a backup needs 16 MiB of room.
      const original = await atDesk("cat server/backups.json");
      const setQuotas = (json: string) => atDesk(`echo '${json}' > server/backups.json`);
      await setQuotas(JSON.stringify({ ...JSON.parse(original), quotaGb: 0.117 }));
      await sh(box, "trivet sql 'CREATE TABLE day (id INTEGER PRIMARY KEY, sales)'");
      const find =
        "find /var/lib/trivet-backups/0421/ -type f '(' -path '*/snapshots/*' -o -name '*.pruned' ')'";
      for (let day = 0; day < parameter("DAYS", 4); day++) {
        await sh(
          box,
          "trivet sql 'REPLACE INTO day VALUES (1, randomblob(1000000))' && trivet backup create",
        );
        // A night passes: all that has arrived is a day older, and the timer starts its service.
        await sh(office, `${find} -exec touch -r {} -d '-1 day' {} ';'`);
        await sh(office, "systemctl start $(systemctl show -P Unit trivet-prune-shop.timer)");
      }
      t.match(
        await sh(office, "journalctl -u trivet-prune-shop"),
        /0421: not due.*0421: removed \d+ backup/s,
      );
      t.match(await atDesk("trivet backup check 0421"), /no damage/);
      await setQuotas(original);
    },
  );

  await t.test("the collector's service has a user of its own, with only its own key", async (t) => {
    const asRoot = (command: string) => sh(office, `cd /home/ana/shop; ${command}`);
    const query = "trivet fleet sql 'SELECT site FROM trivet_site'";
    await atDesk("timeout 10 trivet fleet collect || true");
    await t.rejects(atDesk("trivet fleet collect --install"), /must run as root/);
    t.match(
      await asRoot("trivet fleet collect --install --site-quota 7"),
      /Moved the data.*is running as the user trivet-collector, and writes to \/var/s,
    );
    await t.rejects(
      asRoot("TRIVET_FLEET_INTO=other.db trivet fleet collect --install"),
      /must be a postgres/,
    );
    await asRoot("trivet fleet collect --install");
    t.match(await sh(office, "systemctl cat trivet-collector"), "--site-quota=7", "it keeps its flags");
    await office.shutDown();
    await office.boot();
    await eventually("it has the site", async () => /0421/.test(await asRoot(query)) || null);
    await t.rejects(atDesk(query), /Put sudo before/);
    t.equal(
      await sh(office, "stat -c %U /proc/$(systemctl show -P MainPID trivet-collector)"),
      "trivet-collector",
    );
    const readable =
      "find /etc/trivet-collector /home -readable -type f '(' -name '*.key' -o -name '*.password' ')' | sort";
    t.equal(
      await sh(office, `runuser --user trivet-collector -- sh -c "cd /; ${readable}" 2>/dev/null`),
      "/etc/trivet-collector/secrets/collector.key\n/etc/trivet-collector/secrets/collector.password",
    );
    await atDesk("trivet site create 0007");
    await eventually(
      "it notices a new site",
      async () => /sites=2/.test(await sh(office, "journalctl -u trivet-collector")) || null,
    );
    t.match(await sh(office, "ls /var/lib/trivet-collector/published"), "fleet.json");
  });

  await t.test("the sites follow a new CA", async (t) => {
    await atDesk("trivet fleet rekey ca");
    await install();
    t.match(await atDesk("trivet fleet publish"), "Saved the broker's new CA");
    await eventually(
      "the site has it",
      async () => /Switched to a new/.test(await sh(box, "journalctl -u trivet")) || null,
    );
    await atDesk(MAKE_PACKAGE.replaceAll(/(?<=Version: |till_)1/g, "2"));
    await atDesk("trivet fleet rekey artifact");
    t.equal(
      await atDesk("trivet update deploy till_2_all.deb --steps 100 --soak 0s"),
      "The rollout finished, but not all sites are updated: 1 good, 1 offline (0007)",
    );
  });

  await t.test("rekey ends the connection that has the old password", async (t) => {
    await atDesk("trivet site rekey 0421");
    await eventually("the site is locked out", async () =>
      /Not authorized/.test(await sh(box, "trivet status || true")),
    );
    await box.write("root/0421.site", await atDesk("cat secrets/0421.site"));
    t.match(await sh(box, "trivet site join /root/0421.site"), "connected to the broker");
  });
});

t.test("a server that fe4f2127 has set up is upgraded as docs/fleet-server.md says", async (t) => {
  const machines = await DebianHosts.boot(2, "trixie+nodejs");
  t.teardown(() => machines.end());
  const [office, box] = machines.hosts as [DebianHost, DebianHost];
  const atDesk = deskOn(office);
  const asRoot = (command: string) => sh(office, `cd /home/ana/shop; ${command}`);
  const unpackAtDesk = async (deb: string) => {
    await office.put(deb, "root/trivet.deb");
    await sh(office, "dpkg-deb --extract /root/trivet.deb /");
  };
  const sell = async (id: number) => {
    const sql = `CREATE TABLE IF NOT EXISTS sale (id INTEGER PRIMARY KEY); INSERT OR IGNORE INTO sale VALUES (${id})`;
    await eventually("a sale", () => sh(box, `trivet sql '${sql}'`));
    const count = "trivet fleet sql --mode csv 'SELECT count(*) FROM sale'";
    await eventually(
      `head office has ${id} sales`,
      async () => (await asRoot(count)).endsWith(`${id}`) || null,
    );
  };
  const deploy = async (version: number) => {
    await atDesk(MAKE_PACKAGE.replaceAll(/(?<=Version: |till_)1/g, `${version}`));
    return atDesk(`trivet update deploy till_${version}_all.deb --steps 100 --soak 0s`);
  };
  const listPrograms = async () => {
    const each = "readlink /proc/$(systemctl show --value --property=MainPID trivet-$unit)/exe";
    return (await sh(office, `for unit in broker backups collector; do ${each}; done`)).split("\n");
  };
  const listData = () =>
    sh(
      office,
      "find /var/lib/trivet-backups/ /var/lib/trivet-registry/ -type f ! -path '*/locks/*' ! -path '*/.*'",
    );

  await office.download(...SERVER_PACKAGES, "libatomic1", "wireguard-tools");
  await unpackAtDesk(pathOf(RELEASED_DEB));
  await sh(office, "useradd --create-home ana");
  await atDesk(`trivet fleet init shop --host ${office.place.address}; trivet site create 0421 --boxes 1`);
  await atDesk("sed -i s/LimitNOFILE=65536/LimitNOFILE=12345/ server/systemd/trivet-broker.service");
  await asRoot("server/install.sh");
  await atDesk("echo 'settings: { capture: [sale] }' >>fleet.yaml; trivet fleet publish");
  await asRoot("trivet fleet collect --install");
  await box.write("etc/credstore/trivet-site", await atDesk("cat secrets/0421.site"));
  await box.write("root/artifact.key.pem", await atDesk("cat secrets/artifact.key.pem"));
  await box.install(pathOf(RELEASED_DEB));
  await sh(box, `install -m 644 /root/artifact.key.pem /etc/trivet/artifact-keys; ${shortenVerify(2, 60)}`);
  await sell(1);
  await deploy(1);
  await eventually("a backup", async () => /no damage/.exec(await atDesk("trivet backup check 0421")));
  t.strictSame(await listPrograms(), Array(3).fill("/usr/bin/node"));
  const data = (await listData()).split("\n");
  t.match(data.join(), /trivet-backups.*trivet-registry/);

  await t.test("the services move to trivet-node", async (t) => {
    await office.install(NODE);
    await unpackAtDesk(AGENT);
    await atDesk("trivet fleet upgrade");
    t.match(await asRoot("server/install.sh"), /The broker and the registry are running/);
    t.strictSame(await listPrograms(), Array(3).fill("/usr/lib/trivet-node/node"));
    t.equal(await sh(office, "systemctl show --value --property=LimitNOFILE trivet-broker"), "12345");
  });

  await t.test("the data stays, and a site of the old release goes on with its login", async (t) => {
    const kept = new Set((await listData()).split("\n"));
    t.strictSame(
      data.filter((path) => !kept.has(path)),
      [],
    );
    await sell(2);
    t.equal(await deploy(2), "All sites are updated.");
    t.match(await atDesk("trivet backup check 0421"), /no damage/);
    t.match(await atDesk("trivet --site 0421 sql 'SELECT max(id) FROM sale'"), "2");
  });

  await t.test("a Node fix is one command, and Debian's Node is not needed", async (t) => {
    await sh(office, "apt-get purge --yes nodejs; dpkg --install /root/trivet-node_*.deb");
    t.strictSame(
      await listPrograms(),
      Array(3).fill("/usr/lib/trivet-node/node"),
      "none runs the deleted one",
    );
    await sell(3);
  });

  await t.test("without trivet-node, the script says what to install", async (t) => {
    await sh(office, "dpkg --purge trivet-node");
    await t.rejects(asRoot("server/install.sh"), /sudo apt install \.\/trivet-node_\*_\w+\.deb/);
  });
});
