import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import t from "tap";
import { AgentProcess } from "./agent-process.ts";
import { freePorts } from "./free-ports.ts";
import { runTrivet } from "./run-trivet.ts";
import { until } from "./until.ts";

const NOON = "SELECT time('2026-07-01 12:00', 'localtime')";

t.test(
  "a cluster takes the time zone of its first box, and keeps it until a setting changes it",
  async (t) => {
    const directory = await mkdtemp(join(tmpdir(), "trivet-zone-"));
    const [http = 0] = await freePorts(1);
    const start = (zone: string, ...args: string[]): AgentProcess => {
      const node = ["env", `TZ=${zone}`, process.execPath];
      const started = new AgentProcess({
        name: "n1",
        directory: join(directory, "n1"),
        http,
        mqtt: 0,
        node,
        args,
      });
      started.start();
      return started;
    };
    let agent = start("Europe/Berlin");
    t.teardown(() => agent.kill().then(() => rm(directory, { recursive: true })));
    const trivet = (args: string[], input = "") => runTrivet([...args, "--api", agent.url], { input });
    const untilNoonIs = (time: string) =>
      until(`noon UTC is ${time}`, agent.deadlineMs, async () => {
        const rows = await agent.rows(NOON).catch(() => []);
        return rows[0]?.[0] === time || null;
      });

    await untilNoonIs("14:00:00");
    t.match(await trivet(["time-zone"]), { code: 0, stdout: /^Europe\/Berlin, where it is 20/ });
    await agent.execute([`CREATE TABLE sale AS ${NOON}`]);
    t.same(await agent.rows("SELECT * FROM sale"), [["14:00:00"]]);
    const backup = join(directory, "backup.db");
    t.match(await trivet(["backup", backup]), { code: 0 });

    // The command line runs a transaction of this size in a SQLite of its own.
    const padding = `INSERT INTO padding VALUES ('${"x".repeat(100_000)}');\n`.repeat(25);
    const script = `BEGIN; CREATE TABLE padding (x); CREATE TABLE large (at); INSERT INTO large ${NOON};\n${padding}COMMIT;`;
    t.match(await trivet(["sql"], script), { code: 0 });
    t.same(await agent.rows("SELECT * FROM large"), [["14:00:00"]]);

    await agent.kill();
    agent = start("Asia/Tokyo");
    await untilNoonIs("14:00:00");
    await agent.execute([`INSERT INTO sale ${NOON}`]);
    t.match(
      await trivet(["time-zone"]),
      { stdout: /^Europe\/Berlin/ },
      "the zone of a box does not change it",
    );

    await agent.stop();
    agent = start("Asia/Tokyo", "--time-zone", "America/New_York");
    await untilNoonIs("08:00:00");
    t.match(await trivet(["restore", backup, "--yes", "--data", agent.directory]), { code: 0 });
    t.same(await agent.rows(NOON), [["08:00:00"]], "a restore keeps it");
    await agent.kill();
    agent = start("Asia/Tokyo");
    await untilNoonIs("08:00:00");
    t.match(await trivet(["time-zone"]), { stdout: /^America\/New_York/ });

    const wrong = await runTrivet(["config", "check", "--time-zone", "Europe/Berln"]);
    t.match(wrong, { code: 78, stderr: /such as Europe\/Berlin/ });
  },
);
