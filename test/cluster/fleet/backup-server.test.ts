import { execFile, spawn } from "node:child_process";
import { createHash, randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdir, readdir, readFile, stat, utimes, writeFile } from "node:fs/promises";
import type { ClientRequest } from "node:http";
import { request } from "node:https";
import { join } from "node:path";
import { promisify } from "node:util";
import { type Test, t } from "tap";
import { UNIT_MS } from "../../../agent/core/config/duration.ts";
import { PRUNE_ARGUMENTS } from "../../../agent/desk/backups/prune-timer.ts";
import { listFiles } from "../../../agent/protocol/backups/repository-files.ts";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import { BackupClient } from "../../harness/fleet/backup-client.ts";
import { Office } from "../../harness/fleet/desk.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { parameter } from "../../harness/parameter.ts";
import { needPrograms, needRoot, pathOf } from "../../harness/programs.ts";
import { readTree } from "../../harness/read-tree.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

needPrograms("restic", "rclone");

const run = promisify(execFile);
const MB = 1_000_000;
const JUNK = "junk".repeat(100);
const hashOf = (body: string | Buffer): string => createHash("sha256").update(body).digest("hex");

/** Speaks HTTP to the fleet's server with one login, as an attacker would. */
async function loginAt(office: Office, user: string, password?: string) {
  const { registry, authorities: ca } = JSON.parse(await office.read("fleet.json"));
  const auth = `${user}:${password ?? JSON.parse(await office.read(`secrets/${user}.site`)).password}`;
  const start = (method: string, path: string, bytes: number): ClientRequest =>
    request(registry, { method, path, auth, ca, agent: false, headers: { "content-length": bytes } });
  const send = async (method: string, path: string, body: string | Buffer = ""): Promise<number> => {
    const [response] = await once(start(method, path, body.length).end(body), "response");
    return response.resume().statusCode;
  };
  const add = (directory: string, body: string | Buffer) =>
    send("POST", `${directory}/${hashOf(body)}`, body);
  return { start, send, add };
}

async function openSite(office: Office, name: string) {
  const client = await BackupClient.of(office, name);
  const url = `/backups/${name}/${client.open.id}`;
  return { client, url, directory: office.path(`server${url}`), ...(await loginAt(office, name)) };
}

async function openOffice(t: Test, ...sites: readonly string[]): Promise<Office> {
  const office = await Office.open(t, ...sites);
  await office.server.startRegistry();
  return office;
}

/** Makes it look as if everything in a repository had arrived earlier. */
async function age(directory: string, byMs: number): Promise<void> {
  for (const name of await readdir(directory, { recursive: true })) {
    const arrived = new Date(Math.max(0, (await stat(join(directory, name))).mtimeMs - byMs));
    await utimes(join(directory, name), arrived, arrived);
  }
}

async function backdateTheft(office: Office, byMs: number): Promise<void> {
  const file = JSON.parse(await office.read("secrets/0421.site"));
  file.backups.keys[1].stolenMs -= byMs;
  await office.write({ "secrets/0421.site": JSON.stringify(file) });
}

