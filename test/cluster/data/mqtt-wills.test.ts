import { t } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { connectDevice, MqttSite } from "../../harness/clients/mqtt-site.ts";
import { RawClient } from "../../harness/clients/raw-client.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

t.test("wills on three boxes", async (t) => {
  const site = await MqttSite.start(t);
  const [home, first, second] = site.cluster.agents as [AgentProcess, AgentProcess, AgentProcess];
  const screen = await connectDevice(t, site.portOf(home), { keepalive: 0 });
  await screen.subscribeAsync("state/+", { qos: 1 });
  const willOf = (name: string) =>
    ({ topic: `state/${name}`, payload: Buffer.from("offline"), qos: 1 }) as const;
  const beBorn = async (name: string, agent: AgentProcess, keepalive: number) => {
    const device = await connectDevice(t, site.portOf(agent), {
      clientId: name,
      keepalive,
      will: willOf(name),
    });
    await device.publishAsync(`state/${name}`, "online", { qos: 1 });
    return device;
  };
  const statesOf = (name: string): readonly string[] =>
    screen.inbox.flatMap((text) =>
      text.startsWith(`state/${name}=`) ? text.slice(text.indexOf("=") + 1) : [],
    );
  const untilStates = (name: string, count: number) =>
    until(`${count} states of ${name}`, DEADLINE_MS, async () =>
      statesOf(name).length >= count ? statesOf(name) : null,
    );

  await t.test(
    "each will of a device that reconnects quickly comes before its next birth message",
    async (t) => {
      for (let nth = 0; nth < 80; nth++) {
        const device = await beBorn("quick", nth % 4 < 2 ? first : second, 60);
        // Every third connection is left open, as after a reboot that the broker has not noticed.
        if (nth % 3 < 2) device.stream.destroy();
      }
      t.strictSame(await untilStates("quick", 160), Array(80).fill(["online", "offline"]).flat());
    },
  );

  for (const how of ["kill", "stop"] as const)
    await t.test(
      `after a ${how} of its box, a device's will is published once, unless it comes back`,
      async (t) => {
        const leader = await site.cluster.untilLed();
        const [victim, survivor] = leader === second ? [second, first] : [first, second];
        const dead = `${how}-dead`;
        const alive = `${how}-alive`;
        await beBorn(dead, victim, 3);
        await beBorn(alive, victim, 20);
        await victim[how]();
        await until("the device is back", DEADLINE_MS, () => beBorn(alive, survivor, 60).catch(() => null));
        await untilStates(dead, 2);
        victim.start();
        await site.untilWhole();
        t.strictSame(statesOf(dead), ["online", "offline"]);
        t.strictSame(statesOf(alive), ["online", "online"]);
      },
    );

  await t.test("a device whose box was only frozen must connect again, and so undoes its will", async (t) => {
    const [device] = await RawClient.connect(
      { port: site.portOf(first) },
      { protocolVersion: 5, clientId: "frozen", keepalive: 8, will: willOf("frozen") },
    );
    const pinging = setInterval(() => device.send({ cmd: "pingreq" }), 1_000);
    t.teardown(() => clearInterval(pinging));
    first.signal("SIGSTOP");
    t.strictSame(await untilStates("frozen", 1).finally(() => first.signal("SIGCONT")), ["offline"]);
    await until(
      "the connection ends",
      DEADLINE_MS,
      async () => (await device.next())?.cmd !== "pingresp" || null,
    );
    await beBorn("frozen", first, 60);
    t.strictSame(await untilStates("frozen", 2), ["offline", "online"]);
  });

  await t.test("a will that falls due without a quorum is published later", async (t) => {
    await site.untilWhole();
    const device = await beBorn("patient", home, 60);
    await Promise.all([first.kill(), second.kill()]);
    await home.untilStatus("no leader", ({ raft }) => raft.leader === null);
    device.stream.destroy();
    const [probe] = await RawClient.connect({ port: site.portOf(home) });
    t.equal(await probe.next(), null, "a write has failed meanwhile");
    first.start();
    t.strictSame(await untilStates("patient", 2), ["online", "offline"]);
  });
});
