import { execFile } from "node:child_process";
import { globSync, readFileSync } from "node:fs";
import { appendFile, readdir, readFile, writeFile } from "node:fs/promises";
import { basename, join } from "node:path";
import { promisify } from "node:util";
import { t } from "tap";
import { needPrograms } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import { type DebianHost, DebianHosts, debian, SERVER_PACKAGES } from "../hosts/debian-hosts.ts";
import { writeNodeImage } from "../kubernetes/images.ts";
import { eventually, stepsOf } from "../kubernetes/shop.ts";
import { buildImage, buildRelease } from "../release.ts";
import { AddressServer } from "./address-server.ts";
import { Card } from "./card.ts";
import { cutPower, mountImage, plugIn } from "./image-hosts.ts";

needPrograms("dnsmasq");

/**
 * Types the commands of docs/tutorial.md at a head office. Three boxes run the root file system of Trivet's image in containers, and
 * this test runs no command on them. Their network and head office's are one, with a DHCP and DNS server.
 */
const run = promisify(execFile);
const TUTORIAL = readFileSync(projectPath("docs/tutorial.md"), "utf8");
const blocks = (kind: string) =>
  [...TUTORIAL.matchAll(new RegExp(`^\`\`\`${kind}\\n(.*?)^\`\`\`$`, "gms"))].map(([, text = ""]) => text);
const COMMANDS = blocks("sh boxes").flatMap((block) => block.trim().split("\n"));
/** The tutorial ends by sending its reader to this query. */
const [QUERY = "false"] =
  /^trivet fleet sql .*receipt.*/m.exec(readFileSync(projectPath("docs/head-office.md"), "utf8")) ?? [];
const SUBNET = "192.168.1";
const OFFICE = "office.example";
const BOOT_PARTITION = "/media/bootfs";
const FLEET = "root/shop";
const WAIT_MS = 900_000;
const POLL_MS = 5_000;
const SHELL = `cd /${FLEET}; sudo() { "$@"; }`;
/** Docker Hub cannot be reached here, so the till's image is made from this machine's Node. */
const SKOPEO = `#!/bin/bash\nexec /usr/bin/skopeo "\${@/#docker:*node:26-alpine/docker-archive:/root/node.tar}"\n`;