t.test("a site can add to its own backups, and do nothing else", async (t) => {
  const office = await openOffice(t, "0421", "0007");
  const own = await openSite(office, "0421");
  const other = await openSite(office, "0007");
  t.strictSame(await own.client.list(), []);
  await own.client.backUp("first");
  const [backup] = await own.client.list();
  const before = await readTree(office.path("server/backups"));
  const [pack = ""] = (await readdir(join(own.directory, "data"), { recursive: true })).filter((name) =>
    name.includes("/"),
  );
  const files = ["config", `data/${pack.slice(3)}`];
  for (const type of ["index", "keys", "snapshots"])
    files.push(`${type}/${await readdir(join(own.directory, type))}`);

  for (const file of files) {
    const path = `${own.url}/${file}`;
    t.equal(await own.send("GET", path), 200, file);
    t.equal(await own.send("DELETE", path), 403);
    t.equal(await own.send("PUT", path, JUNK), 403);
    t.equal(await own.send("POST", path, JUNK), file === "config" ? 403 : 400);
  }
  t.equal(await own.add(`${own.url}/snapshots`, "tiny"), 400, "restic would crash on it");
  await age(own.directory, UNIT_MS.h);
  t.equal(await own.send("POST", `${own.url}/?create=true`), 200);
  t.equal(await own.add(`${own.url}/keys`, JUNK), 403, "a second key would lock restic out");
  t.equal(await own.add("/backups/0421/abcd/data", JUNK), 403, "another repository would have another quota");
  t.equal(await own.send("DELETE", `${own.url}/locks/../config`), 403);
  t.equal(await own.send("DELETE", `${own.url}/locks/%2e%2e%2fconfig`), 403);
  t.equal(await other.send("GET", `${other.url}/../../0421/${own.client.open.id}/config`), 403);
  t.equal(await other.send("GET", `/v2/..${own.url}/config`), 403);

  const strangers = { "0007": other };
  for (const user of ["collector", "rollout"])
    Object.assign(strangers, {
      [user]: await loginAt(office, user, (await office.read(`secrets/${user}.password`)).trim()),
    });
  for (const [user, { send, add }] of Object.entries(strangers)) {
    const statuses = [
      await send("GET", `${own.url}/snapshots/`),
      await send("GET", `${own.url}/config`),
      await send("DELETE", `${own.url}/config`),
      await add(`${own.url}/locks`, JUNK),
    ];
    t.strictSame(statuses, [403, 403, 403, 403], user);
  }
  t.equal(await (await loginAt(office, "operator", "guess")).send("DELETE", `${own.url}/config`), 401);
  t.strictSame(await readTree(office.path("server/backups")), before);

  await t.test("its repository and its key outlast a new login and a new CA", async (t) => {
    await office.run("site rekey 0421");
    await office.run("fleet rekey ca");
    await office.reloadBroker();
    await office.server.stopRegistry();
    await t.rejects(own.client.list(), /The backup server .* is unreachable/);
    await office.server.startRegistry();
    await t.rejects(own.client.list(), /refuses the login \(HTTP 401\)/);
    t.equal(await (await BackupClient.of(office, "0421")).restore(backup), "first");
  });

  await t.test("a power cut while a repository is created is no dead end", async (t) => {
    t.equal(await other.add(`${other.url}/keys`, JUNK), 200);
    // The server still waits for this key's config, so the backup must wait too.
    await age(other.directory, 50_000);
    await other.client.backUp("later");
    t.equal(await office.run("backup check 0007"), "0007: 1 backup, no damage\n");
  });

  await t.test("the check finds each backup that a restore would refuse", async (t) => {
    for (const name of ["edited", "edited again"])
      await other.client.backUp(name, Date.now(), "CREATE TABLE t (a UNIQUE ON CONFLICT ROLLBACK)");
    t.match(await office.try("backup check 0007"), {
      code: 1,
      stderr: /(?:The backup of \S+ cannot be restored.*ROLLBACK is not supported.*?){2}/s,
    });
  });
});

