import { randomBytes } from "node:crypto";
import type { IClientOptions } from "mqtt";
import { t } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { connectDevice, type Device, MqttSite } from "../../harness/clients/mqtt-site.ts";
import { RawClient } from "../../harness/clients/raw-client.ts";
import { operate } from "../../harness/key-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const numbers = (count: number, from = 0): readonly string[] =>
  Array.from({ length: count }, (_, nth) => `${from + nth}`);
const received = (...devices: readonly Device[]): readonly string[] =>
  devices
    .flatMap(({ inbox }) => inbox.map((text) => text.replace(/^.*=/, "")))
    .sort((a, b) => Number(a) - Number(b));
const untilReceived = (count: number, ...devices: readonly Device[]) =>
  until(`${count} messages`, DEADLINE_MS, async () =>
    new Set(received(...devices)).size >= count ? received(...devices) : null,
  );

t.test("shared subscriptions and large packets on three boxes", async (t) => {
  const site = await MqttSite.start(t, "--device-rate", "20000");
  const { agents } = site.cluster;
  const [first, second, third] = agents as [AgentProcess, AgentProcess, AgentProcess];
  const work = async (agent: AgentProcess, filter: string, options: IClientOptions = {}): Promise<Device> => {
    const device = await connectDevice(t, site.portOf(agent), options);
    await device.subscribeAsync(filter, { qos: 1 });
    return device;
  };
  /** A member that takes messages, and never acknowledges one. */
  const stall = async (agent: AgentProcess, filter: string): Promise<RawClient> => {
    const [client] = await RawClient.connect({ port: site.portOf(agent) });
    await client.subscribe(filter);
    return client;
  };
  const publish = async (
    agent: AgentProcess,
    topic: string,
    texts: readonly string[],
    qos: 0 | 1 = 1,
  ): Promise<void> => {
    const device = await connectDevice(t, site.portOf(agent));
    for (const text of texts) await device.publishAsync(topic, text, { qos });
  };

  for (const qos of [1, 0] as const)
    await t.test(
      `replicas on two boxes split the messages with QoS ${qos}, and each group gets all`,
      async (t) => {
        const filter = `$share/cooks/order${qos}/#`;
        const cooks = [await work(first, filter), await work(second, filter, { protocolVersion: 4 })];
        const books = await work(second, `$share/books/order${qos}/+`);
        const plain = await work(first, `order${qos}/#`);
        await publish(third, `order${qos}/1`, numbers(100), qos);
        for (const devices of [cooks, [books], [plain]])
          t.strictSame(await untilReceived(100, ...devices), numbers(100));
        t.ok(
          cooks.every(({ inbox }) => inbox.length >= 20),
          `${cooks.map(({ inbox }) => inbox.length)}`,
        );
      },
    );

  await t.test("a restricted token cannot take the work of another", async (t) => {
    const password = await operate(first, "token", "create", "thief", "--topics", "#");
    const thief = await work(first, "$share/g/safe", { username: "any", password });
    const cook = await work(first, "$share/g/safe");
    await publish(first, "safe", numbers(10));
    for (const device of [cook, thief]) t.strictSame(await untilReceived(10, device), numbers(10));
  });

  await t.test("another member gets the unacknowledged messages of one that dies", async (t) => {
    const stalled = await stall(first, "$share/g/dies");
    const cook = await work(second, "$share/g/dies");
    await publish(third, "dies", numbers(50));
    await untilReceived(40, cook);
    t.equal(stalled.waiting, 10, "a stalled member holds up only its own");
    stalled.socket.destroy();
    t.strictSame(await untilReceived(50, cook), numbers(50));
  });

  await t.test("a group keeps its messages while a session of a member exists", async (t) => {
    const session = { clientId: "night", clean: false, properties: { sessionExpiryInterval: 600 } };
    await (await work(first, "$share/g/night", session)).endAsync();
    await publish(third, "night", numbers(5));
    const cook = await connectDevice(t, site.portOf(second), session);
    t.strictSame(await untilReceived(5, cook), numbers(5));
    await cook.unsubscribeAsync("$share/g/night");
    await publish(third, "night", numbers(5, 5));
    const next = await work(third, "$share/g/night");
    await publish(third, "night", ["10"]);
    t.strictSame(await untilReceived(1, next), ["10"], "and forgets them after the last has unsubscribed");
  });

  await t.test(
    "a visitor with a clean session neither ends such a group nor makes it start again",
    async (t) => {
      const session = { clientId: "owner", clean: false, properties: { sessionExpiryInterval: 600 } };
      await (await work(first, "$share/g/visit", session)).endAsync();
      await publish(third, "visit", numbers(5));
      const visitor = await work(second, "$share/g/visit");
      await untilReceived(5, visitor);
      // The answer to this follows the acknowledgements.
      await visitor.unsubscribeAsync("other");
      await visitor.unsubscribeAsync("$share/g/visit");
      await publish(third, "visit", numbers(5, 5));
      await (await stall(second, "$share/g/visit")).disconnect();
      t.strictSame(
        await untilReceived(5, await connectDevice(t, site.portOf(first), session)),
        numbers(5, 5),
      );
    },
  );

  await t.test("a member that holds a large message does not stall its group", async (t) => {
    const stalled = await stall(first, "$share/g/large");
    await publish(third, "large", ["x".repeat(70_000)]);
    await until("the member has it", DEADLINE_MS, async () => stalled.waiting || null);
    const cook = await work(second, "$share/g/large");
    const large = numbers(5).map((text) => text.padEnd(70_000));
    await publish(third, "large", large);
    t.strictSame(await untilReceived(5, cook), large);
  });

  await t.test("every sale succeeds while devices exchange packets of 1 MiB", async (t) => {
    const leader = await site.cluster.untilLed();
    await leader.execute(["CREATE TABLE sale (id INTEGER PRIMARY KEY)"]);
    const screens = await Promise.all([
      ...agents.map((agent) => work(agent, "bridge/+")),
      work(first, "$share/g/bridge/+"),
    ]);
    const payload = randomBytes(2 ** 19 - 50).toString("hex");
    const statuses = new Set<number>();
    let isDone = false;
    const selling = (async () => {
      while (!isDone) statuses.add((await leader.execute(["INSERT INTO sale VALUES (NULL)"])).status);
    })();
    await Promise.all(
      agents.map(async (agent, nth) => {
        const bridge = await connectDevice(t, site.portOf(agent), { protocolVersion: 4 });
        for (let count = 0; count < 6; count++)
          await bridge.publishAsync(`bridge/${nth}`, payload, { qos: 1, retain: true });
      }),
    );
    await until(
      "all have arrived",
      DEADLINE_MS,
      async () => screens.every(({ inbox }) => inbox.length >= 18) || null,
    );
    isDone = true;
    await selling;
    t.ok(screens.every(({ inbox }) => inbox.every((text) => text.slice(9) === payload)));
    t.strictSame([...statuses], [200]);
    const late = await work(second, "bridge/+");
    await until("the retained ones", DEADLINE_MS, async () => late.inbox.length === 3 || null);
    await publish(first, "bridge/0", [payload], 0);
    await until("one with QoS 0", DEADLINE_MS, async () => late.inbox.length === 4 || null);
  });

  for (const [nth, victim] of agents.entries())
    await t.test(`a group keeps its place when box ${nth + 1} stops`, async (t) => {
      const survivor = agents[(nth + 1) % 3] ?? first;
      const topic = `stop${nth}`;
      const founder = await stall(survivor, `$share/g/${topic}`);
      await publish(survivor, topic, numbers(30));
      const heir = await stall(survivor, `$share/g/${topic}`);
      await founder.disconnect();
      await victim.stop();
      const texts = new Set<string>();
      while (texts.size < 30) for (const text of await heir.receive()) texts.add(text);
      t.strictSame(
        [...texts].sort(),
        numbers(30)
          .map((text) => `${topic}=${text}`)
          .sort(),
      );
      victim.start();
      await site.untilWhole();
    });

  // A box that restarts becomes the youngest. So the coordinator is among the victims, whichever box that was at first.
  for (const [nth, victim] of agents.entries())
    await t.test(`no message is lost when box ${nth + 1} dies with a member`, async (t) => {
      const survivor = agents[(nth + 1) % 3] ?? first;
      const topic = `box${nth}`;
      const stalled = await stall(victim, `$share/g/${topic}`);
      const cook = await work(survivor, `$share/g/${topic}`);
      await publish(survivor, topic, numbers(30));
      await until("the member has messages", DEADLINE_MS, async () => stalled.waiting > 0 || null);
      await victim.kill();
      await publish(survivor, topic, numbers(10, 30));
      t.strictSame([...new Set(await untilReceived(40, cook))], numbers(40));
      victim.start();
      await site.untilWhole();
    });
});
