import { once } from "node:events";
import { appendFile, readFile, writeFile } from "node:fs/promises";
import { connect as connectTcp } from "node:net";
import { connect, type TLSSocket } from "node:tls";
import { connectAsync } from "mqtt";
import { generate, type Packet } from "mqtt-packet";
import { type Test, t } from "tap";
import { ROLES } from "../../../agent/core/security/access-tokens.ts";
import { readPerson } from "../../../agent/desk/fleet/grants.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { usersOf } from "../../../agent/server/gate/user-name.ts";
import { Office } from "../../harness/fleet/desk.ts";
import { parameter } from "../../harness/parameter.ts";

const ATTACK_MS = parameter("ATTACK_MS", 3_000);
const LARGE = Buffer.alloc(250_000);
const topicsOf = (site: string | number) => fleetTopics({ fleet: "shop", site: `${site}` });
const publish = (topic: string, payload: Buffer): Packet => ({
  cmd: "publish",
  topic,
  payload,
  qos: 0,
  retain: true,
  dup: false,
});
const subscribe = (topics: readonly string[]): Packet => ({
  cmd: "subscribe",
  messageId: 1,
  subscriptions: topics.map((topic) => ({ topic, qos: 1 })),
});

/** Each yields the packets of one way to fill the broker. `own` is a topic that the login may write and read. */
const ATTACKS: Record<string, (nth: number, own: string) => readonly Packet[]> = {
  retained: (nth) =>
    [topicsOf(nth).tunnelIn, topicsOf(nth).receipt, topicsOf(nth).resent].map((topic) =>
      publish(topic, LARGE),
    ),
  subscriptions: (nth) => [
    subscribe(Array.from({ length: 16 }, (_, each) => `${nth}-${each}${"/x".repeat(100)}`)),
  ],
  shared: (nth) => [subscribe([`$share/${nth}/#`])],
  unread: (nth, own) => [nth === 0 ? subscribe([own]) : publish(own, LARGE)],
  amplified: (nth, own) => [nth === 0 ? publish(own, LARGE) : subscribe(Array(16).fill(own))],
  frames: () => Array(100).fill(publish(topicsOf("0421").tunnelIn, Buffer.of(1))),
};

