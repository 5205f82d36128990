import { spawn } from "node:child_process";
import { copyFile, mkdir, readdir, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { type Test, t } from "tap";
import { hashAccessToken } from "../../../agent/core/security/access-tokens.ts";
import { formatBackupTime } from "../../../agent/protocol/backups/backup.ts";
import { BACKUP_OPERATIONS } from "../../../docs/generate/api/backup-operations.ts";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { newDirectory } from "../../harness/bundle.ts";
import { connectDevice } from "../../harness/clients/mqtt-site.ts";
import { run } from "../../harness/fleet/company.ts";
import { Office, WAIT_MS } from "../../harness/fleet/desk.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { operate } from "../../harness/key-cluster.ts";
import { assertDescribed } from "../../harness/openapi.ts";
import { needPrograms, pathOf, RELEASED_BUNDLE } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

needPrograms("restic", "sqlite3", "tinyproxy");

const PASSWORD = "a password of some length";

function start(t: Test, ...command: readonly string[]): void {
  const [program = "", ...args] = [...KILL_WITH_PARENT, ...command];
  const child = spawn(program, args, { stdio: "ignore" });
  t.teardown(() => void child.kill("SIGKILL"));
}

async function listBackups({ url }: AgentProcess): Promise<{ id: string }[]> {
  return ((await (await fetch(`${url}/backups`)).json()) as { backups: { id: string }[] }).backups;
}

t.test("backups on S3", async (t) => {
  const desk = t.testdir();
  const [port = 0, proxyPort = 0] = await freePorts(2);
  await mkdir(join(desk, "s3", "bucket"), { recursive: true });
  // rclone can deadlock while it removes an empty directory.
  const listen = ["--addr", `127.0.0.1:${port}`, "--auth-key", "shop,se/cret", "--no-cleanup"];
  start(t, pathOf("rclone"), "serve", "s3", join(desk, "s3"), ...listen);
  await until("rclone listens", DEADLINE_MS, () => fetch(`http://127.0.0.1:${port}`).catch(() => null));
  const urlWith = (secret: string) =>
    `http://shop:${encodeURIComponent(secret)}@127.0.0.1:${port}/bucket/own`;
  const open = async (...flags: readonly string[]) => {
    const cluster = await TestCluster.start(1, flags);
    t.teardown(() => cluster.end());
    return cluster.untilLed();
  };
  const flags = ["--backup-to", urlWith("se/cret"), "--backup-password", PASSWORD];
  const resticEnvironment = (prefix: string) => ({
    PATH: process.env["PATH"],
    RESTIC_PASSWORD: PASSWORD,
    RESTIC_REPOSITORY: join(desk, "s3/bucket", prefix),
  });
  // These two need a minute before they report anything.
  const refused = await open(...flags, "--backup-to", urlWith("wrong"), "--backup-interval", "60");
  const keyless = await open("--backup-to", urlWith("se/cret"));

  await t.test("a site outside a fleet is restored on an empty box, or with restic alone", async (t) => {
    const shop = await open(...flags);
    await shop.execute(["CREATE TABLE sale (what)", "INSERT INTO sale VALUES ('tea'), (randomblob(900000))"]);
    const [time = ""] = /^\S+Z/m.exec(await operate(shop, "backup", "create")) ?? [];
    t.notMatch(shop.lines.join(), /cret|some length/, "no secret is logged");
    const env = resticEnvironment("own");
    const script =
      "restic --no-cache --no-lock dump latest /database/app.db > plain.db && sqlite3 plain.db 'SELECT count(*) FROM sale'";
    t.equal((await run("sh", ["-c", script], { cwd: desk, env })).stdout, "2\n");

    const empty = await open(...flags);
    const headersOf = async (role: string) => {
      const { token } = (await empty.administer(`/cluster/access?name=${role}&role=${role}`)) as {
        token?: string;
      };
      return { authorization: `Bearer ${token}` };
    };
    const admin = await headersOf("admin");
    const writer = await headersOf("writer");
    t.match(await operate(empty, "restore", time), /^Restored the backup of .*: 2 rows/);
    t.strictSame(await empty.rows("SELECT length(what) FROM sale"), [[3], [900_000]]);
    for (const { route } of BACKUP_OPERATIONS) {
      const [method = "", path = ""] = route.split(" ");
      const url = `${empty.url}${path}?time=${time}&backup=false`;
      if (method === "POST") t.equal((await fetch(url, { method, headers: writer })).status, 403, route);
      const response = await fetch(url, { method, headers: admin });
      t.equal(response.status, 200, route);
      assertDescribed(route, 200, "application/json", await response.text());
    }
  });

  await t.test("a till sells through restores, and no sale is lost", async (t) => {
    const cluster = await TestCluster.start(3, [...flags, "--backup-to", `${urlWith("se/cret")}-till`]);
    t.teardown(() => cluster.end());
    const leader = await cluster.untilLed();
    const [follower = leader] = cluster.agents.filter((agent) => agent !== leader);
    await leader.execute(["CREATE TABLE sale (id INTEGER PRIMARY KEY)"]);
    const [time = ""] = /^\S+Z/m.exec(await operate(leader, "backup", "create")) ?? [];
    const file = join(desk, "empty.db");
    await operate(leader, "backup", "create", file);
    const sold = new Set<unknown>();
    const closing = new AbortController();
    t.teardown(() => closing.abort());
    const selling = (async () => {
      for (let id = 1; !closing.signal.aborted; id++) {
        const { results } = await leader.execute([["INSERT INTO sale VALUES (?)", id]]);
        if (results?.[0]?.rows_affected === 1) sold.add(id);
      }
    })();
    const saved = new Set<unknown>();
    const readFrom = (path: string) => {
      using database = new DatabaseSync(path);
      for (const { id } of database.prepare("SELECT id FROM sale").all()) saved.add(id);
    };
    const readBackup = async (id: string) => {
      const script = `restic --no-cache --no-lock dump ${id} /database/app.db > ${id}.db`;
      await run("sh", ["-c", script], { cwd: desk, env: resticEnvironment("own-till") });
      readFrom(join(desk, `${id}.db`));
    };

    for (const box of [leader, follower, leader, follower, leader]) {
      const { previous } = JSON.parse(await operate(box, "restore", time, "--json"));
      t.equal(previous.isReplaced, true, "pruning will know this backup");
      await readBackup(previous.id);
    }
    readFrom(JSON.parse(await operate(follower, "restore", file, "--json")).replaced);

    for (let round = 0; round < 3; round++) {
      const desks = [leader, follower].map((box) => ({ box, directory: newDirectory("restore") }));
      const results = await Promise.allSettled(
        desks.map(async ({ box, directory }) => {
          await copyFile(file, join(directory, "empty.db"));
          await operate(box, "restore", join(directory, "empty.db"));
        }),
      );
      t.ok(
        results.some(({ status }) => status === "fulfilled"),
        "of two restores at once, at least one is done",
      );
      for (const { directory } of desks)
        for (const name of await readdir(directory)) readFrom(join(directory, name));
    }

    const boot = {
      method: "POST",
      body: await readFile(file),
      headers: leader.adminHeaders("POST", "/boot?keep"),
    };
    t.equal((await fetch(`${leader.url}/boot?keep`, boot)).status, 200, "as if the command had then died");
    await operate(follower, "backup", "create", "--replaced", join(desk, "left.db"));
    readFrom(join(desk, "left.db"));

    // The box dies after the load. Another one uploads what was replaced.
    const copiesOn = async ({ directory }: AgentProcess) =>
      (await readdir(join(directory, "replaced"), { recursive: true }).catch(() => [])).filter((name) =>
        name.endsWith("sql.db"),
      );
    const untilNoCopies = () =>
      until("the copies are deleted", DEADLINE_MS, async () => (await copiesOn(leader)).length === 0 || null);
    await untilNoCopies();
    const known = new Set((await listBackups(leader)).map(({ id }) => id));
    const interrupted = operate(follower, "restore", time).catch(String);
    await until("the load", DEADLINE_MS, async () => (await copiesOn(leader))[0] ?? null);
    await follower.kill();
    await interrupted;
    await untilNoCopies();
    for (const { id } of await listBackups(leader)) if (!known.has(id)) await readBackup(id);

    closing.abort();
    await selling;
    // The leadership may have moved, so the box's own replica may be behind.
    const { results } = await leader.query("SELECT id FROM sale", "linearizable");
    for (const [id] of results?.[0]?.values ?? []) saved.add(id);
    t.ok(sold.size > 7, `${sold.size} sales`);
    t.strictSame([...sold.difference(saved)], []);
  });

  await t.test(
    "a rebuild brings back objects, retained messages and the tokens that are still valid",
    async (t) => {
      const openBox = async () => {
        const [mqtt = 0] = await freePorts(1);
        const own = ["--backup-to", `${urlWith("se/cret")}-rebuilt`, "--device-mqtt", `127.0.0.1:${mqtt}`];
        return Object.assign(await open(...flags, ...own), { mqtt });
      };
      const tokensOf = async (box: AgentProcess) =>
        (await operate(box, "token", "list")).match(/^(kept|early|late)\b/gm)?.sort();
      const revoke = async (box: AgentProcess, name: string) => {
        const list = async () => (await listBackups(box)).length;
        await operate(box, "backup", "create");
        const before = await list();
        await operate(box, "token", "revoke", name);
        await until("a backup follows by itself", DEADLINE_MS, async () => (await list()) > before || null);
      };
      const lost = await openBox();
      const create = async (name: string) =>
        (await lost.administer(`/cluster/access?name=${name}&role=reader`)) as { token?: string };
      const { token = "" } = await create("kept");
      for (const name of ["early", "late"]) await create(name);
      await fetch(`${lost.url}/objects/till/north/3`, { method: "PUT", body: "open" });
      const fridge = await connectDevice(t, lost.mqtt);
      for (const topic of ["fridge/1", "fridge/2"])
        await fridge.publishAsync(topic, "old", { qos: 1, retain: true });
      const [time = ""] = /^\S+Z/m.exec(await operate(lost, "backup", "create")) ?? [];

      const file = join(desk, "whole.db");
      await operate(lost, "backup", "create", file);
      const asReader = await fetch(`${lost.url}/db/backup`, {
        headers: { authorization: `Bearer ${token}` },
      });
      const readers = Buffer.from(await asReader.arrayBuffer());
      t.ok((await readFile(file)).includes(hashAccessToken(token)), "an admin's file has the tokens");
      t.ok(readers.includes("north"), "a reader's has the objects");
      t.notOk(readers.includes(hashAccessToken(token)), "but no hash");

      await revoke(lost, "early");
      t.match(await operate(lost, "restore", file, "--all", "--no-backup"), /no access tokens/);
      await lost.kill();

      const rebuilt = await openBox();
      const device = await connectDevice(t, rebuilt.mqtt);
      await device.publishAsync("fridge/2", "new", { qos: 1, retain: true });
      t.match(await operate(rebuilt, "restore", time, "--all"), /Restored 1 object, 1 retained message and/);
      t.strictSame(await tokensOf(rebuilt), ["kept", "late"]);
      const object = await fetch(`${rebuilt.url}/objects/till/north/3`, {
        headers: { authorization: `Bearer ${token}` },
      });
      t.equal(await object.text(), "open");
      await device.subscribeAsync("fridge/#");
      await until("the retained messages", DEADLINE_MS, async () => device.inbox.length >= 2 || null);
      t.strictSame(device.inbox.toSorted(), ["fridge/1=old", "fridge/2=new"]);

      await revoke(rebuilt, "late");
      await operate(rebuilt, "restore", time, "--all", "--no-backup");
      t.strictSame(await tokensOf(rebuilt), ["kept"], "not after a second restore");
      await rebuilt.kill();
      const third = await openBox();
      await operate(third, "restore", time, "--all", "--no-backup");
      t.strictSame(await tokensOf(third), ["kept"], "nor after a second rebuild");
    },
  );

  await t.test("a site of two releases restores what the older one has backed up", async (t) => {
    const cluster = await TestCluster.start(3, [...flags, "--backup-to", `${urlWith("se/cret")}-mixed`], {
      bundle: RELEASED_BUNDLE,
    });
    t.teardown(() => cluster.end());
    const old = await cluster.untilLed();
    // 0.1.0 lets a change result in a schema that it refuses as a statement.
    for (const sql of [
      "CREATE TABLE sale (what)",
      "CREATE TABLE p (id INTEGER PRIMARY KEY, a)",
      "CREATE INDEX i ON p (a)",
      "CREATE TABLE c (p REFERENCES p (id), b DEFAULT 'pragma_page_count')",
      "CREATE TRIGGER t AFTER INSERT ON c BEGIN INSERT INTO p (a) VALUES (new.b); END",
      "CREATE VIEW v AS SELECT a FROM p",
      "ALTER TABLE p RENAME TO total_changes",
      "ALTER TABLE total_changes RENAME COLUMN a TO 'pragma_x'",
      "ALTER TABLE c ADD COLUMN d CHECK (d IN (1, 2))",
      "INSERT INTO c (d) VALUES (1)",
    ])
      t.equal((await old.execute([sql])).results?.[0]?.error, undefined, sql);
    const backUp = async (box: AgentProcess) =>
      /^\S+Z/m.exec(await operate(box, "backup", "create"))?.[0] ?? "";
    const oldTime = await backUp(old);
    const oldFile = join(desk, "old.db");
    await operate(old, "backup", "create", oldFile);

    const [upgraded = old] = cluster.agents.filter((agent) => agent !== old);
    await upgraded.upgrade();
    await cluster.untilLed();
    const expectOnAll = async (sql: string, rows: unknown) => {
      await cluster.untilEqual();
      for (const box of cluster.agents)
        t.strictSame((await box.query(sql, "none")).results?.[0]?.values ?? [], rows, `${box.name}: ${sql}`);
    };
    await old.execute(["INSERT INTO sale VALUES ('tea')"]);
    const { previous } = JSON.parse(await operate(upgraded, "restore", oldTime, "--json"));
    await expectOnAll("SELECT * FROM sale", []);
    await expectOnAll("SELECT * FROM v", [["pragma_page_count"]]);
    await operate(upgraded, "restore", formatBackupTime(previous.arrivedMs), "--no-backup");
    await expectOnAll("SELECT * FROM sale", [["tea"]]);
    const dump = await operate(upgraded, "backup", "create", "--sql", "-");
    await operate(upgraded, "restore", oldFile, "--all");
    await expectOnAll("SELECT (SELECT count(*) FROM sale), * FROM v", [[0, "pragma_page_count"]]);

    const empty = await open();
    t.match(await runTrivet(["sql", "--api", empty.url], { input: dump }), { code: 0 });
    t.strictSame(await empty.rows("SELECT * FROM v, sale"), [["pragma_page_count", "tea"]]);

    // Until all boxes are upgraded, none of them adds a row without its parent.
    const orphan = dump.replace(
      /(?<=verbatim=ON;\n).*/s,
      "CREATE TABLE o (a REFERENCES gone); INSERT INTO o VALUES (1); COMMIT;",
    );
    t.match(await runTrivet(["sql", "--api", upgraded.url], { input: orphan }), {
      code: 1,
      stderr: /upgrade-delay/,
    });
    await expectOnAll("SELECT name FROM sqlite_schema WHERE name = 'o'", []);

    // The older release restores what the newer one has backed up. It does not accept that schema.
    await old.execute([
      "DROP VIEW v",
      "DROP TABLE c",
      "DROP TABLE total_changes",
      "INSERT INTO sale VALUES ('jam')",
    ]);
    await fetch(`${old.url}/objects/till/north/3`, { method: "PUT", body: "open" });
    const undone = JSON.parse(await operate(upgraded, "restore", oldTime, "--json")).previous;
    await operate(old, "restore", formatBackupTime(undone.arrivedMs), "--all");
    await expectOnAll("SELECT * FROM sale", [["jam"]]);
    t.notMatch(cluster.agents.flatMap(({ lines }) => lines).join("\n"), /differ|diverge/i);
  });

  await t.test("a full-text index that 0.1.0 has let take a reserved name is restored", async (t) => {
    const own = [...flags, "--backup-to", `${urlWith("se/cret")}-reserved`];
    const cluster = await TestCluster.start(1, own, { bundle: RELEASED_BUNDLE });
    t.teardown(() => cluster.end());
    const box = await cluster.untilLed();
    await box.execute(["CREATE VIRTUAL TABLE _trivet USING fts5 (a)", "INSERT INTO _trivet VALUES ('tea')"]);
    const file = join(desk, "reserved.db");
    await operate(box, "backup", "create", file);
    for (const release of ["0.1.0", "this one"]) {
      const [time = ""] = /^\S+Z/m.exec(await operate(box, "backup", "create")) ?? [];
      if (release === "0.1.0") await box.upgrade().then(() => cluster.untilLed());
      await operate(box, "restore", time, "--no-backup");
      t.strictSame(await box.rows("SELECT * FROM trivet_index('tea')"), [["tea"]], release);
    }
    t.match(await operate(box, "restore", file), /^Restored/, "although 0.1.0 has left the index's rows out");
  });

  await t.test("a site in a fleet needs no password, and uses its proxy", async (t) => {
    const config = join(desk, "tinyproxy.conf");
    const log = join(desk, "tinyproxy.log");
    await writeFile(config, `Listen 127.0.0.1\nPort ${proxyPort}\nBasicAuth me open\nLogFile "${log}"\n`);
    start(t, pathOf("tinyproxy"), "-d", "-c", config);
    const readLog = () => readFile(log, "utf8").catch(() => "");
    await until("the proxy listens", DEADLINE_MS, async () => /Accepting connections/.exec(await readLog()));
    const office = await Office.open(t, "0421", `--proxy=http://me:open@127.0.0.1:${proxyPort}`);
    const box = await office.prepareBox("0421", "till", "--boxes=1", "--backup-to", urlWith("se/cret"));
    box.start();
    await office.until("--site 0421 backup list", /MiB +database/);
    t.match(await readLog(), `127.0.0.1:${port}`);
  });

  await t.test("a missing backup is a problem of the site, with its reason", async (t) => {
    await t.rejects(operate(refused, "backup", "create"), /Cannot back up the database: .*403/);
    await t.rejects(operate(keyless, "backup", "create"), /no repository/);
    for (const [box, text] of [
      [refused, /^There is no backup of the database\. .*403/],
      [keyless, /needs `backup-password`/],
    ] as const)
      await until(
        `${text}`,
        WAIT_MS,
        async () =>
          (await box.status()).problems.find(
            (each) => each.id === "a-backup-is-overdue" && text.test(each.text),
          ) ?? null,
      );
  });
});
