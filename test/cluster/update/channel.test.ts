import { copyFile, readFile, writeFile } from "node:fs/promises";
import { t } from "tap";
import { parseChannel } from "../../../agent/protocol/documents/channel-document.ts";
import { desiredState } from "../../../agent/protocol/documents/desired-state.ts";
import { HeadOffice } from "../../harness/fleet/head-office.ts";
import { LocalSite } from "../../harness/fleet/local-site.ts";
import { runTrivet } from "../../harness/run-trivet.ts";

t.test("a site without an operator follows a channel", async (t) => {
  const office = await HeadOffice.open(t);
  const url = `${office.url}stable.json`;
  const file = office.path("www/stable.json");
  const publish = (...flags: readonly string[]) => office.run("update", "publish", "www", ...flags);
  await writeFile(office.path("app"), "app");
  await office.build("till", "1", "app", "--number", "1");
  await publish();
  await copyFile(file, office.path("old.json"));
  const two = await office.build("till", "2", "app", "--number", "2");
  await publish();
  const site = await LocalSite.start(t, office, 1, ["--update-channel", url]);
  const agent = await site.cluster.untilLed();
  /** The agent polls at its start, and then only daily. */
  const poll = async (): Promise<void> => {
    await agent.stop();
    agent.start();
  };

  await t.test("it installs the newest release", async (t) => {
    await site.untilShown(/installed till 2$/);
    t.strictSame(site.journal("till", "1"), []);
    t.match((await runTrivet(["status", "--api", agent.url])).stdout, /^software installed: till 2$/m);
  });

  await t.test("it refuses an old file, another channel's, and a stranger's", async (t) => {
    await copyFile(office.path("old.json"), file);
    await poll();
    await site.untilShown(/channel on n1 refused: .*is not newer than the site's version/);
    await publish("--name", "beta");
    await copyFile(office.path("www/beta.json"), file);
    await poll();
    await site.untilShown(/refused: .*is for the channel beta/);
    await publish("--key", "secrets/fleet.key");
    await poll();
    await site.untilShown(/refused: The channel is not signed with a trusted key/, /installed till 2/);
    t.equal((await office.downloads(two)).length, 1, "restarts have downloaded nothing");
  });

  await t.test("an expired file shows in the status", async (t) => {
    await publish("--expires", "1s");
    await poll();
    await site.untilShown(/installed till 2\nchannel expired: its newest file was valid until [^\n]*$/);
    t.match(await runTrivet(["status", "--check", "--api", agent.url]), {
      code: 3,
      stdout: /channel expired/,
    });
  });

  await t.test(
    "--share offers the newest release to some sites, and to the rest what they had",
    async (t) => {
      await office.build("kiosk", "1", "app", "--number", "1", "--compatible", "arm64");
      await publish();
      for (const version of ["3", "4"]) {
        await office.build("till", version, "app", "--number", version);
        await office.build("kiosk", version, "app", "--number", version, "--compatible", "arm64");
        await publish("--share", "30");
      }
      const { document: channel } = parseChannel({ file: await readFile(file, "utf8"), url });
      const offers = (name: string, arch: string) =>
        Array.from({ length: 200 }, (_, site) => {
          const { software } = desiredState(
            { channel, fleet: null, site: null },
            { fleet: "", site: `${site}`, node: null, arch },
          );
          return software.get(name)?.version;
        });
      for (const [name, old] of Object.entries({ till: "2", kiosk: "1" })) {
        const newest = offers(name, "arm64").filter((version) => version === "4").length;
        t.ok(newest > 40 && newest < 80, `${newest} of 200 sites get the newest ${name}`);
        t.equal(offers(name, "arm64").filter((version) => version === old).length, 200 - newest);
      }
      t.ok(offers("kiosk", "amd64").every((version) => version === undefined));
    },
  );

  await t.test("with --share too, the newest release wins, whichever architectures it has", async (t) => {
    const arm = ["--compatible", "arm64"];
    await office.build("narrowed", "1", "app", "--number", "1");
    await office.build("narrowed", "2", "app", "--number", "2", ...arm);
    await office.build("widened", "1", "app", "--number", "1", ...arm);
    await office.build("widened", "2", "app", "--number", "2");
    await publish("--share", "99.9");
    const { document: channel } = parseChannel({ file: await readFile(file, "utf8"), url });
    const offered = (arch: string) => {
      const place = { fleet: "", site: "1", node: null, arch };
      const { software } = desiredState({ channel, fleet: null, site: null }, place);
      return ["narrowed", "widened"].map((name) => software.get(name)?.version);
    };
    t.strictSame(offered("arm64"), ["2", "2"]);
    t.strictSame(offered("amd64"), ["1", "2"]);
  });

  await t.test("a channel has one minor version of Kubernetes", async (t) => {
    for (const version of ["1.33.5", "1.34.3"]) await office.build("trivet-kubernetes", version, "app");
    await t.rejects(publish(), /several minor versions of Kubernetes/);
  });
});
