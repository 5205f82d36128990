import { chromium, type Page } from "playwright-core";
import { pathOf } from "../../harness/programs.ts";
import { ALL_ROWS, type Case, ONE_ROW, type Stage } from "./case.ts";

/** The box's page. The floor is the same browser, which opens a page of one line, or fetches and parses the rows without showing them. */
export async function pageCases({ stack, leader, floorUrl }: Stage): Promise<readonly Case[]> {
  const browser = await chromium.launch({ executablePath: pathOf("chromium") });
  stack.defer(() => browser.close());
  const ours = await browser.newPage();
  const theirs = await browser.newPage();
  const openOurs = (): Promise<void> => open(ours, leader.agent.url);
  const openTheirs = (): Promise<void> => open(theirs, floorUrl);
  const query = (title: string, sql: string): Case => ({
    title,
    ours: {
      prepare: () => openOurs().then(() => ours.fill("textarea", sql)),
      run: () => ours.evaluate(runQuery),
    },
    peer: "floor",
    theirs: { prepare: openTheirs, run: () => theirs.evaluate(fetchRows, sql) },
  });
  return [
    { title: "open", ours: openOurs, peer: "floor", theirs: openTheirs },
    query("show a row", ONE_ROW),
    query("show a result of 50,000 rows", ALL_ROWS),
  ];
}

async function open(page: Page, url: string): Promise<void> {
  await page.goto(url);
  await page.waitForFunction(() => document.querySelector("h1") !== null);
}

/** Runs in the browser. */
async function runQuery(): Promise<void> {
  const box = document.querySelector("textarea").parentElement;
  box.querySelector("button").click();
  await new Promise((resolve) => {
    const observer = new MutationObserver(() => box.querySelector("td") && resolve(null));
    observer.observe(box, { childList: true, subtree: true });
  });
}

/** Runs in the browser. */
async function fetchRows(sql: string): Promise<void> {
  const response = await fetch("/", { method: "POST", body: JSON.stringify([sql]) });
  await response.json();
}