t.test("the tutorial leads from blank cards to a running app", async (t) => {
  const card = new Card((await buildImage()).image);
  const system = await mountImage(t, card);
  const machines = await DebianHosts.create([await debian("trixie"), system, system, system], SUBNET);
  t.teardown(() => machines.end());
  const [office, ...boxes] = machines.hosts as [DebianHost, DebianHost, DebianHost, DebianHost];
  const router = new AddressServer(office.place, { name: OFFICE });
  t.teardown(() => router.end());

  // This is what the tutorial asks its reader to have.
  await office.download(...SERVER_PACKAGES, "curl", "skopeo");
  await office.boot();
  for (const path of globSync(join(await buildRelease(), "trivet{,-node}_*.deb")))
    await office.put(path, `root/${basename(path)}`);
  await office.run(
    "sh",
    "-ec",
    `for each in /root/*.deb; do dpkg-deb -x $each /; done
    apt-get install -qq --no-install-recommends curl skopeo; mkdir -p /${FLEET}/till`,
  );
  await appendFile(office.pathOf("etc/hosts"), `${office.place.address} ${OFFICE}\n`);
  await writeFile(office.pathOf("usr/local/bin/skopeo"), SKOPEO, { mode: 0o755 });
  writeNodeImage(office.pathOf("root/node.tar"), "node:26-alpine");

  const typed = new Set<string>();
  /** Runs the tutorial's command that contains `words`, changed by `edit`. Resolves with its output. */
  const type = async (words: string, edit = (command: string) => command): Promise<string> => {
    const command = COMMANDS.find((each) => each.includes(words));
    if (command === undefined) throw new Error(`The tutorial has no command with ${words}`);
    const output = await office.run("sh", "-c", `${SHELL}; exec 2>&1; ${edit(command)}`).catch((error) => {
      throw new Error(`${command}\n${error.stdout}`);
    });
    typed.add(command);
    t.comment(`$ ${edit(command)}\n${output}`);
    return output;
  };
  const untilShown = (words: string, wanted: RegExp, edit?: (command: string) => string) =>
    eventually(
      `${words} shows ${wanted}`,
      async () => wanted.test(await type(words, edit)),
      WAIT_MS,
      POLL_MS,
    );
  let sales = 0;
  /** Sells under a new receipt number, and repeats the request until the till answers with `footer`. */
  const sell = (footer: string) => {
    const receipt = `receipt-${++sales}`;
    const wanted = new RegExp(`\\{"receipt":"${receipt}","footer":"${footer}"\\}`);
    return untilShown(
      "curl",
      wanted,
      (command) => `${command.replace("receipt-1", receipt)} --silent --max-time 10`,
    );
  };
  const step = stepsOf(t);

  await step("head office starts", async (t) => {
    await type("fleet init");
    t.match(await type("server/install.sh"), "are running");
    await type("site create");
    await type("fleet collect", (command) => `systemd-run --same-dir sh -c '${command}'`);
    await appendFile(office.pathOf(`${FLEET}/fleet.yaml`), blocks("yaml").join(""));
  });

  await step("three boxes set themselves up from their cards", async (t) => {
    for (const box of boxes) {
      await card.insert(office.pathOf(BOOT_PARTITION));
      await type("trivet card");
      await run("mv", ["--no-target-directory", office.pathOf(BOOT_PARTITION), box.pathOf("boot/card")]);
    }
    await Promise.all(boxes.map((box) => plugIn(machines, box)));
    await untilShown("fleet status", /^0421 +ok +applied +- +- +3 /m);
    for (const box of boxes) {
      const folder = box.pathOf("boot/card/trivet");
      const isSetUp = async () => (await readFile(join(folder, "status.txt"), "utf8")).startsWith("OK");
      await eventually("the status file says OK", isSetUp, WAIT_MS, POLL_MS);
      t.strictSame(
        await readdir(folder),
        ["README.txt", "card.json", "status.txt"],
        "no secret is left on the card",
      );
    }
  });

  const till = await readFile(projectPath("examples/till.yaml"), "utf8");
  await step("the till is installed, and sells", async (t) => {
    await writeFile(office.pathOf(`${FLEET}/till/till.yaml`), till);
    await type("fleet publish");
    t.match(await type("app deploy"), "All sites are updated.");
    await sell("Thank you!");
  });

  await step("the till sells while each box in turn has no power", async (t) => {
    for (const box of boxes) {
      await cutPower(machines, box);
      t.ok(await sell("Thank you!"), box.name);
      await plugIn(machines, box);
      await untilShown("fleet status", /^0421 +ok +applied +[\d-]+T[\d:]+Z +- +3 /m);
    }
  });

  await step("the till takes an update", async (t) => {
    const [, before = "", after = ""] = /^-(.*)\n\+(.*)$/m.exec(blocks("diff").join("")) ?? [];
    await writeFile(office.pathOf(`${FLEET}/till/till.yaml`), till.replace(before.trim(), after.trim()));
    t.match(await type("app deploy"), "All sites are updated.");
    await sell("See you soon!");
    t.match(await type("app rollback"), "All sites are updated.");
    await sell("Thank you!");
  });

  await step("head office gets every sale", async (t) => {
    const receipts = await eventually(
      "all sales arrive",
      async () => {
        const text = await office.run("sh", "-c", `${SHELL}; ${QUERY}`);
        const found = new Set(text.match(/receipt-\d+/g));
        if (found.size >= sales) t.comment(text);
        return found.size >= sales && [...found];
      },
      WAIT_MS,
    );
    t.strictSame(receipts.sort(), Array.from({ length: sales }, (_, nth) => `receipt-${nth + 1}`).sort());
    t.strictSame([...typed].sort(), COMMANDS.toSorted(), "this test has run every command");
    t.ok(COMMANDS.length <= 10, `there are ${COMMANDS.length}`);
  });
});
