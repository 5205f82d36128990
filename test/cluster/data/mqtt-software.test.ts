import { execFile } from "node:child_process";
import { readFile, writeFile } from "node:fs/promises";
import { createConnection } from "node:net";
import { join } from "node:path";
import { promisify } from "node:util";
import { generate, type Packet } from "mqtt-packet";
import { t } from "tap";
import { connectDevice } from "../../harness/clients/mqtt-site.ts";
import { publishOf, RawClient } from "../../harness/clients/raw-client.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { operate } from "../../harness/key-cluster.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { MqttPackets } from "../../harness/mqtt-packets.ts";
import { needPrograms } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

needPrograms("mosquitto", "mosquitto_pub");

const run = promisify(execFile);

t.test("ordinary device software", async (t) => {
  const [port = 0, otherPort = 0] = await freePorts(2);
  const cluster = await TestCluster.start(1, [
    "--device-mqtt",
    `127.0.0.1:${port}`,
    "--device-retained",
    "100000",
  ]);
  t.teardown(() => cluster.end());
  const agent = await cluster.untilLed();
  const desk = t.testdir();
  const createToken = (name: string, ...flags: readonly string[]) =>
    operate(agent, "token", "create", name, ...flags);
  const mosquittoSub = async (at: number, topic: string, ...more: readonly string[]): Promise<string> =>
    (await run("mosquitto_sub", ["-p", `${at}`, "-t", topic, "-W", "60", "-C", "1", ...more])).stdout.trim();

  await until("the box has loaded its tokens", DEADLINE_MS, () =>
    connectDevice(t, port, { username: "a", password: "b" }).then(
      () => null,
      ({ message }: Error) => /Bad User/.exec(message),
    ),
  );

  await t.test("a device logs in with a user name and a short password", async (t) => {
    const file = join(desk, "password");
    await writeFile(file, "short\n");
    await t.rejects(
      createToken("plug", "--topics", "plug/#", "--password-file", file),
      /at least 8 characters/,
    );
    await writeFile(file, "grüner tee\n");
    await t.rejects(createToken("plug", "--password-file", file), /needs --topics/);
    t.equal(
      await createToken("plug", "--role", "writer", "--topics", "plug/#", "--password-file", file),
      "Devices can now log in as plug.",
    );
    const publish = (user: string, password: string) =>
      run("mosquitto_pub", [
        "-p",
        `${port}`,
        "-u",
        user,
        "-P",
        password,
        "-t",
        "plug/1",
        "-m",
        "on",
        "-q",
        "1",
      ]);
    await t.rejects(publish("plug", "green tea"), /bad user name or password/);
    await t.resolves(publish("plug", "grüner tee"));
    await t.rejects(publish("plug", "green tea"), /bad user name or password/);
    await t.rejects(publish("other", "grüner tee"), /bad user name or password/);
    await operate(agent, "backup", "create", join(desk, "backup.db"));
    t.notMatch(`${await readFile(join(desk, "backup.db"))}${agent.lines}`, "grüner");
    const plug = await connectDevice(t, port, { username: "plug", password: "grüner tee" });
    await operate(agent, "token", "revoke", "plug");
    await until("the device is disconnected", DEADLINE_MS, async () => !plug.connected || null);
    await t.rejects(publish("plug", "grüner tee"), /bad user name or password/);
  });

  await t.test(
    "Home Assistant's 3,000 subscriptions fit into one token's share, also when it reconnects",
    async (t) => {
      const login = {
        clientId: "home",
        username: "any",
        password: await createToken("home", "--role", "writer"),
      };
      const filters = [
        ...Array.from(
          { length: 3_000 },
          (_, nth) => `zigbee2mqtt/Living room ceiling bulb ${nth}/availability`,
        ),
        ...Array.from({ length: 30 }, (_, nth) => [
          `homeassistant/c${nth}/+/config`,
          `homeassistant/c${nth}/+/+/config`,
        ]).flat(),
      ];
      for (const _ of [1, 2]) {
        const home = await connectDevice(t, port, login);
        for (let from = 0; from < filters.length; from += 500)
          await home.subscribeAsync(filters.slice(from, from + 500), { qos: 1 });
        await home.publishAsync(filters[2_999] ?? "", "online", { qos: 1 });
        t.match(
          await until("a message", DEADLINE_MS, async () => home.inbox[0] ?? null),
          /bulb 2999.*online/,
        );
      }
    },
  );

  await t.test("a plug that publishes outside its topics stays connected, and obeys", async (t) => {
    const token = await createToken("tasmota", "--role", "writer", "--topics", "cmnd/#,stat/#");
    const [[plug], screen] = await Promise.all([
      RawClient.connect({ port }, { username: "any", password: Buffer.from(token) }),
      connectDevice(t, port),
    ]);
    await screen.subscribeAsync(["tasmota/#", "tele/#", "stat/#"], { qos: 1 });
    await plug.subscribe("cmnd/plug/#");
    const discovery = "tasmota/discovery/A4CF12/config";
    plug.send(publishOf(discovery, "{}", { qos: 0, retain: true }));
    t.match(await plug.publish("tasmota/other", "{}"), { cmd: "puback" });
    t.match(await plug.publish("tasmota/other", "{}", { qos: 2 }), { cmd: "pubrec" });
    t.match(await plug.request({ cmd: "pubrel", messageId: 1 }), { cmd: "pubcomp" });
    await screen.publishAsync("cmnd/plug/POWER", "ON", { qos: 1 });
    t.strictSame(await plug.receive(), ["cmnd/plug/POWER=ON"]);

    const will = { topic: "tele/plug/LWT", payload: Buffer.from("Offline") };
    const login = { clientId: "plug", username: "any", password: Buffer.from(token), will };
    t.match((await RawClient.connect({ port }, login))[1], { returnCode: 0 }, "a forbidden will is ignored");
    const [successor] = await RawClient.connect({ port }, login);
    await successor.publish("stat/plug/POWER", "ON");
    await until("the plug's state", DEADLINE_MS, async () => screen.inbox[0] ?? null);
    t.strictSame(screen.inbox, ["stat/plug/POWER=ON"], "no forbidden message is delivered");
    t.match(await runTrivet(["status", "--check", "--api", agent.url]), {
      code: 0,
      stdout: `notice   An MQTT client of the token tasmota may not publish on ${discovery}, so`,
    });
  });

  await t.test("expired retained messages give their space back", async (t) => {
    const device = await connectDevice(t, port);
    const retain = (topic: string, messageExpiryInterval: number) =>
      device.publishAsync(topic, Buffer.alloc(60_000), {
        qos: 1,
        retain: true,
        properties: { messageExpiryInterval },
      });
    const check = () => runTrivet(["status", "--check", "--api", agent.url]);
    t.match(await check(), { code: 0 });
    await retain("price/1", 10);
    await t.rejects(retain("price/2", 600), /Quota exceeded/);
    t.match(await check(), { code: 3, stdout: /have reached the limit on retained messages/ });
    await until("there is room", DEADLINE_MS, () => retain("price/2", 600).catch(() => null));
  });

  await t.test("a Mosquitto bridge with its default settings", async (t) => {
    const token = await createToken("bridge", "--role", "writer", "--topics", "hall/#");
    const more = `connection shop\naddress 127.0.0.1:${port}\nremote_clientid hall\nremote_username any\nremote_password ${token}\ntopic hall/# both 1\n`;
    const screen = await connectDevice(t, port);
    await screen.subscribeAsync(["hall/#", "$SYS/broker/connection/+/state"], { qos: 1 });
    await screen.publishAsync("hall/light", "on", { qos: 1, retain: true });
    const mosquitto = await Mosquitto.start({ port: otherPort, users: null, more });
    t.teardown(() => mosquitto.end());
    t.equal(await mosquittoSub(otherPort, "hall/light"), "on");
    t.equal(await mosquittoSub(otherPort, "hall/light", "-F", "%r"), "1", "the message is still retained");
    await run("mosquitto_pub", ["-p", `${otherPort}`, "-t", "hall/door", "-m", "open", "-q", "1"]);
    await until("the door", DEADLINE_MS, async () => screen.inbox.includes("hall/door=open") || null);
    await mosquitto.kill();
    await until("the will", DEADLINE_MS, async () => screen.inbox.at(-1)?.endsWith("state=0") || null);
    const state = "$SYS/broker/connection/hall/state";
    t.strictSame(
      screen.inbox,
      ["hall/light=on", `${state}=1`, "hall/door=open", `${state}=0`],
      "no message loops",
    );
    await t.rejects(screen.publishAsync(state, "1", { qos: 1 }), /Not authorized/);
    const reader = await connectDevice(t, port, {
      clientId: "hall",
      username: "any",
      password: await createToken("viewer"),
    });
    await t.rejects(reader.publishAsync(state, "1", { qos: 1 }), /Not authorized/);
  });

  await t.test("the figures under $SYS", async (t) => {
    t.match(await mosquittoSub(port, "$SYS/broker/version"), /^trivet version \d/);
    t.ok(Number(await mosquittoSub(port, "$SYS/broker/clients/connected")) >= 1);
    t.match(
      await mosquittoSub(port, "$SYS/broker/uptime", "-R"),
      /^\d+ seconds$/,
      "they are published again",
    );
    t.ok(Number(await mosquittoSub(port, "$SYS/broker/publish/messages/received")) >= 5);
  });

  await t.test("user properties keep their order", async (t) => {
    const properties = ["b 1", "a 2", "b 3"].flatMap((pair) => [
      "-D",
      "publish",
      "user-property",
      ...pair.split(" "),
    ]);
    await run("mosquitto_pub", [
      "-p",
      `${port}`,
      "-V",
      "5",
      "-t",
      "order",
      "-m",
      "x",
      "-r",
      "-q",
      "1",
      ...properties,
    ]);
    t.equal(await mosquittoSub(port, "order", "-V", "5", "-F", "%P"), "b:1 a:2 b:3");
  });

  await t.test("a damaged packet that ends a connection to Mosquitto also ends one to Trivet", async (t) => {
    const mosquitto = await Mosquitto.start({ port: otherPort, users: null });
    t.teardown(() => mosquitto.end());
    const tolerated: string[] = [];
    const counts: Record<string, number> = { cases: 0, trivet: 0, mosquitto: 0 };
    const all = [...damage(4), ...damage(5)];
    for (let from = 0; from < all.length; from += 100)
      await Promise.all(
        all.slice(from, from + 100).map(async (bytes, nth) => {
          const ours = await survives(port, bytes(from + nth), from + nth);
          const theirs = await survives(otherPort, bytes(from + nth), from + nth);
          for (const [name, isCounted] of Object.entries({ cases: true, trivet: ours, mosquitto: theirs }))
            counts[name] = Number(counts[name]) + Number(isCounted);
          if (ours && !theirs) tolerated.push(bytes(0).toString("hex"));
        }),
      );
    t.ok(Number(counts["trivet"]) > 100, `the connection survives in ${JSON.stringify(counts)}`);
    t.strictSame(tolerated, []);
  });
});

