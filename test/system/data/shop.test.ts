import { spawn } from "node:child_process";
import { once } from "node:events";
import { chromium } from "playwright-core";
import { t } from "tap";
import { pathOf } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import { until } from "../../harness/until.ts";

const SHOP = projectPath("examples/shop/shop.mjs");
/** The example needs 40 consecutive ports. These are below those of `freePorts`. */
const PORT = 8_400;
const DEADLINE_MS = 180_000;

t.test("examples/shop keeps selling while a box is dead and the uplink is cut", async (t) => {
  const shop = spawn(process.execPath, [SHOP], {
    env: { ...process.env, SHOP_PORT: `${PORT}` },
    stdio: ["pipe", "pipe", "inherit"],
  });
  t.teardown(() => (shop.kill() ? once(shop, "exit") : undefined));
  let output = "";
  shop.stdout.on("data", (chunk) => {
    output += chunk;
  });
  const untilSaid = (text: string) => until(text, DEADLINE_MS, async () => output.includes(text) || null);
  await untilSaid("Ctrl-C");
  const browser = await chromium.launch({ executablePath: pathOf("chromium") });
  t.teardown(() => browser.close());
  const open = async (url: string) => {
    const page = await browser.newPage();
    page.setDefaultTimeout(DEADLINE_MS);
    await page.goto(url);
    return page;
  };
  const [till, kitchen] = [
    await open(`http://127.0.0.1:${PORT}/till`),
    await open(`http://127.0.0.1:${PORT}/kitchen`),
  ];
  const totals = async (): Promise<string> => {
    const from = output.length;
    shop.stdin.write("t\n");
    const table = await until("the totals", DEADLINE_MS, async () =>
      /^site.*\n\n/ms.exec(output.slice(from)),
    );
    return `${table[0].replace(/^\d+ rows?$/m, "").match(/\d+/g)}`;
  };
  const untilTotal = (cents: number) =>
    until(`${cents} cents`, DEADLINE_MS, async () => (await totals()) === `0007,590,0421,${cents}` || null);
  const sell = async (what: string, nth: number): Promise<void> => {
    await till.getByRole("button", { name: what }).click();
    await till.getByText(`${nth} sold`).waitFor();
    await kitchen
      .getByRole("listitem")
      .nth(nth - 1)
      .waitFor();
  };

  await sell("Tea", 1);
  await untilTotal(250);
  await (await open(`http://127.0.0.1:${PORT + 2}`)).getByText("All 2 sites are healthy").waitFor();
  shop.stdin.write("u\n1\n");
  await untilSaid("Box 1 is dead.");
  await sell("Cake", 2);
  await sell("Tea", 3);
  const shown = await kitchen.getByRole("status").textContent();
  await until(
    "the fridge reports",
    DEADLINE_MS,
    async () => (await kitchen.getByRole("status").textContent()) !== shown || null,
  );
  t.equal(await totals(), "0007,590,0421,250", "nothing gets through");
  shop.stdin.write("u\n");
  await untilTotal(920);
  t.strictSame(await kitchen.getByRole("listitem").allTextContents(), ["Tea", "Cake", "Tea"]);

  shop.stdin.write("1\n");
  await until("box 1 is back", DEADLINE_MS, async () => {
    const status = await fetch(`http://127.0.0.1:${PORT + 11}/status`).then(
      (response) => response.text(),
      () => "",
    );
    return status.includes('"failuresTolerated":1') || null;
  });
  shop.stdin.write("f\n");
  await untilSaid("The fridge is dead, and so is box");
  await kitchen.getByText("Fridge: offline").waitFor();
  shop.stdin.write("f\n");
  await kitchen.getByText("°C").waitFor();
});
