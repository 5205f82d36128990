import { execFileSync } from "node:child_process";
import { existsSync, globSync, readFileSync, statSync } from "node:fs";
import { appendFile, chmod, rename, rm, symlink } from "node:fs/promises";
import { t } from "tap";
import { parseEnrolment } from "../../../agent/protocol/documents/enrolment.ts";
import { openSealedValues } from "../../../agent/protocol/documents/fleet-document.ts";
import { openOldOffice } from "../../fixtures/53a7e0c1/open.ts";
import { newDirectory } from "../../harness/bundle.ts";
import { Desk } from "../../harness/fleet/desk.ts";
import { projectPath } from "../../harness/project.ts";

const ACL = "server/mosquitto.acl";
const BROKER_UNIT = "server/systemd/trivet-broker.service";
const KEYS = ["server/ca.crt", "server/tls.crt", "server/tls.key", "secrets/ca.key"];

/** Returns the texts of the files that match, by path. */
function readFiles(desk: Desk, patterns: readonly string[]) {
  const paths = globSync(patterns, { cwd: desk.directory }).filter((path) =>
    statSync(desk.path(path)).isFile(),
  );
  return Object.fromEntries(paths.map((path) => [path, readFileSync(desk.path(path), "latin1")]));
}

async function edit(desk: Desk, path: string, from: string | RegExp, to: string): Promise<void> {
  const text = await desk.read(path);
  if (text.replace(from, to) === text) throw new Error(`${path} lacks ${from}`);
  await desk.write({ [path]: text.replace(from, to) });
}

function openReleasedDesk(): Desk {
  const directory = newDirectory("fleet");
  const archive = projectPath("test/fixtures/fe4f2127/fleet.tar.gz");
  execFileSync("tar", ["--extract", "--no-same-owner", "--file", archive, "--directory", directory, "desk"]);
  return new Desk(`${directory}/desk`);
}

/** Resolves with a new fleet at the address of the one at `desk`. */
async function createTwin(desk: Desk): Promise<Desk> {
  const twin = new Desk(newDirectory("twin"));
  await twin.run(
    `fleet init shop --host ${new URL(JSON.parse(await desk.read("fleet.json")).broker).hostname}`,
  );
  return twin;
}

const FROM_RELEASE = ["server/*.{sh,mjs,conf,yml}", "server/{broker,templates}.json", "server/systemd/*"];

await t.test("server/ of fe4f2127 becomes that of a new fleet, with its own keys and logins", async (t) => {
  const desk = openReleasedDesk();
  const own = [
    ...KEYS,
    ACL,
    "server/mosquitto.passwd",
    "server/backups.json",
    "fleet.{json,yaml}",
    "secrets/*",
  ];
  const before = readFiles(desk, own);
  t.match(await desk.run("fleet upgrade"), /^Upgraded server\/install\.sh, .*run sudo server\/install\.sh/s);
  t.strictSame(readFiles(desk, own), before);
  t.strictSame(readFiles(desk, FROM_RELEASE), readFiles(await createTwin(desk), FROM_RELEASE));
  t.match(await desk.read(BROKER_UNIT), "\nExecStart=/usr/lib/trivet-node/node broker.mjs\n");
  t.ok(statSync(desk.path("server/install.sh")).mode & 0o100, "the script can still be run");
  t.match(await desk.run("fleet upgrade"), /^Nothing was changed\.\n/);
});

await t.test("an edit is merged, and a conflict changes nothing until it is resolved", async (t) => {
  const desk = openReleasedDesk();
  const store = "server/systemd/trivet-backups.service";
  await edit(desk, BROKER_UNIT, "LimitNOFILE=65536", "LimitNOFILE=99999");
  await edit(desk, "server/nginx.conf", "worker_connections 4096", "worker_connections 9999");
  await edit(desk, store, "ExecStart=node ", "ExecStart=node --max-old-space-size=99 ");
  await chmod(desk.path(store), 0o750);
  const live = ["server/*.{sh,mjs,conf,acl}", "server/systemd/*.service"];
  const before = readFiles(desk, live);
  for (const attempt of ["first", "second"]) {
    const stderr = new RegExp(`same lines.* mv ${store}.merge ${store}\\n$`, "s");
    t.match(await desk.try("fleet upgrade"), { code: 1, stderr }, `the ${attempt} attempt`);
  }
  await rm(desk.path(`${store}.merge`));
  t.match(await desk.try("fleet upgrade"), { code: 1, stderr: /same lines/ }, "deleting it resolves nothing");
  t.strictSame(readFiles(desk, live), before);

  await rename(desk.path(`${store}.merge`), desk.path(store));
  t.match(await desk.try("fleet upgrade"), { code: 1, stderr: /still has the markers/ });
  const resolved = "ExecStart=/usr/lib/trivet-node/node --max-old-space-size=99 %d/backups.mjs\n";
  await edit(desk, store, /^<{7} yours\n.*size=99.*\n={7}\n.*trivet-node.*\n>{7} release\n/m, resolved);
  await desk.run("fleet upgrade");
  t.match(await desk.read(store), resolved);
  t.equal(statSync(desk.path(store)).mode & 0o777, 0o750, "a script would still be executable");
  t.match(await desk.read(BROKER_UNIT), /trivet-node\/node broker\.mjs.*LimitNOFILE=99999/s);
  t.match(await desk.read("server/nginx.conf"), "worker_connections 9999");
});

