import { generateKeyPairSync } from "node:crypto";
import { cp, mkdir, readFile, writeFile } from "node:fs/promises";
import { connectAsync } from "mqtt";
import t from "tap";
import { createProblem } from "../../../agent/core/status/problems.ts";
import { fieldsOf } from "../../../agent/platform/encoding/codec.ts";
import { signDocument } from "../../../agent/protocol/documents/fleet-document.ts";
import { idOfKey, parseSigningKey } from "../../../agent/protocol/keys/signature.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { changeProblem } from "../../../agent/protocol/reports/change-problems.ts";
import { type FleetReport, hashDocument } from "../../../agent/protocol/reports/report-format.ts";
import { FleetBroker } from "../../../agent/server/fleet/fleet-broker.ts";
import { knownFleet } from "../../../agent/server/fleet/fleet-file.ts";
import { readPublished } from "../../../agent/server/fleet/published.ts";
import { Resender } from "../../../agent/server/fleet/resender.ts";
import { BASE_VERSION, scriptedFleet } from "../../harness/fleet/scripted-fleet.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { needPrograms } from "../../harness/programs.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { OwnBrokerDesk } from "./own-broker.ts";

needPrograms("openssl");

await t.test("the Resender sends a site only what it lacks, and ever more rarely", async (t) => {
  const desk = await OwnBrokerDesk.open(t, "0421");
  await desk.startMosquitto();
  const before = process.cwd();
  process.chdir(desk.directory);
  t.teardown(() => process.chdir(before));
  const fleet = knownFleet();
  const access = { ...fleet, certificate: null, proxy: null };
  const broker = await FleetBroker.open(fleet, access, { user: "operator", password: desk.office.operator });
  t.teardown(() => broker.close());
  const key = parseSigningKey(await desk.read("secrets/fleet.key"), "fleet.key");
  const bytes = signDocument({ fleet: "shop", version: 10 }, [key]);
  await broker.publish("", bytes);
  t.match(readPublished(fleet, ""), { bytes, content: { version: 10 } });

  const copy = broker.published.document("");
  const stranger = generateKeyPairSync("ed25519").privateKey;
  const ignored = {
    "an older document": signDocument({ fleet: "shop", version: 9 }, [key]),
    "a forged one": signDocument({ fleet: "shop", version: 11 }, [stranger]),
    "one for a single site": signDocument({ fleet: "shop", site: "0421", version: 11 }, [key]),
    "one for another fleet": signDocument({ fleet: "other", version: 11 }, [key]),
  };
  for (const [what, offered] of Object.entries(ignored))
    t.equal(copy.update(offered)?.content.version, 10, `${what} is ignored`);

  const clock = new ManualClock();
  const resender = new Resender(broker, { clock });
  const report = (
    site: string,
    version: number | null,
    more: Partial<FleetReport> = {},
    isOnline = true,
  ): void => {
    const fields = {
      seen: { fleet: version, site: null },
      trusts: [idOfKey(key)],
      problems: [],
      ...more,
    };
    resender.onReport(site, { isOnline, hasAnswered: isOnline, report: fields as FleetReport });
  };
  const refusal = (digest: string) => ({
    problems: [{ ...changeProblem("a-document-is-refused", "fleet", ""), digest }],
  });
  report("current", 10);
  report("ahead", 11);
  report("offline", 9, {}, false);
  report("refusing", 9, refusal(hashDocument(bytes)));
  report("stuck", 9, { problems: [createProblem("there-is-no-quorum", "cluster", "")] });
  report("slow", 9);
  report("older", 9);
  report("empty", null);
  report("old-key", 11, { trusts: ["an earlier key"] });
  report("stale-node", 10, refusal("an older document"));
  t.strictSame(await resender.resend(), [], "the retained document may be on its way");
  report("slow", 10);
  clock.advance(30_000);
  t.strictSame(await resender.resend(), ["older", "empty", "old-key", "stale-node"]);

  let count = 0;
  for (let minute = 0; minute < 24 * 60; minute++) {
    report("older", minute % 9);
    clock.advance(60_000);
    if ((await resender.resend()).includes("older")) count++;
  }
  t.ok(count > 5 && count < 20, `a site that never catches up gets ${count} copies on the first day`);

  for (let nth = 0; nth < 150; nth++) report(`site-${nth}`, null);
  await resender.resend();
  clock.advance(30_000);
  t.equal((await resender.resend()).length, 100, "a round has a limit");
  t.ok((await resender.resend()).includes("site-149"), "the others get the next round");
});

