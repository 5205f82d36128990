import { readdirSync, statSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { chromium } from "playwright-core";
import { t } from "tap";
import { APP_BYTES_MAX } from "../../../agent/privileged/addons/log-keeper.ts";
import { pathOf } from "../../harness/programs.ts";
import { takeScreenshots } from "../../harness/screenshots.ts";
import { Customer } from "../kubernetes/customer.ts";
import { type Box, eventually, stepsOf } from "../kubernetes/shop.ts";
import { deployScript, openScene } from "./scene.ts";

const REASON = "FATAL: the card terminal at 10.0.0.9 has refused the connection";
const TILL = `echo open on $HOSTNAME; until [ -e /crash ]; do sleep 0.2; done; echo ${REASON} >&2; exit 3`;
/** Writes about 1 MB a second, so that the limit is reached soon. */
const NOISE = "while sleep 1; do yes $(seq -s x 1 90) | head -n 4000; done";

t.test("the desk finds out why an app has failed", async (t) => {
  const { shop, office, outside, box, boot } = await openScene(t, ["shop-1", "shop-2", "shop-3"]);
  const ana = await office.hire("ana", "--role reader");
  const findPod = async (app: string): Promise<readonly [name: string, box: Box]> => {
    const path = "--output=jsonpath={.items[0].metadata.name},{.items[0].spec.nodeName}";
    const [name = "", node] = (await box.kubectl(`--namespace=${app} get pods ${path}`)).split(",");
    return [name, shop.boxes.find((each) => each.name === node) as Box];
  };
  const step = stepsOf(t);

  await step("the reason outlives the pod, and a reboot of its box", async (t) => {
    await deployScript(office, "till", TILL);
    const [pod, home] = await findPod("till");
    const followed = ana.start(t, "app logs till --site 0421 --follow");
    await eventually("the first line is followed", async () => followed().includes(`open on ${pod}`));
    await box.kubectl(`--namespace=till exec ${pod} -- touch /crash`);
    await office.until("app status till", /^0421 +unhealthy .*till crashes \(exit code 3\)/m);
    t.match(followed(), new RegExp(`open on.*${REASON}.*exited with code 3.*open on`, "s"));
    t.equal(followed().split(REASON).length, 2, "a followed line is printed once");
    await box.kubectl(`--namespace=till delete pod ${pod}`);
    await eventually(
      "the kubelet has deleted the log",
      async () => !(await home.run(["ls", "/var/log/pods"])).includes(pod),
    );

    await home.cutPower();
    t.match(
      await ana.until("app logs till --site 0421", /are missing/),
      `The lines of ${home.name} are missing`,
    );
    boot(home);
    await home.untilHealthy(3);
    const found = await ana.until("app logs till --site 0421 --since 12h", /FATAL/);
    t.comment(found);
    t.match(
      found,
      new RegExp(`Z ${home.name} ${pod}/till ${REASON}\n.* The container has exited with code 3\\.\n`),
    );
    t.match(await ana.run("app logs till --site 0421 --grep fatal"), /^[^\n]*FATAL[^\n]*\n$/);
    t.match(await ana.try("app logs till --site 0421,0007 --grep fatal"), {
      code: 1,
      stdout: `Z 0421 ${home.name} ${pod}/till FATAL`,
      stderr: /^trivet: 0007: .*offline/,
    });
    const status = await office.until("app status till", /^0421 +ready/m);
    t.match(status, /Earlier failures, at 1 site:\n.* 0421, release 1: .*till crashes/);
    t.match(await ana.run(/run: trivet (.*)/.exec(status)?.[1] ?? ""), REASON, "status names the command");
    t.match(await ana.try("app logs tlil --site 0421"), { code: 1, stderr: "This site has no app tlil" });
  });

  await step("the site's dashboard begins with the app and its failure", async (t) => {
    const output = ana.start(t, "site connect 0421");
    const url = await eventually("the dashboard's URL", async () => /http:\S+/.exec(output())?.[0] ?? null);
    const browser = await chromium.launch({ executablePath: pathOf("chromium") });
    t.teardown(() => browser.close());
    const page = await browser.newPage();
    // The desk has a network of its own.
    const desk = await Customer.open(outside, join(shop.directory, "desk"));
    t.teardown(() => desk.close());
    await page.route("**/*", async (route) => {
      const target = route.request().url();
      const headers = { referer: url, host: new URL(url).host };
      const body = await desk.ask(target, { headers, timeoutMs: 30_000 }).catch(() => null);
      await (body === null ? route.abort() : route.fulfill({ body, contentType: "text/html" })).catch(
        () => undefined,
      );
    });
    await page.goto(url);
    await page.getByText(REASON).waitFor();
    t.equal(await page.getByRole("heading", { level: 2 }).first().textContent(), "Apps");
    t.match(
      await page.getByRole("region", { name: "Apps" }).textContent(),
      /release 1.*1 of 1 pod ready.*exit code 3/,
    );
    await takeScreenshots(t, page, "site");
  });

  await step("a warning is kept once, and a lack of memory is named", async (t) => {
    const container = { resources: { limits: { memory: "16Mi" } } };
    await deployScript(office, "hog", "until [ -e /crash ]; do sleep 0.2; done; exec tail /dev/zero", {
      container,
    });
    await box
      .kubectl(`--namespace=hog exec ${(await findPod("hog"))[0]} -- touch /crash`)
      .catch(() => undefined);
    await ana.until("app logs hog --site 0421", /exited with code 137: out of memory/);
    // The box has just returned, which excuses a crash. It is still recorded.
    await office.until("app status hog", /hog crashes \(out of memory\)/);
    await box.kubectl("--namespace=hog run lost --image=shop.example/none --image-pull-policy=Never");
    const warnings = await ana.until(
      "app logs hog --site 0421 --grep ErrImageNeverPull:",
      /- event\/Pod\/lost Warning/,
    );
    t.equal(new Set(warnings.split("\n")).size, warnings.split("\n").length);
  });

  await step("a noisy pod fills no disk, and pushes out no other app's lines", async (t) => {
    const sell = async (): Promise<number> => {
      const format = "\n%{http_code} %{time_total}";
      const sql = '["CREATE TABLE IF NOT EXISTS sale (n)", "INSERT INTO sale VALUES (1)"]';
      const curl = ["curl", "-sS", "-w", format, "--json", sql, "http://127.0.0.1:4001/db/execute"];
      const [status, seconds] = (await box.run(curl)).split("\n").at(-1)?.split(" ") ?? [];
      if (status !== "200") throw new Error(`a sale has failed with ${status}`);
      await delay(250);
      return 1_000 * Number(seconds);
    };
    const [first] = (await ana.run("app logs till --site 0421 --grep fatal --json")).split("\n");
    const home = shop.boxes.find(({ name }) => name === JSON.parse(first ?? "").box) as Box;
    await deployScript(office, "noise", NOISE, { spec: { nodeName: home.name } });
    const directory = join(home.directory, "log/trivet-pods/noise");
    const written = new Map<string, number>();
    const times = [] as number[];
    let keptBytesMax = 0;
    const sum = (sizes: Iterable<number>) => [...sizes].reduce((total, size) => total + size, 0);
    while (sum(written.values()) < 2 * APP_BYTES_MAX) {
      times.push(await sell());
      const files = readdirSync(directory).flatMap((name) => {
        const found = statSync(join(directory, name), { throwIfNoEntry: false });
        if (found) written.set(name, found.size);
        return found?.nlink === 1 ? found.size : [];
      });
      keptBytesMax = Math.max(keptBytesMax, sum(files));
    }
    t.comment(
      `Kept at most ${keptBytesMax} bytes. The slowest of ${times.length} sales took ${Math.max(...times)} ms.`,
    );
    t.ok(
      keptBytesMax < 1.4 * APP_BYTES_MAX,
      "the limit is exceeded only by a file that is about to be pruned",
    );
    t.notMatch(await home.run(["find", "/var/log/pods"]), ".gz", "the kubelet has compressed nothing");
    t.match(await ana.run("app logs till --site 0421 --grep fatal"), REASON);
    const shared = await ana.try("app logs noise --site 0421,0007");
    t.equal(shared.stdout.split("\n").length - 1, 500, "a site has only its share of the lines");
    t.match(await ana.try("app logs noise --site 0421"), {
      code: 0,
      stderr: /Lines before .* were left out/,
    });
  });
});
