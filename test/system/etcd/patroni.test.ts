import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { chown, mkdtemp, readdir, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { t } from "tap";
import { startEtcdCluster } from "../../harness/etcd/etcd-cluster.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { needPrograms } from "../../harness/programs.ts";
import { until } from "../../harness/until.ts";

needPrograms("patroni", "pg_ctlcluster", "/usr/lib/python3/dist-packages/etcd");

const run = promisify(execFile);
const WAIT_MS = 180_000;
const VERSIONS = "/usr/lib/postgresql";
/** PostgreSQL does not run as root, so root runs it as `nobody`. */
const USER = process.getuid?.() === 0 ? { uid: 65_534, gid: 65_534 } : null;

t.test("Patroni keeps a primary when an agent dies, and replaces a dead one", async (t) => {
  const { cluster, agents, portOf } = await startEtcdCluster(t);
  const bin = join(VERSIONS, (await readdir(VERSIONS)).at(-1) ?? "", "bin");
  const directory = await mkdtemp(join(tmpdir(), "trivet-patroni-"));
  t.teardown(() => rm(directory, { recursive: true, force: true, maxRetries: 10 }));
  if (USER) await chown(directory, USER.uid, USER.gid);

  const start = async (name: string) => {
    const [api, port] = await freePorts(2);
    const data = join(directory, name);
    const settings = {
      name,
      scope: "shop",
      restapi: { listen: `127.0.0.1:${api}`, connect_address: `127.0.0.1:${api}` },
      etcd3: {
        hosts: agents.map((agent) => `127.0.0.1:${portOf(agent)}`),
        username: "ana",
        password: "secret",
      },
      bootstrap: {
        dcs: { ttl: 20, loop_wait: 2, retry_timeout: 8 },
        initdb: ["no-sync", { auth: "trust" }, { locale: "C" }],
      },
      postgresql: {
        listen: `127.0.0.1:${port}`,
        connect_address: `127.0.0.1:${port}`,
        data_dir: data,
        bin_dir: bin,
        pgpass: `${data}.pgpass`,
        authentication: { superuser: { username: "postgres" }, replication: { username: "replicator" } },
        parameters: { unix_socket_directories: directory },
      },
    };
    await writeFile(`${data}.yaml`, JSON.stringify(settings));
    const patroni = spawn("patroni", [`${data}.yaml`], {
      cwd: directory,
      stdio: ["ignore", "ignore", "pipe"],
      ...USER,
    });
    const exited = once(patroni, "exit");
    let log = "";
    patroni.stderr.on("data", (chunk: Buffer) => {
      log += chunk;
    });
    const crash = async (): Promise<void> => {
      patroni.kill("SIGKILL");
      await exited;
      // Patroni starts PostgreSQL in its own session, so it would survive.
      await run(join(bin, "pg_ctl"), ["stop", "-m", "immediate", "-D", data], {
        cwd: directory,
        ...USER,
      }).catch(() => undefined);
    };
    t.teardown(async () => {
      await crash();
      if (!t.passing()) t.comment(log);
    });
    const sql = async (text: string): Promise<string> =>
      (
        await run(join(bin, "psql"), ["-XAtc", text, `postgresql://postgres@127.0.0.1:${port}`])
      ).stdout.trim();
    const untilRole = (role: "primary" | "replica") =>
      until(
        `${name} is a ${role}`,
        WAIT_MS,
        async () => (await fetch(`http://127.0.0.1:${api}/${role}`).catch(() => null))?.ok || null,
      );
    const untilRows = (rows: string) =>
      until(
        `${name} has ${rows}`,
        WAIT_MS,
        async () => (await sql("TABLE sales").catch(() => "")) === rows || null,
      );
    const countCycles = (): number => log.split("no action. I am").length;
    return { crash, sql, untilRole, untilRows, countCycles, log: () => log };
  };

  const first = await start("first");
  await first.untilRole("primary");
  const second = await start("second");
  await second.untilRole("replica");
  await first.sql("CREATE TABLE sales (id int); INSERT INTO sales VALUES (1)");
  await second.untilRows("1");
  t.notMatch(first.log() + second.log(), /ERROR: .*(etcd|watchprefix|KVCache)/i);

  // Each agent dies once, so both Patroni nodes must move their watch and their lease to another one.
  for (const agent of agents) {
    await agent.kill();
    const cycles = first.countCycles();
    await until(
      "the primary renews its lease",
      WAIT_MS,
      async () => first.countCycles() > cycles + 1 || null,
    );
    agent.start();
    await cluster.untilEqual();
  }
  t.notMatch(first.log(), /demot/);

  await first.crash();
  await second.untilRole("primary");
  await until("it accepts writes", WAIT_MS, () =>
    second.sql("INSERT INTO sales VALUES (2)").catch(() => null),
  );
  t.equal(await second.sql("TABLE sales"), "1\n2");
});