t.test("no login and no stranger can stop the fleet's broker", async (t) => {
  const office = await Office.open(t, "0421", "0666");
  const { broker, authorities: ca } = JSON.parse(await office.read("fleet.json"));
  const box = await office.prepareBox("0421", "till", "--boxes=1");
  box.start();
  const open = async (t: Test, maxVersion: "TLSv1.2" | "TLSv1.3" = "TLSv1.3"): Promise<TLSSocket> => {
    const socket = connect({ host: new URL(broker).hostname, port: 8883, ca, maxVersion }).on(
      "error",
      () => undefined,
    );
    t.teardown(() => void socket.destroy());
    await once(socket, "secureConnect");
    return socket;
  };
  let edition = 0;
  const assertServing = async (t: Test): Promise<void> => {
    await writeFile(
      office.path("site.yaml"),
      `{ fleet: shop, site: "0421", labels: { edition: e${++edition} } }`,
    );
    const { version } = JSON.parse(await office.run("fleet publish site.yaml --replace --json"));
    await office.until("fleet status 0421 --json", new RegExp(`"site": ${version}\\b`));
    const [gate = 0, mosquitto = 0] = await office.server.peakMib();
    t.ok(gate < 400 && mosquitto < 150, `the gate has needed ${gate} MiB, and Mosquitto ${mosquitto}`);
  };
  const logins = new Map<string, { username: string; password: string; own: string }>([
    [
      "a site",
      {
        username: "0666",
        password: JSON.parse(await office.read("secrets/0666.site")).password,
        own: topicsOf("0666").status,
      },
    ],
    [
      "the collector",
      {
        username: "collector",
        password: (await office.read("secrets/collector.password")).trim(),
        own: topicsOf("").echo,
      },
    ],
  ]);
  const loginOf = async (name: string, terms: string) => {
    const before = process.cwd();
    process.chdir((await office.hire(name, terms)).directory);
    const { grant, password } = readPerson(JSON.parse(await readFile("fleet.json", "utf8")));
    process.chdir(before);
    return { username: usersOf(grant)[0] ?? "", password: password ?? "", own: topicsOf("").echo };
  };
  for (const role of ROLES) logins.set(`a ${role}`, await loginOf(role, `--role ${role}`));
  await office.run("fleet publish");
  await assertServing(t);

  for (const [who, { username, password, own }] of logins)
    await t.test(who, async (t) => {
      let isOver = false;
      const attack = async (): Promise<void> => {
        for (let round = 0; !isOver || round < Object.keys(ATTACKS).length; round++) {
          const packetsOf = Object.values(ATTACKS)[round % Object.keys(ATTACKS).length] ?? (() => []);
          // This client never reads.
          const socket = (await open(t)).pause();
          socket.write(
            generate({
              cmd: "connect",
              clientId: "x",
              clean: false,
              username,
              password: Buffer.from(password),
            }),
          );
          const timer = setTimeout(() => socket.destroy(), ATTACK_MS / 5);
          for (let nth = 0; !socket.destroyed; nth++)
            await new Promise((resolve) =>
              socket.write(Buffer.concat(packetsOf(nth, own).map((packet) => generate(packet))), () =>
                setImmediate(resolve),
              ),
            );
          clearTimeout(timer);
        }
      };
      await Promise.all([attack(), assertServing(t).finally(() => (isOver = true))]);
    });

  await t.test("1,200 strangers announce a large CONNECT", async (t) => {
    for (let nth = 0; nth < 1_200; nth += 50)
      await Promise.all(
        Array.from({ length: 50 }, async () => (await open(t)).write(Buffer.of(0x10, 0x80, 0xd0, 0x0f))),
      );
    await assertServing(t);
  });

  await t.test("8,000 strangers announce a large TLS handshake", async (t) => {
    const announce = async (): Promise<void> => {
      const socket = connectTcp({ host: new URL(broker).hostname, port: 8883 }).on("error", () => undefined);
      t.teardown(() => void socket.destroy());
      await once(socket.resume(), "connect");
      socket.write(Buffer.from("160301000401020000", "hex"));
    };
    for (let nth = 0; nth < 8_000; nth += 50) await Promise.all(Array.from({ length: 50 }, announce));
    await assertServing(t);
  });

  await t.test("strangers stall the refusal of their login", async (t) => {
    for (let nth = 0; nth < 40; nth++) {
      const socket = await open(t, "TLSv1.2");
      socket.write(generate({ cmd: "connect", clientId: "x", username: "x", password: Buffer.from("x") }));
      socket.renegotiate({}, () => undefined);
      socket.pause();
    }
    await assertServing(t);
  });

  await t.test("a grant loses its login when it expires", async (t) => {
    const { username, password } = await loginOf("temp", "--days 8s");
    const logIn = () =>
      connectAsync(broker, { username, password, ca, keepalive: 1, reconnectPeriod: 0 }, false);
    await once((await logIn()).on("error", () => undefined) as never, "close");
    await t.rejects(logIn(), /Not authorized/);
    await t.rejects(
      connectAsync(broker, { username: username.replace(/\d+$/, "9999999999"), password, ca }, false),
      /Not authorized/,
    );
  });

  await t.test("the broker restarts with its documents, and little else", async (t) => {
    await office.server.restart("SIGTERM");
    t.ok((await readFile(office.path("server/mosquitto.db"))).length < 1_000_000);
    t.match(await office.run("fleet doctor"), /^ok +document/m);
    await box.kill();
    box.start();
    await assertServing(t);
  });

  await t.test(
    "it starts without a database that it cannot load, and head office sends the documents again",
    async (t) => {
      await box.kill();
      await appendFile(office.path("fleet.yaml"), "apps: { till: { vat: 7 } }\n");
      const { version } = JSON.parse(await office.run("fleet publish --json"));
      await office.server.stop("SIGTERM");
      await writeFile(office.path("server/mosquitto.db"), "not a database, but long enough for its header");
      await office.server.restart();
      t.match(office.server.lines.join("\n"), /could not load its database/);
      box.start();
      await office.until("fleet status 0421 --json", new RegExp(`"fleet": ${version}\\b`));
    },
  );
});
