import { randomBytes } from "node:crypto";
import { writeFile } from "node:fs/promises";
import { setTimeout as delay } from "node:timers/promises";
import { t } from "tap";
import { fieldsOf } from "../../../agent/platform/encoding/codec.ts";
import { connectDevice } from "../../harness/clients/mqtt-site.ts";
import { publishOf, RawClient } from "../../harness/clients/raw-client.ts";
import { Company } from "../../harness/fleet/company.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { operate } from "../../harness/key-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const QUOTA_EXCEEDED = 0x97;

t.test("one token has only its share, while a till sells and head office counts", async (t) => {
  const company = await Company.open(t, "SQLite", { sites: ["0421"] });
  const { office } = company;
  const [port = 0] = await freePorts(1);
  const limits = { sessions: 400, connections: 100, retained: 2 ** 20 };
  const flags = Object.entries(limits).map(([name, value]) => `--device-${name}=${value}`);
  const shop = await company.openSite("0421", `--device-mqtt=127.0.0.1:${port}`, ...flags);
  await writeFile(office.path("password"), "ice-cold");
  await office.run("token create fridges --device --role writer --topics fridge/# --password-file password");
  const document = await office.read("fleet.yaml");
  await writeFile(
    office.path("fleet.yaml"),
    document.replace(/^(send: .*topics: \[)/m, '$1"fridge/+/alarm", '),
  );
  await office.run("fleet publish");
  await shop.execute("CREATE TABLE sale (id INTEGER PRIMARY KEY, cents INTEGER)");
  await company.untilCurrent("0421", shop);

  let sold = 0;
  let isOpen = true;
  const selling = (async () => {
    for (; isOpen; sold++) await shop.sell(1, 1).then(() => delay(50));
  })();
  t.teardown(() => {
    isOpen = false;
  });

  const tokenOf = async (name: string, ...more: readonly string[]) => ({
    username: name,
    password: Buffer.from(await operate(shop.box, "token", "create", name, ...more)),
  });
  const fridges = { username: "fridges", password: Buffer.from("ice-cold") };
  const kitchen = await tokenOf("kitchen", "--role", "writer", "--topics", "order/#");
  const viewer = await tokenOf("viewer");
  const enter = (login: object, more: object = {}) =>
    RawClient.connect({ port }, { protocolVersion: 5, ...login, ...more });
  const untilNamed = (name: string, what: string) =>
    until(`status names ${name}`, DEADLINE_MS, async () =>
      new RegExp(`the token ${name} have used up its share of ${what}`).exec(
        await office.run(`status --api ${shop.box.url}`),
      ),
    );
  await until(
    "the site knows the login",
    DEADLINE_MS,
    async () => (await (await enter(fridges))[0].subscribe("fridge/#")) ?? null,
  );

  await t.test("its subscriptions", async (t) => {
    const subscriptions = Array.from(
      { length: 100 },
      (_, nth) => ({ topic: `${"+/".repeat(31)}${nth}`, qos: 0 }) as const,
    );
    for (let nth = 0; nth < 8; nth++) {
      const answer = await (await enter(fridges))[0].request({
        cmd: "subscribe",
        messageId: 1,
        subscriptions,
      });
      t.match(answer, { granted: { 99: QUOTA_EXCEEDED } });
    }
    await t.resolves((await connectDevice(t, port, kitchen)).subscribeAsync("order/+/+"));
    await untilNamed("fridges", "subscriptions");
  });

  await t.test("its sessions", async (t) => {
    const session = {
      ...kitchen,
      clientId: "screen",
      clean: false,
      properties: { sessionExpiryInterval: 600 },
    };
    const screen = await connectDevice(t, port, session);
    await screen.subscribeAsync("order/#", { qos: 1 });
    await screen.endAsync();
    await (await connectDevice(t, port, kitchen)).publishAsync("order/1", "soup", { qos: 1 });
    const leaveSession = async () =>
      (await enter(viewer, { properties: { sessionExpiryInterval: 604_800 } }))[0].disconnect();
    for (let count = 0; count < 2 * limits.sessions; count += 20)
      await Promise.all(Array.from({ length: 20 }, leaveSession));
    const back = await connectDevice(t, port, session);
    t.equal(await until("the order", DEADLINE_MS, async () => back.inbox[0] ?? null), "order/1=soup");
    await untilNamed("viewer", "sessions");
    t.match(shop.box.lines.join("\n"), /warn.*the token viewer have used up its share of sessions/);
  });

  await t.test("its connections", async (t) => {
    const codes = [];
    for (let nth = 0; nth <= limits.connections / 4; nth++)
      codes.push(fieldsOf((await enter(viewer, { clientId: `${nth}` }))[1]).reasonCode);
    t.strictSame(codes, [...Array(limits.connections / 4).fill(0), QUOTA_EXCEEDED]);
    t.match(
      (await enter(viewer, { clientId: "0" }))[1],
      { reasonCode: 0 },
      "a client can still replace its own connection",
    );
    t.match((await enter(kitchen))[1], { reasonCode: 0 });
    await untilNamed("viewer", "connections");
  });

  await t.test("its retained messages, which go with the token", async (t) => {
    const [hoarder] = await enter(await tokenOf("hoarder", "--role", "writer", "--topics", "junk/#"));
    const codes = [];
    for (let nth = 0; nth < 87; nth++)
      codes.push(
        fieldsOf(await hoarder.publish(`junk/${nth}`, Buffer.alloc(20_000), { retain: true })).reasonCode,
      );
    t.strictSame(codes, [...Array(13).fill(0), ...Array(74).fill(QUOTA_EXCEEDED)]);
    await t.resolves(
      (await connectDevice(t, port, kitchen)).publishAsync("order/menu", Buffer.alloc(200_000), {
        qos: 1,
        retain: true,
      }),
    );
    await untilNamed("hoarder", "retained messages");
    await operate(shop.box, "token", "revoke", "hoarder");
    await until("the messages are gone", DEADLINE_MS, async () => {
      const [probe] = await enter({});
      await probe.subscribe("junk/#");
      probe.send(publishOf("junk/end", "", { qos: 0 }));
      const [first] = await probe.receive();
      probe.socket.destroy();
      return first === "junk/end=" || null;
    });
  });

  await company.collector.kill();
  const publishAll = async (login: object, topic: string, count: number): Promise<readonly number[]> => {
    const [device] = await enter(login);
    const codes = new Set<number>();
    for (let nth = 0; nth < count; nth++)
      codes.add(fieldsOf(await device.publish(topic, randomBytes(25_000))).reasonCode);
    device.socket.destroy();
    return [...codes];
  };
  const isFull = async () =>
    /messages that wait for head office/.test(JSON.stringify(await shop.box.status()));

  await t.test("without a collector, messages that stay at the site are never refused", async (t) => {
    // These exceed the stream's limit, and must not push out the sales.
    const codes = await Promise.all(Array.from({ length: 4 }, () => publishAll(kitchen, "order/2", 50)));
    t.strictSame(codes.flat(), [0, 0, 0, 0]);
    t.notOk(await isFull());
  });

  const ALARMS = 60;
  await t.test("a full backlog for head office stops nothing at the site", async (t) => {
    t.strictSame(await publishAll(fridges, "fridge/1/alarm", ALARMS), [0]);
    const topic = "fridge/2/alarm";
    const retained = { qos: 1, retain: true } as const;
    const watcher = await connectDevice(t, port);
    await watcher.subscribeAsync(topic, { qos: 1 });
    const [fridge] = await enter(fridges, { will: { topic, payload: Buffer.from("offline"), ...retained } });
    t.match(await fridge.publish(topic, "online", retained), { reasonCode: 0 });
    fridge.socket.destroy();
    await until("the will", DEADLINE_MS, async () => watcher.inbox[1] ?? null);
    t.strictSame(watcher.inbox, [`${topic}=online`, `${topic}=offline`]);
    const [later] = await enter({});
    await later.subscribe(topic);
    t.strictSame(await later.receive(), [`${topic}=offline`]);
    await untilNamed("fridges", "messages that wait for head office: the oldest are dropped");
    await office.until("fleet status 0421", /the token fridges have used up its share of messages/);
  });

  isOpen = false;
  await selling;
  await shop.sell(1, 1);
  company.collector.start();
  await company.untilRows("0421", "SELECT sum(cents) FROM sale", `${sold + 1}`);
  const of = (topic: string) => `FROM trivet_message WHERE topic = '${topic}'`;
  await company.untilRows("0421", `SELECT count(*) ${of("fridge/2/alarm")}`, "2");
  const [arrived, lost, overtaken] = await Promise.all(
    [
      `SELECT count(*) ${of("fridge/1/alarm")}`,
      `SELECT sum(payload ->> 'count') ${of("$lost")}`,
      `SELECT count(*) ${of("fridge/1/alarm")} AND id > (SELECT max(id) ${of("$rows/sale")})`,
    ].map(async (sql) => Number(await company.rows(sql))),
  );
  t.equal(Number(arrived) + Number(lost), ALARMS, "each alarm has arrived, or is counted as lost");
  t.strictSame(await company.rows(`SELECT DISTINCT payload ->> 'token' ${of("$lost")}`), ["fridges"]);
  t.ok(Number(overtaken) > 10, `the last sale has overtaken ${overtaken} of ${arrived} alarms`);
  await office.until("fleet status 0421", new RegExp(`lost +${lost} `));
});