await t.test("a file that was saved on Windows has no edits, and a link stays a link", async (t) => {
  const desk = openReleasedDesk();
  await edit(desk, "server/systemd/trivet-backups.service", /\n/g, "\r\n");
  await edit(desk, "server/install.sh", /^/, "\uFEFF");
  await rename(desk.path(BROKER_UNIT), desk.path("broker.service"));
  await symlink(desk.path("broker.service"), desk.path(BROKER_UNIT));
  await desk.run("fleet upgrade");
  t.strictSame(readFiles(desk, FROM_RELEASE), readFiles(await createTwin(desk), FROM_RELEASE));
  t.equal(await desk.read("broker.service"), await desk.read(BROKER_UNIT));
});

await t.test("a later upgrade starts from the templates that the directory has recorded", async (t) => {
  const desk = new Desk(newDirectory("fleet"));
  await desk.run("fleet init shop --host office.example");
  const fresh = readFiles(desk, [ACL, "server/templates.json", "server/registry.yml"]);
  // Go back to a release that lacked the last user and one file, and that had two others.
  const { "registry.yml": _, ...templates } = JSON.parse(await desk.read("server/templates.json"));
  const lastUser = /user rollout-8\n.*\n/;
  templates["mosquitto.acl"] = templates["mosquitto.acl"].replace(lastUser, "");
  await edit(desk, ACL, lastUser, "");
  await rm(desk.path("server/registry.yml"));
  await desk.write({
    "server/templates.json": JSON.stringify({
      ...templates,
      "plain.conf": "@FLEET@\n",
      "edited.conf": "a\n",
    }),
    "server/plain.conf": "shop\n",
    "server/edited.conf": "b\n",
  });
  t.match(await desk.run("fleet upgrade"), "does not use server/edited.conf");
  t.strictSame(readFiles(desk, Object.keys(fresh)), fresh);
  t.strictSame(readFiles(desk, ["server/{plain,edited}.conf"]), { "server/edited.conf": "b\n" });

  await desk.write({ "server/templates.json": "{" });
  t.match(await desk.try("fleet upgrade"), { code: 2, stderr: /templates\.json is damaged/ });
  await rm(desk.path("server"), { recursive: true });
  t.match(await desk.try("fleet upgrade"), { code: 2, stderr: /Copy server\/ back/ });
});

await t.test("the directory of 53a7e0c1", async (t) => {
  const { desk } = await openOldOffice(t, "SQLite");
  const unseal = async (path: string, site: string, nth = 0) => {
    const sealed = (await desk.read(path)).match(/[A-Za-z0-9+/]{64,}=*/g)?.at(nth);
    return openSealedValues({ sealed }, parseEnrolment(await desk.read(`secrets/${site}.site`)));
  };
  const readHashes = async () => (await desk.read("server/mosquitto.passwd")).match(/(?<=:).*/g);
  const keys = readFiles(desk, KEYS);
  const hashes = await readHashes();
  const document = await desk.read("fleet.yaml");
  await appendFile(desk.path("server/mosquitto.conf"), "log_type all\n");
  await desk.write({ "server/updates/till_1.tvt": "" });

  await t.test("a value whose site file is missing stays, and is reported", async (t) => {
    await rename(desk.path("secrets/0007.site"), desk.path("away"));
    const stdout = /trivet update add FILE.*^fleet\.yaml:13: no site file in secrets\/ opens/ms;
    t.match(await desk.try("fleet upgrade"), { code: 3, stdout });
    t.match(await desk.read("fleet.yaml"), document.split("\n")[12] ?? "a line");
    await rename(desk.path("away"), desk.path("secrets/0007.site"));
  });

  await t.test("each sealed value opens, and nothing else in a document changes", async (t) => {
    t.match(await desk.run("fleet upgrade"), "Run trivet fleet publish fleet.yaml");
    t.equal(await unseal("fleet.yaml", "0421", 0), "4711");
    t.equal(await unseal("fleet.yaml", "0007", 1), "grüße 0815");
    t.equal(await unseal("0421.yaml", "0421"), "token of 0421");
    t.equal(await unseal("0007.yaml", "0007"), "token of 0007", "also one that was only published");
    const withoutValues = (text: string) => text.replace(/sealed: \S+/g, "");
    t.equal(withoutValues(await desk.read("fleet.yaml")), withoutValues(document));
    t.match(await desk.run("fleet upgrade"), /^Nothing was changed\.\n/);
  });

  await t.test("server/ is that of a new fleet, with its own keys, passwords and edit", async (t) => {
    t.strictSame(readFiles(desk, KEYS), keys);
    t.strictSame(new Set(await readHashes()), new Set(hashes));
    const twin = await createTwin(desk);
    await appendFile(twin.path("server/mosquitto.conf"), "log_type all\n");
    t.strictSame(readFiles(desk, FROM_RELEASE), readFiles(twin, FROM_RELEASE));
    t.ok(existsSync(desk.path("server/updates/till_1.tvt")));
  });

  await t.test("the grants keep their signatures, and sites can be enrolled", async (t) => {
    const { grant } = JSON.parse(await desk.read("ana/secrets/operator.grant"));
    const { grants } = JSON.parse(await desk.read("fleet.json"));
    t.strictSame(grants.at(-1).signatures, JSON.parse(grant).signatures);
    t.match(await desk.run("site create 0008"), "Enrolled 0008");
    t.match(await desk.run("site rekey 0007"), "with a new key");
  });
});
