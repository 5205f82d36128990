import { chmod, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import t from "tap";
import { DevProcess } from "../../harness/dev-process.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { needRoot } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

needRoot();

/** Runs a program without /proc and /sys, except for /proc/self/stat, from which Node on Linux reads its memory usage. */
const WITHOUT_PROC = [
  "unshare",
  "--mount",
  "sh",
  "-ec",
  `stat=$(cat /proc/self/stat)
  mount -t tmpfs none /sys; mount -t tmpfs none /proc
  mkdir /proc/self; echo "$stat" > /proc/self/stat
  exec "$@"`,
  "sh",
];
const AS_MACOS = "--import=data:text/javascript,Object.defineProperty(process,'platform',{value:'darwin'})";
/**
 * A stand-in for the macOS program that returns the hardware model. The first caller gets a response, and the others hang for longer
 * than an agent waits.
 */
const IOREG = `#!/bin/sh
mkdir "$0.asked" 2> /dev/null || exec sleep 12
echo '"manufacturer" = <"Apple Inc.">'
echo '"model" = <"Mac15,3">'
`;

t.test("trivet dev without Linux", async (t) => {
  const directory = t.testdir({ ioreg: IOREG });
  await chmod(join(directory, "ioreg"), 0o700);
  const ports = await freePorts(12);
  const names = ["node-1", "node-2", "node-3"];
  const nodes = names.map((name, nth) => ({
    name,
    http: ports[nth],
    mqtt: ports[nth + 3],
    etcd: ports[nth + 6],
    devices: ports[nth + 9],
  }));
  await writeFile(join(directory, "dev.json"), JSON.stringify({ nodes }));
  const env = {
    ...process.env,
    NODE_OPTIONS: AS_MACOS,
    PATH: `${directory}:${process.env["PATH"]}`,
    // Without /proc, the loader cannot find the libraries of a Node that keeps them beside itself, as conda-forge's does.
    LD_LIBRARY_PATH: join(process.execPath, "../../lib"),
  };
  const dev = new DevProcess(t, ["--data", directory], WITHOUT_PROC, env);
  const [, pid] = await dev.line(/^node-1 starting, process (\d+)/);
  await dev.line(/^all nodes agree on a leader/);
  const api = `http://127.0.0.1:${ports[0]}`;
  const trivet = (...args: readonly string[]) =>
    runTrivet([...args, "--api", api], { env: { NODE_OPTIONS: AS_MACOS } });

  t.match(await trivet("status", "--wait", "ha"), { code: 0, stdout: /^HA: yes, 3 of 3 voters/ });
  t.match(await trivet("sql", "CREATE TABLE sale (item)"), { code: 0 });
  t.match(await trivet("sql", "INSERT INTO sale VALUES ('tea')"), { code: 0 });
  t.match(await trivet("sql", "SELECT item FROM sale"), { code: 0, stdout: /tea/ });
  t.match(await trivet("backup", "create", join(directory, "shop.db")), { code: 0 });
  t.match(await readFile(join(directory, "shop.db"), "latin1"), /^SQLite format 3\0/);
  const metrics = await (await fetch(`${api}/metrics`)).text();
  t.match(metrics, /^trivet_disk_free_bytes [1-9]/m);
  t.notMatch(metrics, /NaN|undefined|null/);

  await t.test(
    "each node is scored, and one that cannot get its hardware model logs that once",
    async (t) => {
      const logs = await until("two nodes have timed out", DEADLINE_MS, async () => {
        const found = await Promise.all(
          names.map((name) => readFile(join(directory, `${name}.log`), "utf8")),
        );
        const counts = found.map((log) => log.split("Could not detect the hardware model").length - 1);
        return counts.toSorted().join() === "0,1,1" ? found : null;
      });
      t.notMatch(logs.join(""), / error /);
      const list = JSON.parse((await trivet("node", "list", "--json")).stdout) as readonly {
        machine: string | null;
      }[];
      const machine = "Apple Inc., Mac15,3, MacBook Pro (14-inch, M3, Nov 2023)";
      t.strictSame(list.map((node) => node.machine).toSorted(), [machine, null, null]);
      t.match(list, Array(3).fill({ score: Number }));
      t.match(await trivet("score"), { code: 0, stdout: /, eligible to vote\n(.*\n)* {2}free space +\d/ });
    },
  );

  await t.test("a killed node gets past its stale lock", async (t) => {
    process.kill(Number(pid), "SIGKILL");
    await dev.line(/^node-1 down: killed by SIGKILL/);
    await dev.line(/^node-1 (?:leader|follower)/);
    t.match(await trivet("sql", "SELECT item FROM sale"), { code: 0, stdout: /tea/ });
  });
  t.equal(await dev.end("SIGINT"), 0);

  const long = join(directory, "d".repeat(120));
  const refused = await runTrivet(["agent", "--data", long], { env: { NODE_OPTIONS: AS_MACOS } });
  t.match(refused, { code: 78, stderr: /is too long\. Choose a shorter one/ });
});
