import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { chromium } from "playwright-core";
import { t } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { pathOf } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

interface Line {
  readonly id: number;
  readonly topic?: string;
  readonly payload?: { readonly op: string; readonly key?: { readonly id: number } };
  readonly lost?: number | null;
}

/** Yields the lines of `GET /stream`, until the agent dies. */
async function* follow({ url }: AgentProcess, query: string): AsyncGenerator<Line> {
  const { body } = await fetch(`${url}/stream?${query}`);
  let rest = "";
  for await (const chunk of body?.pipeThrough(new TextDecoderStream()) ?? []) {
    const lines = (rest + chunk).split("\n");
    rest = lines.pop() ?? "";
    yield* lines.map((line) => JSON.parse(line));
  }
}

async function take(lines: AsyncIterable<Line>, isLast: (line: Line) => boolean): Promise<readonly Line[]> {
  const taken: Line[] = [];
  for await (const line of lines) if (taken.push(line) > 0 && isLast(line)) break;
  return taken;
}

t.test("row changes reach readers on any box", async (t) => {
  const pages = createServer((_, response) => response.end("<title>kitchen</title>")).listen(0, "127.0.0.1");
  await once(pages, "listening");
  t.teardown(() => void pages.close());
  const origin = `http://127.0.0.1:${(pages.address() as AddressInfo).port}`;
  const cluster = await TestCluster.start(3, () => ["--stream-limit", `${2 ** 20}`, "--http-origin", origin]);
  t.teardown(() => cluster.end());
  const first = await cluster.untilLed();
  const untilWhole = () =>
    first.untilStatus("three voters", ({ cluster }) => cluster.failuresTolerated === 1);
  await untilWhole();
  const [second = first, third = first] = cluster.agents.filter((agent) => agent !== first);
  const trivet = (...args: readonly string[]) => runTrivet([...args, "--api", second.url]);
  const sell = (id: number) =>
    until(`sale ${id}`, DEADLINE_MS, async () => {
      const answer = await third
        .execute([`INSERT OR IGNORE INTO sale VALUES (${id}, 'tea')`])
        .catch(() => null);
      return answer?.status === 200 || null;
    });
  await first.execute([
    "CREATE TABLE sale (id INTEGER PRIMARY KEY, what)",
    "CREATE TABLE stock (id PRIMARY KEY)",
    "INSERT INTO sale VALUES (1, 'tea')",
  ]);

  await t.test("trivet capture", async (t) => {
    t.match(await trivet("capture", "sael"), {
      code: 1,
      stderr: /Cannot capture sael: it must be an ordinary table/,
    });
    t.match(await trivet("capture", "stock"), {
      code: 0,
      stdout: "Topics of the captured tables: $rows/stock.\n",
    });
    t.match(await trivet("capture", "sale", "--all"), {
      code: 0,
      stdout: /sale, \$rows\/stock.\nSent all rows of sale/,
    });
    const lines = await take(
      follow(third, "topic=$rows/sale&from=0"),
      ({ payload }) => payload?.op === "complete",
    );
    t.strictSame(
      lines.map(({ id, payload }) => `${id} ${payload?.op}`),
      ["0 undefined", "2 reset", "3 reset", "4 snapshot", "5 complete"],
    );
    t.match(
      (await trivet("status")).stdout,
      /^stream +messages 1 to \d, .* of 1 MiB; captures \$rows\/sale, \$rows\/stock$/m,
    );
    t.match(await (await fetch(`${second.url}/stream?topic=$rows/#`)).json(), {
      code: "bad-parameter",
      error: /write # as %23/,
    });
  });

  await t.test(
    "a reader that resumes on another box gets every sale once, while leaders are killed",
    async (t) => {
      const seen = [] as Line[];
      const sales = 60;
      const reading = (async () => {
        for (let from = 5, nth = 0; seen.length < sales; nth++) {
          const agent = nth % 2 === 0 ? first : second;
          await take(follow(agent, `topic=$rows/+&from=${from}`), (line) => {
            from = line.id ?? from;
            return line.topic !== undefined && seen.push(line) === sales;
          }).catch(() => undefined);
        }
      })();
      for (let nth = 1; nth <= sales; nth++) {
        const victim = { 20: first, 40: second }[nth];
        await Promise.all([sell(1 + nth), victim?.kill()]);
        await sell(1 + nth);
        victim?.start();
        if (victim) await untilWhole();
      }
      await reading;
      t.strictSame(
        seen.map(({ id, payload }) => [id, payload?.key?.id]),
        Array.from({ length: sales }, (_, nth) => [6 + nth, 2 + nth]),
      );
    },
  );

  await t.test(
    "a browser shows the sales of another box, also those made while its own was down",
    async (t) => {
      const browser = await chromium.launch({ executablePath: pathOf("chromium") });
      t.teardown(() => browser.close());
      const page = await browser.newPage();
      await page.goto(origin);
      await page.evaluate(`new Promise((open) => {
      const source = new EventSource("${second.url}/stream?topic=$rows/sale");
      source.addEventListener("position", open);
      source.onmessage = ({ data }) => document.body.append(JSON.parse(data).payload.row.id, " ");
    }).then(() => null)`);
      await sell(101);
      await page.getByText("101").waitFor();
      await second.kill();
      await sell(102);
      second.start();
      await sell(103);
      await page.getByText("103").waitFor({ timeout: DEADLINE_MS });
      t.equal(await page.textContent("body"), "101 102 103 ");
    },
  );

  await t.test("a browser is told to try again if the node has too many watches", async (t) => {
    const over = new AbortController();
    t.teardown(() => over.abort());
    const open = (accept: string) =>
      fetch(`${third.url}/stream`, { headers: { accept }, signal: over.signal });
    const watches: Response[] = [];
    while (!watches.some(({ status }) => status === 503))
      watches.push(...(await Promise.all(Array.from({ length: 20 }, () => open("*/*")))));
    // A watch of an earlier test may end only now, and make room for one more. Only a refusal has a length.
    const refused = await until("a refusal", DEADLINE_MS, async () => {
      const response = await open("text/event-stream");
      watches.push(response);
      return response.headers.has("content-length") ? response : null;
    });
    t.equal(refused.status, 200);
    t.match(await refused.text(), /^retry: 1000\n\nevent: problem\ndata: {"code":"overloaded".*\n\n$/);
  });

  await t.test("a reader is told what it has lost", async (t) => {
    await third.execute(["UPDATE sale SET what = hex(zeroblob(20000))"]);
    // The stream is read from this follower's replica, which may apply the write after the leader has confirmed it.
    await third.query("SELECT 1", "linearizable");
    const lines = await take(follow(third, "from=4"), ({ topic }) => topic !== undefined);
    const [, { id = 0, lost } = {}, message] = lines;
    t.ok(id > 4 && lost === id - 4 && message?.id === id + 1, JSON.stringify([id, lost, message?.id]));
    t.strictSame(
      await take(follow(third, "from=99999"), () => true),
      [{ id: 0, lost: null }],
      "an id from another cluster",
    );
  });

  await t.test("the leader's setting replaces the captured tables", async (t) => {
    const alone = await TestCluster.start(1, ["--capture", "Sale,later"]);
    t.teardown(() => alone.end());
    const agent = await alone.untilLed();
    await agent.execute(["CREATE TABLE sale (id INTEGER PRIMARY KEY)"]);
    const shown = /^warning +The table later is not captured.*captures \$rows\/sale$/ms;
    await until(
      "status shows it",
      DEADLINE_MS,
      async () => shown.test((await runTrivet(["status", "--api", agent.url])).stdout) || null,
    );
    t.match(await runTrivet(["status", "--check", "--api", agent.url]), { code: 3, stdout: /^degraded: / });
    t.match(await runTrivet(["capture", "sale", "--off", "--api", agent.url]), {
      code: 1,
      stderr: /Change that setting/,
    });
  });

  await t.test("a reader is told if its box has lost the quorum", async (t) => {
    const lines = follow(third, "timeout=2s");
    await lines.next();
    await Promise.all([first.kill(), second.kill()]);
    t.match((await lines.next()).value, { code: /^(?:no-leader|timeout)$/ });
    await lines.return(null);
  });
});