/** Yields conversations that end with a PINGREQ, in each of which one packet has one wrong byte, or one byte too many or too few. */
function* damage(protocolVersion: 4 | 5): Generator<(nth: number) => Buffer> {
  const properties = {
    payloadFormatIndicator: false,
    contentType: "c",
    responseTopic: "r",
    messageExpiryInterval: 9,
    userProperties: { a: "b" },
  };
  const hello = (nth: number): Packet => ({
    cmd: "connect",
    protocolVersion,
    clientId: `${100_000 + nth}`,
    keepalive: 60,
    username: "u",
    will: { topic: "w", payload: Buffer.from("x"), qos: 1, properties: { willDelayInterval: 0 } },
    properties: { sessionExpiryInterval: 0, receiveMaximum: 9, requestProblemInformation: true },
  });
  const samples: readonly (Packet | null)[] = [
    null,
    publishOf("a/b", "x", { qos: 0, properties }),
    publishOf("a/b", "x", { qos: 1 }),
    {
      cmd: "subscribe",
      messageId: 1,
      subscriptions: [{ topic: "s/+", qos: 1 }],
      properties: { subscriptionIdentifier: 1 },
    },
    { cmd: "unsubscribe", messageId: 1, unsubscriptions: ["s/#"] },
    { cmd: "pubrel", messageId: 1 },
    { cmd: "pingreq" },
  ];
  const encode = (packet: Packet): Buffer => generate(packet, { protocolVersion });
  for (const sample of samples) {
    const converse = (change: (bytes: Buffer) => Buffer) => (nth: number) =>
      Buffer.concat([
        ...(sample ? [encode(hello(nth))] : []),
        change(encode(sample ?? hello(nth))),
        encode({ cmd: "pingreq" }),
      ]);
    const resize = (bytes: Buffer, by: number): Buffer =>
      Buffer.concat([bytes], bytes.length + by).fill(bytes.length + by - 2, 1, 2);
    yield converse((bytes) => resize(bytes, 1));
    if (sample?.cmd !== "pingreq") yield converse((bytes) => resize(bytes, -1));
    // The second byte is the length. A wrong one would only make the broker wait for more.
    for (let at = 0; at < encode(sample ?? hello(0)).length; at += at === 0 ? 2 : 1)
      for (const byte of [0x00, 0x01, 0x02, 0x03, 0x0b, 0x23, 0x2b, 0x7f, 0x80, 0xff])
        yield converse((bytes) => bytes.fill(byte, at, at + 1));
  }
}

/** Resolves with true if the broker answers the last PINGREQ, and with false if it closes the connection. */
function survives(port: number, bytes: Buffer, nth: number): Promise<boolean> {
  const packets = new MqttPackets();
  let pings = new MqttPackets().push(bytes).filter(([type]) => type === 0xc0).length;
  const socket = createConnection({
    port,
    host: "127.0.0.1",
    localAddress: `127.2.${nth % 8}.${1 + (nth % 249)}`,
  });
  socket.on("error", () => undefined).write(bytes);
  return new Promise<boolean>((resolve) =>
    socket
      .on("close", () => resolve(false))
      .on("data", (chunk) => {
        pings -= packets.push(chunk).filter(([type]) => type === 0xd0).length;
        if (pings === 0) resolve(true);
      }),
  ).finally(() => socket.destroy());
}
