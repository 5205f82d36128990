import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, globSync } from "node:fs";
import { appendFile, cp, mkdir, readdir, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { promisify } from "node:util";
import { chromium } from "playwright-core";
import { type Test, t } from "tap";
import { BUNDLE, newDirectory } from "../../harness/bundle.ts";
import { logPath } from "../../harness/logs.ts";
import { CONDA_BIN, needPrograms, pathOf } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import { type DebianHost, DebianHosts, debian, SERVER_PACKAGES } from "../hosts/debian-hosts.ts";
import { writeNodeImage } from "../kubernetes/images.ts";
import { eventually, stepsOf } from "../kubernetes/shop.ts";
import { inNetwork, OFFICE, putBehindNat } from "../network/nat.ts";
import { buildImage, buildRelease } from "../release.ts";
import { AddressServer } from "./address-server.ts";
import { Card } from "./card.ts";
import { cutPower, mountImage, plugIn } from "./image-hosts.ts";

needPrograms("dnsmasq", "ssh", "ssh-keygen", "helm", "kubectl", "chromium");

/**
 * The tutorial's shop, behind a router with NAT. Head office reaches it only through Mosquitto, and no command runs on a box. The desk
 * uses this machine's kubectl, helm, ssh and Chromium, in head office's network.
 */
const run = promisify(execFile);
const SUBNET = "192.168.1";
const FLEET = "root/shop";
const WAIT_MS = 900_000;
const POLL_MS = 3_000;
const HEALTHY = /^0421 +ok +applied +[\d-]+T[\d:]+Z +- +3 /m;

/** A customer in the shop who buys something every second, and repeats each request until the till confirms it. */
class Customer {
  sold = 0;
  readonly #router: DebianHost;

  constructor(router: DebianHost) {
    this.#router = router;
  }

  async buy(): Promise<void> {
    const request = `curl -fsS --max-time 5 -X PUT -d 250 http://${SUBNET}.50:30080/sales/receipt-${this.sold + 1}`;
    await eventually("a sale", () => inNetwork(this.#router.place, request), WAIT_MS);
    this.sold++;
  }

  /** Buys until `work` has ended, and once more afterwards. Reports the longest wait. */
  async during(t: Test, work: () => Promise<unknown>): Promise<void> {
    const before = this.sold;
    const working = work();
    const ended = working.then(
      () => true,
      () => true,
    );
    let longestMs = 0;
    for (let isLast = false; !isLast;) {
      isLast = await Promise.race([ended, delay(1_000, false)]);
      const startMs = performance.now();
      await this.buy();
      longestMs = Math.max(longestMs, performance.now() - startMs);
    }
    await working;
    t.pass(`${this.sold - before} sales; the slowest took ${Math.round(longestMs)} ms`);
  }
}

t.test("a shop behind NAT is repaired from the desk", async (t) => {
  const card = new Card((await buildImage()).image);
  const plain = await debian("trixie");
  const system = await mountImage(t, card);
  const machines = await DebianHosts.create([plain, plain, ...Array(6).fill(system)], SUBNET);
  t.teardown(() => machines.end());
  const [office, router, ...boxes] = machines.hosts as [DebianHost, DebianHost, ...DebianHost[]];
  const box = (nth: number) => boxes[nth - 1] as DebianHost;
  const dhcp = new AddressServer(router.place, {});
  t.teardown(() => dhcp.end());
  await putBehindNat(office.place, router.place);
  await office.download(...SERVER_PACKAGES);
  await office.boot();
  await office.install(...globSync(`${await buildRelease()}/trivet-node_*.deb`));

  const home = office.pathOf(FLEET);
  const bin = newDirectory("bin");
  await mkdir(home);
  await writeFile(join(bin, "trivet"), `#!/bin/sh\nexec ${process.execPath} ${BUNDLE} "$@"\n`, {
    mode: 0o755,
  });
  await writeFile(
    join(bin, "browser"),
    `#!/bin/sh\nexec ${office.place.enter.join(" ")} ${pathOf("chromium")} "$@"\n`,
    { mode: 0o755 },
  );
  const shell = {
    cwd: home,
    env: { PATH: `${bin}:${CONDA_BIN}:${process.env["PATH"]}`, HOME: home, USER: "bo" },
  };
  const [enter = "", ...atDesk] = [...office.place.enter, "sh", "-ec"];
  /** Types a command at the desk, and resolves with its output. */
  const type = async (command: string): Promise<string> => {
    const { stdout } = await run(enter, [...atDesk, `exec 2>&1; ${command}`], {
      ...shell,
      timeout: WAIT_MS,
    }).catch((error) => {
      throw new Error(`${command}\n${error.stdout}`);
    });
    await appendFile(logPath("desk.log"), `$ ${command}\n${stdout}\n`);
    return stdout;
  };
  const untilShown = (command: string, wanted: RegExp): Promise<string> => {
    const poll = async (): Promise<string> => {
      const shown = await type(`${command} || true`);
      if (wanted.test(shown)) return shown;
      throw new Error(shown);
    };
    return eventually(`${command} shows ${wanted}`, poll, WAIT_MS, POLL_MS);
  };
  /** Starts a command that runs until the test `t` ends. Returns a function that resolves with the first match in its output. */
  const start = (t: Test, command: string) => {
    const child = spawn(enter, [...atDesk, `exec ${command} 2>&1`], shell);
    const exited = once(child, "exit");
    t.teardown(() => child.kill() && exited);
    let output = "";
    child.stdout.on("data", (chunk) => {
      output += chunk;
    });
    return (wanted: RegExp) =>
      eventually(
        `${command} prints ${wanted}`,
        async () => wanted.exec(output) ?? Promise.reject(new Error(output)),
        WAIT_MS,
      );
  };
  const prepareCard = async (nth: number): Promise<void> => {
    const mounted = join(home, "bootfs");
    await card.insert(mounted);
    await type(`trivet card ${mounted} --site 0421 --name till-${nth}`);
    await run("mv", ["--no-target-directory", mounted, box(nth).pathOf("boot/card")]);
  };
  const untilHealthy = () => untilShown("trivet fleet status", HEALTHY);
  const customer = new Customer(router);
  const step = stepsOf(t);

  await step("the shop opens as in the tutorial, with a spare card in the depot", async (t) => {
    await type(
      `trivet fleet init shop --host ${OFFICE}; trivet site create 0421; mkdir .ssh; ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519`,
    );
    await office.run(`/${FLEET}/server/install.sh`);
    await appendFile(
      join(home, "fleet.yaml"),
      `settings: { capture: [sale], site-address: ${SUBNET}.50/24 }\n`,
    );
    for (const nth of [1, 2, 3, 4]) await prepareCard(nth);
    await Promise.all([1, 2, 3].map((nth) => plugIn(machines, box(nth))));
    await untilShown("trivet fleet status", /^0421 +ok +applied +- +- +3 /m);
    await cp(projectPath("examples/till.yaml"), join(home, "till.yaml"));
    writeNodeImage(join(home, "till.tar"), "node:26-alpine");
    await type("trivet fleet publish");
    await type("trivet app deploy till.yaml till.tar --namespace default --soak 0s");
    await customer.buy();
    await t.rejects(
      type(`curl --max-time 3 http://${SUBNET}.50:30080/sales`),
      "head office has no route into the shop",
    );
  });
  const collected = start(t, "sh -c 'tail --pid $$ -F lines & exec trivet fleet collect --into - >> lines'");

  const SSH =
    "ssh -i .ssh/id_ed25519 -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=error";
  await step("kubectl, helm, ssh and the dashboard work through the tunnel", async (t) => {
    const kubectl = "trivet --site 0421 kubectl";
    t.equal(
      await type(`echo 6 | ${kubectl} exec -i deploy/till -- node -p '7 * fs.readFileSync(0)'`),
      "42\n",
    );
    // The site has the app's image only under its digest.
    const image = await type(
      `${kubectl} get deploy/till -o 'jsonpath={.spec.template.spec.containers[0].image}'`,
    );
    await type(
      `${kubectl} run ticker --image ${image} -- node -e 'let n = 0; setInterval(() => console.log(++n), 500)'`,
    );
    await type(`${kubectl} wait --for=condition=Ready pod/ticker --timeout=5m`);
    t.ok(await start(t, `${kubectl} logs -f --tail=0 ticker`)(/^(\d+\n){5}/), "logs -f");
    await type(`${kubectl} delete pod ticker --now`);
    await start(t, `${kubectl} port-forward deploy/till 18080:8080`)(/Forwarding/);
    t.match(await type("curl -fsS http://127.0.0.1:18080/sales"), /"sales":1,/);

    const [printed, url = "", kubeconfig, proxy] = await start(
      t,
      "trivet site connect 0421",
    )(/^Connected.*Dashboard +(\S+).*KUBECONFIG=(\S+).*(-o ProxyCommand='.*').*\n/s);
    t.comment(printed);
    await type(`KUBECONFIG=${kubeconfig} helm install demo ${projectPath("test/system/image/chart")}`);
    t.match(await type(`KUBECONFIG=${kubeconfig} helm list`), /^demo\s+default\s.*deployed/m);
    for (const nth of [1, 2, 3])
      t.match(
        await type(`${SSH} ${proxy} root@till-${nth}.0421 cat /etc/trivet/trivet.yaml`),
        `name: till-${nth}`,
      );
    const browser = await chromium.launch({ executablePath: join(bin, "browser") });
    t.teardown(() => browser.close());
    const page = await browser.newPage();
    await page.goto(url);
    await page.getByText("till-3").first().waitFor();
    await page.screenshot({ path: logPath("dashboard.png"), fullPage: true });
    t.match(await type("trivet --site 0421 doctor || true"), /^ok +agent +till-/);
  });

  await step(
    "a reader changes nothing by any service, and a writer only the namespace default",
    async (t) => {
      const hire = async (name: string, role: string): Promise<string> => {
        await type(`mkdir -p ${name}/secrets; trivet key create --signing ${name}/secrets/operator.key
        trivet grant create ${name} --key ${name}/secrets/operator.key.pem --role ${role}
        cp fleet.json ${name}; cp ${name}.grant ${name}/secrets/operator.grant`);
        await untilShown(`cd ${name}; trivet --site 0421 status`, /^HA: yes/);
        return `cd ${name}; trivet --site 0421`;
      };
      const ana = await hire("ana", "reader");
      const cy = await hire("cy", "writer");
      t.match(await type(`${ana} kubectl get pods`), /^till-/m);
      for (const words of ["delete deploy till", "exec deploy/till -- true", "get secrets"])
        await t.rejects(type(`${ana} kubectl ${words}`), /forbidden.*grant:ana/is, words);
      const impersonating = "--as=system:admin --as-group=system:masters delete deploy till";
      await t.rejects(type(`${ana} kubectl ${impersonating}`), /Forbidden/);
      await t.rejects(type(`${ana} sql 'DELETE FROM sale'`), /Permission denied/);
      await t.rejects(type("cd ana; trivet site connect 0421 --ssh till-1"), /ssh needs the admin role/);
      await type(`${cy} kubectl create configmap notes`);
      await t.rejects(type(`${cy} kubectl create configmap notes -n kube-system`), /forbidden/);
      t.match(await type("trivet grant revoke ana"), "All sites have confirmed it.");
      await t.rejects(type(`${ana} status`), /revoked/);
    },
  );

  await step("a box is off for a while", (t) =>
    customer.during(t, async () => {
      await cutPower(machines, box(1));
      await untilShown("trivet --site 0421 status", /till-1 is unreachable/);
      await plugIn(machines, box(1));
      await untilHealthy();
    }),
  );

  await step("the leader needs a restart", (t) =>
    customer.during(t, async () => {
      await type("trivet --site 0421 node transfer --node till-2");
      for (const nth of [2, 1, 3]) {
        t.match(await type(`trivet --site 0421 node restart till-${nth}`), "has restarted");
        await untilHealthy();
      }
    }),
  );

  await step("a box is broken, and the spare card takes its place", (t) =>
    customer.during(t, async () => {
      await cutPower(machines, box(3));
      await plugIn(machines, box(4));
      await untilShown("trivet --site 0421 node list", /^till-4 +(?:voter|leader)/m);
      await type("trivet --site 0421 node remove till-3");
      t.match(
        await type("trivet --site 0421 status --wait ha"),
        / 3 of 3 voters, tolerates 1 more failure$/m,
      );
      await untilHealthy();
    }),
  );

  await step("a box is retired", (t) =>
    customer.during(t, async () => {
      await prepareCard(5);
      await plugIn(machines, box(5));
      await untilShown("trivet --site 0421 kubectl get node till-5", /\bReady/);
      t.match(await type("trivet --site 0421 node leave --node till-1"), "has erased its keys");
      const isErased = async () => (await readdir(box(1).pathOf("data/etc/credstore"))).length === 0;
      await eventually("root's copies of the keys are erased", isErased);
      t.notOk(existsSync(box(1).pathOf("data/var/lib/private/trivet/keys.json")));
      await cutPower(machines, box(1));
      await untilHealthy();
    }),
  );

  await step("a box is stolen, and runs on where it reaches the broker", (t) =>
    customer.during(t, async () => {
      // This collector writes lines, and so has no earlier report from which to take the boxes that stay.
      const { boxes } = JSON.parse(await type("trivet fleet status 0421 --json || true")).report;
      const kept = boxes.flatMap(({ id, name }: { id: string; name: string }) =>
        name === "till-2" ? [] : id,
      );
      await machines.network.confine(machines.hosts.indexOf(box(2)), machines.hosts.indexOf(router));
      // The stolen box has no quorum, and competes for the uplink. Whichever box answers, it must never offer a recovery.
      const journal = () =>
        run("journalctl", ["--directory", box(2).pathOf("data/var/log/journal"), "--unit=trivet"]);
      await eventually(
        "the stolen box has yielded the uplink",
        async () => {
          t.notMatch(await type("trivet --site 0421 recover || true"), /add --yes/);
          return (await journal()).stdout.includes("another box of the site seems to hold the uplink");
        },
        WAIT_MS,
        POLL_MS,
      );
      await untilShown("trivet --site 0421 recover", /No recovery is needed/);

      t.comment(await type(`trivet site rekey 0421 --stolen till-2 --since 10m --keep ${kept}`));
      await prepareCard(6);
      await plugIn(machines, box(6));
      await untilHealthy();
      t.match(
        await type("trivet --site 0421 kubectl get nodes -o name"),
        /^node\/till-4\nnode\/till-5\nnode\/till-6\n$/,
      );
      t.equal(JSON.parse(await type("trivet --site 0421 status --json")).cluster.keys.inUse, 2);
      await cutPower(machines, box(2));
    }),
  );

  await step("the quorum is lost, and returns with the boxes", async (t) => {
    await Promise.all([5, 6].map((nth) => cutPower(machines, box(nth))));
    await untilShown("trivet fleet status", /^0421 +no quorum/m);
    t.match(
      await type("trivet --site 0421 sql --level none 'SELECT count(*) FROM sale'"),
      new RegExp(`^ *${customer.sold}$`, "m"),
    );
    await type("trivet --site 0421 backup create --noleader rescued.db");
    await Promise.all([5, 6].map((nth) => plugIn(machines, box(nth))));
    await untilHealthy();
    await customer.buy();
  });

  await step("the quorum is lost for good", async (t) => {
    await collected(new RegExp(`receipt-${customer.sold}\\b`));
    await Promise.all([4, 5].map((nth) => cutPower(machines, box(nth))));
    const cutMs = performance.now();
    t.comment(await untilShown("trivet --site 0421 recover", /This node is till-6.*add --yes/s));
    t.comment(`the site could be asked ${Math.round((performance.now() - cutMs) / 1_000)} s after the cut`);
    t.match(await type("trivet --site 0421 recover --yes"), /^Recovered/);
    for (const nth of [4, 5]) await untilShown(`trivet --site 0421 node remove till-${nth}`, /^Removed/);
    await customer.buy();
    t.comment(`the till sold again ${Math.round((performance.now() - cutMs) / 1_000)} s after the cut`);
  });

  await step("head office has every sale, and the audit trail", async (t) => {
    const { input } = await collected(new RegExp(`receipt-${customer.sold}\\b`));
    t.equal(new Set(input.match(/receipt-\d+/g)).size, customer.sold);
    for (const text of [
      "POST /cluster/recover",
      "site credentials replaced",
      "grant:ana",
      "POST /cluster/leave",
    ])
      t.ok(await collected(new RegExp(text)), text);
  });
});
