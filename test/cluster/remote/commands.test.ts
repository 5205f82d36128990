import { stat, writeFile } from "node:fs/promises";
import { setTimeout as delay } from "node:timers/promises";
import { chromium } from "playwright-core";
import { type Test, t } from "tap";
import { type Desk, Office, Till, WAIT_MS } from "../../harness/fleet/desk.ts";
import { pathOf } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** Runs `trivet site connect`, and resolves with the dashboard's URL. */
async function connect(t: Test, desk: Desk): Promise<URL> {
  const output = desk.start(t, "site connect 0421");
  return new URL(
    await until("the URL", DEADLINE_MS, async () => /^Dashboard +(\S+)/m.exec(output())?.[1] ?? null),
  );
}

t.test("an operator works at remote sites", async (t) => {
  const office = await Office.open(t, "0421", "0007", "0008");
  const collected = await office.collect(t);
  const lone = await office.prepareBox("0007", "till-1", "--boxes=1", "--remote-access", "reader");
  lone.start();
  const boxes = await office.openSite("0421");
  await new Till(boxes).sell();
  await new Till([lone]).sell();

  await t.test("commands that use the API run there, on any box", async (t) => {
    // The agent looks for a missing captured table only every few seconds.
    await office.until("--site 0421 status", /^HA: yes/);
    await office.until("--site 0007 status", /^HA: no/);
    const names = boxes.map(({ name }) => name);
    const shown = await Promise.all(
      names.map((name) => office.run(`status --json --site 0421 --node ${name}`)),
    );
    t.strictSame(
      shown.map((text) => JSON.parse(text).node.name),
      names,
      "also at the same time",
    );
    t.match(await office.run("--site 0421 logs --node till-3"), /Serving\. .*name=till-3/);
    t.match(
      await office.run("logs --site 0421 --since 1h --grep ^serving\\."),
      /^\S+Z info {2}Serving\. [^\n]*\n$/,
    );
    t.match(await office.try("logs --site 0421 --grep ("), {
      code: 2,
      stderr: "Cannot search for that pattern",
    });
    t.match(await office.try("--site 0421 --node till-2 doctor"), {
      stdout: /^ok +agent +till-2 runs version/,
    });
    t.match(
      await office.run("--site 0421 node show"),
      /^model +\S.*\ncpu +\d+ x .*\nmemory +\d.*\ntemperature .*\nbattery .*\nstorage +\/.* GiB free$/m,
    );
    await office.run("--site 0421 sql", "CREATE TABLE photo AS SELECT randomblob(500000) AS jpeg");
    await office.run("--site 0421 backup create shop.db --node till-2");
    t.ok((await stat(office.path("shop.db"))).size > 500_000);
    t.match(await office.try("--site 0421 restore shop.db"), {
      code: 2,
      stderr: /Nothing was changed. To go ahead, add --yes/,
    });
    t.match(await office.run("--site 0421 restore shop.db --yes --no-backup"), /2 rows/);
  });

  await t.test("mistakes get an error that says what to do", async (t) => {
    const cases = [
      ["--site 0412 status", 2, /no site 0412; did you mean "0421"/],
      ["--site 0008 status", 1, /Site 0008 is offline/],
      [
        "--site 0421 status --node till-9",
        1,
        /No box named till-9 is reachable. These are: till-1, till-2, till-3/,
      ],
      ["--site 0421 node leave", 2, /Add --node/],
      ["--site 0421 status --api-token-file fleet.json", 2, /your grant decides the role/],
      ["--site 0421 version", 2, /does not use a site's API/],
      ["--site 0421,0007 node remove till-1", 2, /one site at a time/],
      ["--site 0421,0007 sql DELETE", 2, /one statement that only reads/],
      ["--site 0421 node restart till-2", 1, /nothing would start it again/],
      ["--site 0421 recover --yes", 1, /No recovery is needed/],
    ] as const;
    for (const [line, code, stderr] of cases) t.match(await office.try(line), { code, stderr }, line);
  });

  await t.test("a list or a label gives one table", async (t) => {
    t.match(await office.try("--site 0421,0008,0007 status"), {
      code: 1,
      stdout: /^SITE +HEALTH.*\n.*\n0421 +HA: yes.*\n0007 +HA: no/,
      stderr: /0008: Site 0008 is offline/,
    });
    for (const site of ["0421", "0007"]) {
      await writeFile(office.path("site.yaml"), `{ fleet: shop, site: "${site}", labels: { region: west } }`);
      await office.run("fleet publish site.yaml");
    }
    t.equal(
      await office.run("--site region=west sql --mode csv", "SELECT count(*) AS sales FROM sale"),
      "SITE,sales\n0421,1\n0007,1\n",
    );
  });

  await t.test("`remote-access: reader` holds against an admin", async (t) => {
    t.match(await office.try("--site 0007 sql", "DELETE FROM sale"), {
      code: 1,
      stderr: /writer role is required, but this tunnel has the reader role/,
    });
  });

  await t.test("the dashboard opens in a browser, and only with the token", async (t) => {
    const url = await connect(t, office);
    t.equal((await fetch(`${url.origin}/status`)).status, 401);
    const headers = { authorization: `Bearer ${url.searchParams.get("token")}` };
    // A person is slower than the site's deadline for a connection's first request.
    await delay(12_000);
    t.equal((await fetch(`${url.origin}/cluster/access`, { headers })).status, 200);
    t.equal(
      (await fetch(`${url.origin}/status`, { headers: { ...headers, origin: "http://127.0.0.1:1" } })).status,
      403,
    );
    t.equal(
      (await fetch(`${boxes[0].url}/cluster/access`, { headers })).status,
      401,
      "the token works nowhere else",
    );
    const browser = await chromium.launch({ executablePath: pathOf("chromium") });
    t.teardown(() => browser.close());
    const page = await browser.newPage();
    await page.goto(url.href);
    await page.getByText("till-3").first().waitFor();
    t.strictSame(await page.context().cookies(), [], "a cookie would reach the other ports of this machine");
  });

  await t.test("a reader changes nothing, and a revocation ends the reader's tunnels", async (t) => {
    const ana = await office.hire("ana", "--role reader --sites 0421");
    t.match(await ana.run("--site region=west node list"), /^(?!.*0007).*0421 +till-/s);
    t.match(await ana.run("logs --site region=west --grep ^Serving"), /Z 0421 info {2}Serving/);
    t.match(await ana.try("--site 0007 status"), { code: 1, stderr: /grant of ana is not for site 0007/ });
    for (const line of [
      "token create x",
      "node remove till-1",
      "node restart till-1",
      "key rotate --yes",
      "capture sale",
      "node transfer --node till-2",
    ])
      t.match(await ana.try(`--site 0421 ${line}`), { code: 1, stderr: /Permission denied/ }, line);
    t.match(await ana.try("--site 0421 sql", "DELETE FROM sale"), { code: 1, stderr: /Permission denied/ });
    t.match(await ana.try("site connect 0421 --ssh till-1.0421"), {
      code: 1,
      stderr: /ssh needs the admin role/,
    });
    await ana.run("--site 0421 sql", "SELECT 'ana was here'");
    await ana.run("--site 0421 backup create copy.db");
    t.match(await office.try("grant create ana"), { code: 2, stderr: /the key of bo.*--key/ });
    t.match(await ana.try("grant revoke bo"), { code: 2, stderr: /no secrets\/fleet.key/ });

    const url = await connect(t, ana);
    const watch = await fetch(`${url.origin}/stream`, {
      headers: { authorization: `Bearer ${url.searchParams.get("token")}` },
    });
    const ended = t.rejects(watch.text(), "the open tunnel ends");
    t.match(await office.try("grant revoke ana"), { code: 3, stdout: /Not confirmed yet by .*0008\./ });
    await ended;
    for (const { name } of boxes)
      t.match(await ana.try(`--site 0421 status --node ${name}`), {
        code: 1,
        stderr: /grant of ana has been revoked\./,
      });
    await office.reloadBroker();
    t.match(await ana.try("--site 0421 status"), {
      code: 1,
      stderr: /Not authorized.*\n.*revoked or replaced/,
    });
    t.match(await office.run("grant list"), /^bo +admin +all .* valid\nana +reader +0421 .* revoked$/m);
  });

  await t.test("grants and access tokens expire", async (t) => {
    const cy = await office.hire("cy", "--days 15s");
    await cy.until("--site 0421 status", /Warning: The grant of cy expires within 1 day\. To renew/);
    await cy.until("--site 0421 status", /The grant of cy has expired/);
    t.match(await office.run("grant create bo"), /bo is admin at all sites/, "a renewal keeps the terms");
    for (const less of ["--role writer", "--sites 0421"])
      t.match(
        await office.try(`grant create bo ${less}`),
        { code: 2, stderr: /allows more.*grant revoke bo/ },
        less,
      );
    t.notMatch(await office.read("server/mosquitto.passwd"), /^cy@/m);
    await office.reloadBroker();
    const token = (await office.run("--site 0421 token create pager --role admin --ttl 15s")).trim();
    t.match(await office.run("--site 0421 token list"), /^pager +admin +20\d\d-/m);
    const use = () =>
      runTrivet(["token", "list", "--api", boxes[0].url], { env: { TRIVET_API_TOKEN: token } });
    t.match(await use(), { code: 0 });
    await until("the token is refused", DEADLINE_MS, async () => (await use()).code === 1 || null);
  });

  await t.test("a revoked admin's tokens end, and so do the tokens that those have made", async (t) => {
    const di = await office.hire("di", "--role admin --sites 0421");
    const first = (await di.run("--site 0421 token create first --role admin")).trim();
    const use = (token: string, line: string) =>
      runTrivet([...line.split(" "), "--api", boxes[0].url], { env: { TRIVET_API_TOKEN: token } });
    const second = (await use(first, "token create second --role admin")).stdout.trim();
    await di.run("--site 0421 token create --join");
    await writeFile(office.path("plug.password"), "correct horse");
    await office.run("--site 0421 token create plugs --topics plug/# --password-file plug.password");
    t.match(
      await office.run("--site 0421 token list"),
      /^first .* grant:di\n.*^second .* token:first\n.* join, .* grant:di$/ms,
    );
    const till = (await use(second, "token create till --role monitor")).stdout.trim();

    t.match(await office.try("--site 0421 token revoke first"), {
      code: 1,
      stderr: /made with first: second, till\. Nothing was changed.*token adopt.*--cascade/s,
    });
    const third = (await use(second, "token create third --role admin")).stdout.trim();
    await use(third, "token create fourth");
    t.match(await office.try("--site 0421 token revoke third --cascade"), { stdout: /made with it: fourth/ });

    t.match(await office.try("grant revoke di"), { code: 1, stderr: /at 0421.*token adopt.*--cascade/s });
    t.match(await use(first, "token list"), { code: 0 }, "a refusal changes nothing");
    await office.run("--site 0421 token adopt till");
    t.match(await office.try("grant revoke di --cascade"), {
      stdout: /admin kubeconfig.*cannot end these.*cluster key.*SSH key/s,
    });
    await office.until("--site 0421 token list", /^(?!.*(?:first|second|join)).*^plugs .* grant:bo$/ms);
    for (const token of [first, second]) t.match(await use(token, "token list"), { code: 1 });
    t.match(await use(till, "token list"), { stderr: /this token has the monitor role/ }, "the till goes on");
    t.match(
      await office.read("audit.jsonl"),
      /"user":"bo".*"event":"grant created".*"name":"di","sites":\["0421"\],"role":"admin".*"grants revoked","name":"di"/s,
    );
  });

  await t.test("head office has the audit trail", async (t) => {
    const wanted = [
      { event: "document applied", document: "site" },
      { event: "tunnel opened", who: "grant:ana", role: "reader", service: "api" },
      { event: "tunnel ended", who: "grant:ana", reason: "The grant of ana has been revoked." },
      { event: "request accepted", who: "grant:bo", from: "tunnel", what: "POST /boot" },
      { event: "login rejected", service: "tunnel", who: "grant:ana" },
      { event: "request ended", who: "grant:ana", sql: "SELECT 'ana was here'", status: 200 },
      { event: "request accepted", who: "grant:ana", what: "GET /db/backup" },
      { event: "request refused", who: "grant:ana", what: "POST /cluster/access?name=x&role=reader" },
      { event: "request accepted", what: "POST /cluster/access?name=plugs&role=reader&topics=plug%2F%23" },
      { event: "token revoked", name: "second", maker: "token:first" },
      { event: "token revoked", name: "fourth", who: "grant:bo" },
    ];
    for (const fields of wanted) {
      const matches = ({ topic, body }: ReturnType<typeof collected>[number]) =>
        topic === "$audit" && Object.entries(fields).every(([name, value]) => body[name] === value);
      t.ok(await until(JSON.stringify(fields), WAIT_MS, async () => collected().find(matches) ?? null));
    }
    t.notMatch(JSON.stringify(collected()), /scrypt/, "no reader sees a password's hash");
  });
});
