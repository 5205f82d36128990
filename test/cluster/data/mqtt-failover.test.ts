import { once } from "node:events";
import { connect } from "node:tls";
import { connectAsync, type MqttClient } from "mqtt";
import { t } from "tap";
import { MqttSite } from "../../harness/clients/mqtt-site.ts";
import { publishOf, RawClient } from "../../harness/clients/raw-client.ts";
import { parameter } from "../../harness/parameter.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const KILLS = parameter("KILLS", 3);

t.test("MQTT on three boxes", async (t) => {
  const site = await MqttSite.start(t);
  const { cluster, ports } = site;
  const { agents } = cluster;
  const at = (nth: number) => ({ port: ports[nth] ?? 0 });

  await t.test(
    "every acknowledged message arrives in order, while boxes and leaders are killed",
    async (t) => {
      const device = async (clientId: string, first: number): Promise<MqttClient> => {
        const servers = ports.map((_, nth) => ({ host: "127.0.0.1", ...at((first + nth) % 3) }));
        const client = await connectAsync({
          servers,
          clientId,
          clean: false,
          reconnectPeriod: 200,
          resubscribe: false,
        });
        t.teardown(() => client.endAsync(true));
        return client.on("error", () => undefined);
      };
      const screen = await device("screen", 0);
      await screen.subscribeAsync("sale/+", { qos: 1 });
      const topics = ["sale/1a", "sale/1b", "sale/2a", "sale/2b", "sale/2c"];
      /** The highest number that has arrived on each topic. A repeat is allowed, but not a gap. */
      const highest = new Map(topics.map((topic) => [topic, 0]));
      const gaps: string[] = [];
      screen.on("message", (topic, payload) => {
        const number = Number(payload);
        const before = highest.get(topic) ?? 0;
        if (number > before + 1) gaps.push(`${topic}: ${number} after ${before}`);
        highest.set(topic, Math.max(before, number));
      });
      const acknowledged = new Map(highest);
      let isDone = false;
      const publishing = topics.map(async (topic, nth) => {
        const client = await device(topic, nth);
        const qos = topic.includes("2") ? 2 : 1;
        for (let sent = 0; !isDone; acknowledged.set(topic, sent))
          await Promise.all([1, 2, 3].map(() => client.publishAsync(topic, `${++sent}`, { qos })));
      });
      const untilProgress = (): Promise<unknown> => {
        const before = new Map(acknowledged);
        return until(
          "all publishers get on",
          DEADLINE_MS,
          async () =>
            topics.every((topic) => Number(acknowledged.get(topic)) > Number(before.get(topic)) + 20) || null,
        );
      };
      for (let nth = 0; nth < KILLS; nth++) {
        await untilProgress();
        const victim =
          nth % 2 === 0 ? await cluster.untilLed() : agents[ports.indexOf(Number(screen.options.port))];
        await victim?.kill();
        await untilProgress();
        victim?.start();
        await site.untilWhole();
      }
      isDone = true;
      await Promise.all(publishing);
      await until(
        "the subscriber has everything",
        DEADLINE_MS,
        async () => topics.every((topic) => highest.get(topic) === acknowledged.get(topic)) || null,
      );
      t.strictSame(gaps, [], JSON.stringify([...acknowledged]));

      for (const topic of topics.filter((each) => each.includes("2"))) {
        const last = Number(acknowledged.get(topic));
        let text = "";
        for await (const chunk of (await fetch(`${agents[0]?.url}/stream?topic=${topic}&from=0`)).body ??
          []) {
          text += Buffer.from(chunk);
          if (text.includes(`"payload":${last}}`)) break;
        }
        const stored = [...text.matchAll(/"payload":(\d+)/g)].map(([, number]) => Number(number));
        t.strictSame(
          stored,
          Array.from({ length: last }, (_, nth) => nth + 1),
          `${topic} is stored once`,
        );
      }
    },
  );

  await t.test("a session and retained messages are found on any box", async (t) => {
    const session = {
      clientId: "roaming",
      clean: false,
      protocolVersion: 5,
      properties: { sessionExpiryInterval: 600 },
    } as const;
    const [old] = await RawClient.connect(at(0), session);
    await old.publish("state", "open", { retain: true });
    const [next, connack] = await RawClient.connect(at(1), session);
    t.match(connack, { sessionPresent: true });
    t.match(await old.next(), { cmd: "disconnect", reasonCode: 0x8e });
    await next.subscribe("state");
    t.match(await next.next(), { retain: true, payload: Buffer.from("open") });
  });

  await t.test("all boxes have the same TLS keys, also those that have restarted", async (t) => {
    const ca = (await runTrivet(["key", "show", "--ca", "--data", `${agents[0]?.directory}`])).stdout;
    const clients = {
      rsa: { maxVersion: "TLSv1.2", ciphers: "ECDHE-RSA-AES128-GCM-SHA256", sigalgs: "RSA+SHA256" },
      ec: { sigalgs: "ECDSA+SHA256" },
    } as const;
    for (const [type, options] of Object.entries(clients)) {
      const keys = ports.map(async (port) => {
        const socket = connect({ host: "127.0.0.1", port, ca, ...options });
        await once(socket, "secureConnect");
        const key = socket.getPeerX509Certificate()?.publicKey;
        socket.destroy();
        return `${key?.asymmetricKeyType} ${key?.export({ type: "spki", format: "pem" })}`;
      });
      const distinct = [...new Set(await Promise.all(keys))];
      t.strictSame(
        distinct.map((key) => key.split(" ")[0]),
        [type],
        `one ${type} key`,
      );
    }
  });

  await t.test("without a quorum nothing is acknowledged, but QoS 0 still flows", async (t) => {
    const [[far], [near], [sender], [keeper]] = await Promise.all([
      RawClient.connect(at(1)),
      RawClient.connect(at(0)),
      RawClient.connect(at(0)),
      RawClient.connect(at(0)),
    ]);
    await Promise.all([far.subscribe("live"), near.subscribe("live")]);
    sender.send(publishOf("live", "1", { qos: 0 }));
    t.strictSame(await far.receive(), ["live=1"], "it reaches another box");
    await Promise.all(agents.slice(1).map((agent) => agent.kill()));
    t.equal(await keeper.publish("kept", "x"), null);
    sender.send(publishOf("live", "2", { qos: 0 }));
    t.strictSame(await near.receive(2), ["live=1", "live=2"]);
    sender.send(publishOf("live", "3", { qos: 0, retain: true }));
    t.strictSame(await near.receive(), ["live=3"], "also if it should have been retained");
  });
});