t.jobs = 2;

void t.test("a site gets its documents from the collector after the broker has lost them", async (t) => {
  const desk = await OwnBrokerDesk.open(t, "0421");
  const mosquitto = await desk.startMosquitto();
  // The collector runs on another machine, so it learns of the documents only through the broker.
  await mkdir(desk.path("server"));
  for (const name of ["fleet.json", "secrets"])
    await cp(desk.path(name), desk.path(`server/${name}`), { recursive: true });
  await desk.run("fleet publish");
  await desk.startCollector(desk.path("server"));
  await writeFile(desk.path("site.yaml"), '{ fleet: shop, site: "0421", apps: { till: { currency: SEK } } }');
  await desk.run("fleet publish site.yaml");
  await until("the collector has a copy", DEADLINE_MS, () =>
    desk.read("server/published/site-0421.json").catch(() => null),
  );

  await mosquitto.kill();
  await mosquitto.start();
  t.match(await desk.run("fleet get"), "vat: 19");
  t.match(await desk.run("fleet get 0421"), "SEK");
  t.notMatch(await desk.run("fleet plan"), "vat");

  const box = await desk.startSite("0421");
  await desk.untilTill("0421", /./);
  t.strictSame(
    JSON.parse(await desk.read("0421-apps/till.json")),
    { vat: 19, currency: "SEK" },
    "both at once",
  );
  const { signedMs } = JSON.parse(await desk.read("published/revoked.json"));
  await box.untilStatus("the revoked grants", (status) => fieldsOf(status).fleet?.revokedMs === signedMs);
  await desk.until("fleet status", /Version [\d-]+T[\d:]+Z: 1 applied/);

  await desk.setVat(7);
  await desk.run("fleet publish");
  await desk.untilTill("0421", /7/);
});

void t.test("commands know what was published after the broker has lost it", async (t) => {
  const [port = 0] = await freePorts(1);
  const mosquitto = await Mosquitto.start({ port, users: null });
  t.teardown(() => mosquitto.end());
  const watcher = await connectAsync(mosquitto.url);
  t.teardown(() => watcher.endAsync(true));
  const served: string[] = [];
  watcher.on("message", (topic) => served.push(topic.split("/").at(-2) ?? ""));
  await watcher.subscribeAsync(fleetTopics({ fleet: "+", site: "+" }).resent);
  let isOnline = true;
  const fleet = await scriptedFleet(t, mosquitto.url, 2, (site) => {
    if (!isOnline) return null;
    return site === "0002" ? { seen: { fleet: BASE_VERSION, site: null } } : {};
  });
  const [step, undo] = await fleet.prepare("--steps", "100");
  await fleet.run("rollout", "run", "fleet.yaml.rollout", "--soak", "0s", "--skip", "0002");

  for (const lose of [fleet.revertToBase, fleet.loseDocument]) {
    await lose();
    t.match(await fleet.run("fleet", "status", "0002"), {
      code: 3,
      stdout: /state +behind/,
      stderr: /again to 0002/,
    });
    t.match(JSON.parse((await fleet.run("fleet", "get", "--json")).stdout), { version: step });
  }
  await until("the document is sent", DEADLINE_MS, async () => served[1] ?? null);
  t.strictSame(new Set(served), new Set(["0002"]));

  await writeFile(
    `${fleet.cwd}/stale.yaml`,
    (await readFile(`${fleet.cwd}/fleet.yaml`, "utf8")).replace(`${step}`, "5"),
  );
  t.match(await fleet.run("fleet", "publish", "stale.yaml"), { code: 1, stderr: /is based on version 5/ });
  isOnline = false;
  t.match(
    await fleet.run("rollout", "undo"),
    { code: 0 },
    "undo needs no site to say how far the rollout got",
  );
  t.equal(fleet.documents.at(-1)?.version, undo);
});
