import { cp, readFile, writeFile } from "node:fs/promises";
import { connectAsync } from "mqtt";
import { type Test, t } from "tap";
import { fieldsOf } from "../../../agent/platform/encoding/codec.ts";
import { parseEnrolment } from "../../../agent/protocol/documents/enrolment.ts";
import { signJson } from "../../../agent/protocol/keys/signature.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { AgentProcess } from "../../harness/agent-process.ts";
import { Office, Till, WAIT_MS } from "../../harness/fleet/desk.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { untilOneKey } from "../../harness/key-cluster.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { until } from "../../harness/until.ts";

t.test("a site is repaired from the desk, and a person only plugs in boxes", async (t) => {
  const office = await Office.open(t, "0421");
  const collected = await office.collect(t);
  const [one, two, three] = await office.openSite("0421");
  const boxes = [one, two, three];
  const till = new Till(boxes);
  await office.until("--site 0421 sql --json SELECT(1)", /"values"/);
  await till.sell();
  await office.until("--site 0421 status", /captures \$rows\/sale/);
  const uncaptured = till.sold;
  const plugIn = (box: AgentProcess): AgentProcess => {
    boxes.push(box);
    box.start();
    return box;
  };
  const step = async (name: string, body: (t: Test) => Promise<void>) => t.passing() && t.test(name, body);
  // This collector writes lines, and so has no earlier report from which to take the boxes that stay.
  const keeping = async (...kept: readonly AgentProcess[]) =>
    `--since 1h --keep ${(await Promise.all(kept.map((box) => box.status()))).map(({ node }) => node.id)}`;
  const spare = await office.prepareBox("0421", "spare-1");

  await step("a spare card from the depot replaces a dead box", async (t) => {
    await three.kill();
    const removed = await till.during(office.until("--site 0421 node remove till-3", /^Removed/));
    t.match(removed, /destroy the card.*If you cannot find the box.*Warning: Fewer than three/s);
    plugIn(spare);
    await till.during(office.until("--site 0421 status", /^HA: yes, 3 of 3/));
    t.equal(await untilOneKey([one, two, spare], 1), 1, "the key has not changed");
    await office.until("fleet status 0421", /^health +ok$.*^boxes +3$/ms);
  });

  await step("`card` notices that the site has changed its key", async (t) => {
    const before = await office.read("secrets/0421.cluster-key");
    // Any other stale card would only wait.
    const stale = await office.prepareBox("0421", "stale", "--boxes=1");
    t.match(await office.try("--site 0421 key rotate"), {
      code: 2,
      stderr: /locks out:\n- spare cards.*add --yes/s,
    });
    t.match(
      await till.during(office.run("--site 0421 key rotate --yes")),
      /trivet card now writes the new one/,
    );
    const after = await office.read("secrets/0421.cluster-key");
    t.not(after, before);
    // This is a desk that has missed the rotation.
    await writeFile(office.path("secrets/0421.cluster-key"), before);
    await office.prepareBox("0421", "spare-2");
    t.equal(await office.read("card-5/trivet/trivet-key"), after);

    stale.start();
    await new Till([stale]).sell();
    t.match(await office.run("--site 0421 status"), /^raft .*leader (till|spare)-/m);
    t.notMatch(
      stale.lines.join(),
      "Applied the fleet documents",
      "a stale card does not compete for the uplink",
    );
    await stale.kill();
  });

  let fourth = spare;
  await step(
    "after a theft, the next card locks the box out, whatever the thief does on the broker",
    async (t) => {
      const seal = async (input: string) =>
        (await runTrivet(["fleet", "seal", "0421"], { cwd: office.directory, input })).stdout.trim();
      const publishPin = async (pin: string) => {
        await writeFile(
          office.path("site.yaml"),
          `{ fleet: shop, site: "0421", apps: { till: { pin: ${await seal(pin)} } } }`,
        );
        await office.run("fleet publish site.yaml --replace");
      };
      await publishPin("1234");
      await two.kill();
      const loot = parseEnrolment(await office.read("card-1/trivet/trivet-site"));
      const topics = fleetTopics(loot);
      // The thief logs in again and again, which displaces the site, and claims that all is well.
      const login = { ca: loot.authorities ?? "", username: "0421", password: loot.password ?? "" };
      const thief = await connectAsync(loot.broker, {
        ...login,
        reconnectPeriod: 200,
        reconnectOnConnackError: true,
      });
      t.teardown(() => thief.endAsync(true));
      const report = JSON.parse(
        await office.try("fleet status 0421 --json").then(({ stdout }) => stdout),
      ).report;
      const lie = (): void =>
        void thief.publish(topics.status, signJson("report", { ...report, nodes: 9 }, [loot.identity]), {
          retain: true,
        });
      let refusals = 0;
      thief.on("connect", lie).on("error", () => refusals++);
      lie();
      // The stolen box runs too, but cannot reach the shop's network.
      await cp(two.directory, office.path("loot"), {
        recursive: true,
        filter: (path) => !/lock$|peers\.json/.test(path),
      });
      const [http = 0] = await freePorts(1);
      const stolen = new AgentProcess({
        name: "till-2",
        directory: office.path("loot"),
        http,
        mqtt: null,
        key: null,
        args: ["--peer", "mqtts://127.0.0.1:1"],
      });
      stolen.start();
      t.teardown(() => stolen.kill());

      t.match(await office.try(`site rekey 0421 --stolen till-2 ${await keeping(one, spare)}`), {
        code: 0,
        stdout: /^ +apps\/till\/pin in the site's document$/m,
        stderr: /locks out:\n- spare cards/,
      });
      await office.reloadBroker();
      await till.during(until("the thief is locked out", WAIT_MS, async () => refusals > 0 || null));
      t.match(
        await office.try("fleet status 0421"),
        { stdout: /health +never seen/ },
        "the thief's report is ignored",
      );
      fourth = plugIn(await office.prepareBox("0421", "till-2"));
      // The site's only problem is the value that was sealed for its old key.
      await till.during(
        office.until("fleet status 0421", /health +degraded\n.*boxes +3\n(?!.*#(?!a-change-has-failed))/s),
      );
      t.equal(await untilOneKey([one, spare, fourth], 3), 3, "the key has changed once more");
      t.notOk(thief.connected);
      t.match(await office.try("fleet status 0421"), { stdout: /state +failed.*cannot be decrypted/s });
      await publishPin("5678");
      await office.until("fleet status 0421", /state +applied/);
    },
  );

  await step("a site without a quorum is recovered", async (t) => {
    await till.sell();
    await until(
      "the survivor has every sale",
      WAIT_MS,
      async () => (await one.rows("SELECT max(id) FROM sale"))[0]?.[0] === till.sold || null,
    );
    await Promise.all([spare.kill(), fourth.kill()]);
    await office.until("fleet status 0421", /health +no quorum/);
    t.match(await office.try("--site 0421 recover"), {
      code: 2,
      stderr:
        /This node is till-1\. Its last write is from 20.* Unreachable: (spare-1, till-2|till-2, spare-1)\..*add --yes/s,
    });
    t.match(await office.run("--site 0421 recover --yes"), /^Recovered/);
    await till.sell();
    spare.start();
    fourth.start();
    await till.during(office.until("--site 0421 status", /^HA: yes, 3 of 3/));
  });

  await step("a site recovers even if the theft has cost it its quorum", async (t) => {
    // This desk has not fetched the cluster key since the first theft.
    await until(
      "the survivor has every sale",
      WAIT_MS,
      async () => (await one.rows("SELECT max(id) FROM sale"))[0]?.[0] === till.sold || null,
    );
    await Promise.all([spare.kill(), fourth.kill()]);
    await office.until("--site 0421 recover", /add --yes/);
    t.notMatch(await office.try(`site rekey 0421 --stolen spare-1,till-2 ${await keeping(one)}`), {
      stderr: /Warning/,
    });
    await office.reloadBroker();
    const fifth = plugIn(await office.prepareBox("0421", "till-5"));
    await office.until("--site 0421 recover --yes", /^Recovered/);
    await till.during(office.until("--site 0421 logs --node till-5", /site credentials replaced/));
    t.ok((await untilOneKey([one, fifth], 4)) >= 4);
    const nodes = JSON.parse(await office.run("--site 0421 node list --json"));
    t.strictSame(nodes.filter(({ isUp }: { isUp: boolean }) => isUp).length, 2);

    t.match(await till.during(office.run("--site 0421 node leave --node till-5")), /has erased its keys/);
    t.equal(await fifth.exited(), 0);
    await t.rejects(readFile(`${fifth.directory}/keys.json`), { code: "ENOENT" });
  });

  await step("head office has every sale", async (t) => {
    const ids = () =>
      new Set(
        collected().flatMap(({ topic, body }) =>
          topic === "$rows/sale" && body["row"] ? fieldsOf(body["row"]).id : [],
        ),
      );
    await until("the last sale", WAIT_MS, async () => ids().has(till.sold) || null);
    const missing = Array.from({ length: till.sold }, (_, nth) => nth + 1).filter(
      (id) => id > uncaptured && !ids().has(id),
    );
    t.strictSame(missing, [], `of ${till.sold}`);
  });
});
