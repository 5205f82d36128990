import { t } from "tap";
import { fieldsOf } from "../../../agent/platform/encoding/codec.ts";
import { ID_LIMIT } from "../../../agent/protocol/link/private-message.ts";
import { Company, ENGINES } from "../../harness/fleet/company.ts";
import { WAIT_MS } from "../../harness/fleet/desk.ts";
import { changesOf, Thief } from "../../harness/fleet/thief.ts";
import { operate } from "../../harness/key-cluster.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { until } from "../../harness/until.ts";

const SALES =
  "SELECT cents, count(*), count(purged_at), count(gone_at) FROM sale GROUP BY cents ORDER BY cents";
const sale = (op: string, id: number, cents: number) => ({ op, key: { id }, row: { id, cents } });

for (const engine of ENGINES)
  await t.test(`after a theft, with ${engine}`, async (t) => {
    const company = await Company.open(t, engine, { sites: ["0421"] });
    const { office, collector } = company;
    const shop = await company.openSite("0421");
    await shop.execute(
      "CREATE TABLE sale (id INTEGER PRIMARY KEY, cents INTEGER)",
      "CREATE TABLE stock (sku PRIMARY KEY)",
    );
    const createToken = async (box: typeof shop.box, name: string, role: string) =>
      (await operate(box, "token", "create", name, "--role", role)).trim();
    const till = await createToken(shop.box, "till", "writer");
    const manager = await createToken(shop.box, "manager", "admin");
    await company.untilCurrent("0421", shop);
    await shop.sell(10, 100);
    await shop.execute("DELETE FROM sale WHERE id <= 4");
    await company.untilRows("0421", SALES, "100 10 4 0");
    const tokenRevision = async () => fieldsOf((await company.view("0421")).report).tokenRevision > 0;
    await office.try("fleet status");
    await company.until(null, tokenRevision, true);
    const since = new Date().toISOString();

    // The thief takes a spare card, joins from the street under a name of his own, and makes a token.
    const intruder = await office.prepareBox("0421", "printer");
    intruder.start();
    const history = async () => (await company.view("0421")).events.map(({ event }) => event).join("\n");
    await company.until(null, async () => /A new box has joined: printer \(/.test(await history()), true);
    const backdoor = await createToken(intruder, "backdoor", "writer");
    await company.untilRows(
      "0421",
      "SELECT payload ->> 'name' FROM trivet_message WHERE payload ->> 'event' = 'node joined'",
      "printer",
    );

    const [timeline = ""] = await company.rows("SELECT DISTINCT timeline FROM trivet_message");
    const thief = await Thief.rob(t, office, "0421");
    const forgeries = [
      sale("insert", 900, 7),
      sale("update", 5, 7),
      { op: "delete", key: { id: 6 }, replaced: true },
    ];
    await thief.send({ timeline, ...changesOf("sale", 1_000_000, forgeries) });
    await thief.send({
      timeline: "bad",
      ancestors: null,
      keepPurged: ["sale"],
      ...changesOf("sale", 1, [sale("snapshot", 1, 7), { op: "delete", key: { id: 1 } }]),
    });
    await thief.send({ timeline, last: ID_LIMIT - 1 });
    t.match(await company.rows(SALES), [/^7 /, /^100 /], "the forgeries count");
    thief.leave();
    await shop.sell(10, 200);
    // A restart saves the wait for the site's next attempt to connect.
    await shop.box.stop();
    shop.box.start();
    await company.untilRows(null, "SELECT count(*) FROM sale WHERE cents = 200", "10");
    await shop.execute("DELETE FROM sale WHERE id IN (7, 11)");

    const rekey = (...flags: readonly string[]) =>
      office.try(`site rekey 0421 --collector ${collector.url}`, ...flags);
    t.match(await rekey("--stolen=card"), { code: 2, stderr: /needs --since/ });
    t.match(await rekey("--stolen=printer", `--since=${since}`), {
      code: 2,
      stderr: /had no box printer\. It had till \(/,
    });
    t.match(await rekey("--stolen=abcdef01", `--keep=${"abcdef01".repeat(4)}`, `--since=${since}`), {
      code: 2,
      stderr: /cannot be in --keep/,
    });
    t.match(await rekey("--stolen=card", "--since=2d"), {
      code: 1,
      stderr: /no report of site 0421 from before.*\n.*--keep/,
    });
    t.match(await rekey("--stolen=card", `--since=${since}`), {
      code: 0,
      stdout: /Wi-Fi.*keeps only that box and till \(\w{8}\)\./s,
    });
    await office.reloadBroker();
    await company.untilRows(null, SALES, "100 10 4 0");
    t.strictSame(
      await company.rows("SELECT count(*) FROM trivet_set_aside WHERE payload -> 'row' -> 'cents' = '7'"),
      ["3"],
    );
    t.match(
      await office.read("audit.jsonl"),
      /"user":"bo".*"event":"site rekeyed after a theft","site":"0421"/,
    );

    const carrier = await office.prepareBox("0421", "till-2");
    carrier.start();
    await until(
      "the recovery from the theft",
      WAIT_MS,
      async () => carrier.lines.some((line) => line.includes("credentials replaced")) || null,
    );
    // A removed node stays in the list until it counts as down.
    await office.until(`node list --api ${shop.box.url}`, /^(?!.*printer).*\btill .*\btill-2 /s);
    const keyOf = async ({ directory }: typeof intruder) =>
      (await runTrivet(["key", "show", "--data", directory])).stdout;
    t.not(await keyOf(intruder), await keyOf(shop.box), "the thief's box lacks the new cluster key");
    const statusWith = async (token: string) =>
      (await fetch(`${shop.box.url}/cluster/key`, { headers: { authorization: `Bearer ${token}` } })).json();
    t.match(await statusWith(backdoor), { code: "wrong-token" }, "the thief's token is revoked");
    t.match(
      await statusWith(manager),
      { code: "wrong-token" },
      "so is every admin's, since it may be on the card",
    );
    t.match(await statusWith(till), { code: "role-too-low" }, "other earlier tokens are not");

    await company.untilCurrent("0421", shop);
    t.strictSame(await company.rows(SALES), ["100 10 5 0", "200 10 1 0"]);
    t.strictSame(
      await company.rows("SELECT count(*) FROM trivet_message GROUP BY timeline, id HAVING count(*) > 1"),
      [],
    );
  });