t.test("pruning goes by arrival, and makes room in a quota that is used up", async (t) => {
  const office = await openOffice(t, "0421", "0007");
  const { client, url, directory, add } = await openSite(office, "0421");
  // Each backup claims another year. They arrive within minutes, five days ago.
  for (const year of [2040, 2001, 2050]) await client.backUp(`${year}`, Date.UTC(year, 0));
  const firstMs = Date.now() - (Date.now() % UNIT_MS.d) - 5 * UNIT_MS.d;
  for (const [nth, { id }] of (await client.list()).toReversed().entries())
    await utimes(join(directory, "snapshots", id), new Date(), new Date(firstMs + nth * UNIT_MS.m));
  await client.backUp("today", Date.UTC(1999, 0));

  const file = JSON.parse(await office.read("server/backups.json"));
  file.sites["0421"].quotaGb = 0.02;
  await office.write({ "server/backups.json": JSON.stringify(file) });
  await office.reloadBroker();
  const flood = async (bytes: number) =>
    (await Promise.all(Array.from({ length: 12 }, () => add(`${url}/data`, randomBytes(bytes))))).filter(
      (status) => status === 200,
    ).length;
  t.ok((await flood(3 * MB)) <= 6, "concurrent uploads do not exceed the quota");
  while ((await add(`${url}/data`, randomBytes(MB))) === 200);
  t.ok((await flood(99)) + (await flood(99)) < 16, "nor do tiny files");
  await t.rejects(client.backUp("more"), /no room in this site's quota/);
  await (await BackupClient.of(office, "0007")).backUp("another site has its own quota");

  await writeFile(join(directory, "locks", hashOf(JUNK)), JUNK);
  t.match(await office.try("backup prune"), {
    code: 1,
    stdout: "0007: removed 0 backups, kept 1\n",
    stderr: /0421: A backup is running/,
  });
  await age(join(directory, "locks"), UNIT_MS.h);
  t.equal(await office.run("backup prune 0421"), "0421: removed 2 backups, kept 2\n");
  await client.backUp("more");
  const [, today, first] = await client.list();
  t.strictSame([await client.restore(today), await client.restore(first)], ["today", "2040"]);
});

t.test("daily backups never reach the quota while the timer's command runs", async (t) => {
  const office = await openOffice(t, "0421");
  const { client, url, directory, send } = await openSite(office, "0421");
  const days = parameter("DAYS", 5);
  // Without pruning, this is full after 75 days: each day takes 1.2 MB, and a backup needs 16 MiB of room.
  const file = JSON.parse(await office.read("server/backups.json"));
  await office.write({
    "server/backups.json": JSON.stringify({ ...file, quotaGb: (17 + 75 * 1.2) / 1_000 }),
  });
  await office.reloadBroker();
  const unprunedDays = async () => {
    const { unprunedMs } = await listFiles(client.open.access, "locks", AbortSignal.timeout(DEADLINE_MS));
    return Math.round(Number(unprunedMs) / UNIT_MS.d);
  };
  const outputs: string[] = [];
  const dated = new Set<string>();
  for (let day = 0; day < days; day++) {
    await client.backUp(randomBytes(MB));
    // Retention counts from the last arrival, so it sees a year pass if the backups arrive a day apart.
    const arrived = new Date(Date.UTC(2024, 0, 1 + day));
    for (const name of new Set(await readdir(join(directory, "snapshots"))).difference(dated)) {
      await utimes(join(directory, "snapshots", name), arrived, arrived);
      dated.add(name);
    }
    outputs.push(await office.run(PRUNE_ARGUMENTS.join(" ")));
    const earlier = new Date((await stat(`${directory}.pruned`)).mtimeMs - UNIT_MS.d);
    await utimes(`${directory}.pruned`, earlier, earlier);
    t.ok((await unprunedDays()) <= 3, `day ${day}`);
  }
  t.strictSame(outputs.slice(2, 5), [
    "0421: not due\n",
    "0421: removed 0 backups, kept 4\n",
    "0421: not due\n",
  ]);
  t.equal(await send("POST", `${url}/pruned`), 403, "a site cannot hide that nothing prunes");
  t.comment(`${(await client.list()).length} backups are left after ${days} days.`);
});

t.test("a theft closes the repository, and what the thief has added does no harm", async (t) => {
  const office = await openOffice(t, "0421");
  const thief = await openSite(office, "0421");
  await thief.client.backUp("before");
  await age(thief.directory, 2 * UNIT_MS.h);
  await thief.client.backUp("forged", Date.now() - UNIT_MS.d);
  // Head office does not know of the theft yet. An unused pack makes restic replace the indexes.
  await thief.client.backUp(randomBytes(MB));
  const operator = await loginAt(office, "operator", (await office.read("secrets/operator.password")).trim());
  t.equal(await operator.send("DELETE", `${thief.url}/snapshots/${(await thief.client.list())[0]?.id}`), 200);
  await office.run("backup prune");
  for (const type of ["index", "snapshots", "data"])
    t.equal(await thief.add(`${thief.url}/${type}`, JUNK), 200);
  t.match(await office.try("backup prune"), { code: 1, stderr: /fails its check/ });
  t.equal(await thief.add(`${thief.url}/locks`, JUNK), 200);

  await office.run(`site rekey 0421 --stolen card --since 1h --keep ${"a".repeat(32)} --yes`);
  await office.reloadBroker();
  t.equal(await thief.send("GET", `${thief.url}/config`), 401);
  const site = await openSite(office, "0421");
  t.equal(await site.add(`${thief.url}/data`, randomBytes(99)), 403, "the new login can only read it");
  t.not(site.client.open.access.password, thief.client.open.access.password);
  await site.client.backUp("after");
  const backups = await site.client.list();
  t.strictSame(
    backups.map(({ isSuspect }) => isSuspect),
    [false, false, true],
  );
  t.equal(await site.client.restore(backups[1]), "before");
  t.equal(await office.run("backup check"), "0421: 2 backups, no damage\n");
  t.match(
    await office.run("--site 0421 backup list"),
    /database\n.*database \(suspect\)\n.*database\n/,
    "without any box",
  );

  await t.test("the closed repository is removed after a year", async (t) => {
    t.equal(await office.run("backup prune"), "0421: removed 0 backups, kept 3\n");
    await backdateTheft(office, 400 * UNIT_MS.d);
    await age(thief.directory, 400 * UNIT_MS.d);
    t.equal(await office.run("backup prune"), "0421: removed 2 backups, kept 1\n");
    t.strictSame(await readTree(thief.directory), {});
  });
});

t.test("a crash or a full disk of the server loses nothing", async (t) => {
  needRoot();
  const office = await Office.open(t, "0421");
  const disk = office.path("server/backups");
  await mkdir(disk);
  await run("mount", ["-t", "tmpfs", "-o", "size=40m", "tmpfs", disk]);
  t.teardown(() => run("umount", ["--lazy", disk]));
  await office.server.startRegistry();
  const { client, url, directory, start, add } = await openSite(office, "0421");
  await client.backUp("before");
  const before = await readTree(disk);
  const pack = randomBytes(4 * MB);
  const uploadHalf = async (): Promise<ClientRequest> => {
    const upload = start("POST", `${url}/data/${hashOf(pack)}`, pack.length).on("error", () => undefined);
    upload.write(pack.subarray(0, 2 * MB));
    await until(
      "the upload has begun",
      DEADLINE_MS,
      async () => (await readdir(join(disk, ".incoming")))[0] ?? null,
    );
    return upload;
  };

  await uploadHalf();
  await office.server.stopRegistry();
  await office.server.startRegistry();
  t.strictSame(await readTree(disk), before, "after kill -9");

  const upload = await uploadHalf();
  await t.rejects(writeFile(join(disk, "filler"), Buffer.alloc(50 * MB)), { code: "ENOSPC" });
  const [response] = await once(upload.end(pack.subarray(2 * MB)), "response");
  t.equal(response.resume().statusCode, 507);
  t.equal(await add(`${url}/data`, pack), 507);
  await t.rejects(client.backUp("during"), /has a full disk/);
  t.equal(await client.restore((await client.list())[0]), "before");
  await run("rm", [join(disk, "filler")]);
  t.strictSame(await readTree(disk), before, "after a full disk");

  await client.backUp("after");
  t.equal(await office.run("backup check"), "0421: 2 backups, no damage\n");
  const name = (await readdir(join(directory, "data"), { recursive: true })).find((each) =>
    each.includes("/"),
  );
  const path = join(directory, "data", `${name}`);
  await writeFile(path, (await readFile(path)).fill(0, 20, 30));
  t.match(await office.try("backup check"), { code: 1, stderr: /fails its check/ }, "check finds rot");
});

t.test("on S3, the desk checks and prunes with a login of its own", async (t) => {
  const office = await Office.openEmpty(t);
  const [port = 0] = await freePorts(1);
  await mkdir(office.path("s3/bucket"), { recursive: true });
  const startRclone = async () => {
    const serve = [pathOf("rclone"), "serve", "s3", office.path("s3"), `--addr=127.0.0.1:${port}`];
    // rclone can deadlock while it removes an empty directory.
    const flags = ["--auth-key=shop,se/cret", "--auth-key=desk,open", "--no-cleanup"];
    const [program = "", ...args] = [...KILL_WITH_PARENT, ...serve, ...flags];
    const child = spawn(program, args, { stdio: "ignore" });
    t.teardown(() => void child.kill("SIGKILL"));
    await until("rclone listens", DEADLINE_MS, () => fetch(`http://127.0.0.1:${port}`).catch(() => null));
    return child;
  };
  const rclone = await startRclone();
  await office.run("fleet init shop --broker mqtt://127.0.0.1:1");
  await office.run("site create 0421");
  const urlFor = (login: string): string => `http://${login}@127.0.0.1:${port}/bucket/shop`;

  const wrong = await BackupClient.of(office, "0421", urlFor("shop:guess"));
  await t.rejects(wrong.backUp("never"), /refuses the login \(HTTP 403, SignatureDoesNotMatch\)/);
  const client = await BackupClient.of(office, "0421", urlFor("shop:se%2Fcret"));
  for (const contents of ["first", "second"]) await client.backUp(contents);
  const firstMs = Date.now() - (Date.now() % UNIT_MS.d) - 5 * UNIT_MS.d;
  const snapshots = office.path(`s3/bucket/shop/0421/${client.open.id}/snapshots`);
  for (const [nth, { id }] of (await client.list()).toReversed().entries())
    await utimes(join(snapshots, id), new Date(), new Date(firstMs + nth * UNIT_MS.m));
  // rclone caches the times.
  rclone.kill("SIGKILL");
  await once(rclone, "exit");
  await startRclone();
  await client.backUp("third");

  t.match(await office.try("backup prune"), { code: 1, stderr: /Create secrets\/backup-to.url/ });
  await office.write({ "secrets/backup-to.url": `${urlFor("desk:open")}\n` });
  t.equal(await office.run("backup prune"), "0421: removed 1 backup, kept 2\n");
  t.equal(await office.run("backup check"), "0421: 2 backups, no damage\n");
  t.equal(await client.restore((await client.list())[1]), "first");

  await t.test("a closed repository is removed after a year", async (t) => {
    await office.run(`site rekey 0421 --stolen card --since 1h --keep ${"a".repeat(32)} --yes`);
    await backdateTheft(office, 400 * UNIT_MS.d);
    t.equal(await office.run("backup prune"), "0421: removed 2 backups, kept 0\n");
    t.strictSame(await readTree(office.path("s3")), {});
  });
});
