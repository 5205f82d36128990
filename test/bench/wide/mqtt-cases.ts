import type { Socket } from "node:net";
import { connectAsync, type MqttClient } from "mqtt";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { alike, type Case, type Run, type Stage, times } from "./case.ts";

const MANY = 1_000;

interface Broker {
  readonly url: string;
  readonly publisher: MqttClient;
  readonly subscriber: MqttClient;
}

/** MQTT for devices. Mosquitto keeps its messages in memory only, and Trivet acknowledges QoS 1 once two disks have it. */
export async function mqttCases({ stack, deviceUrl }: Stage): Promise<readonly Case[]> {
  const [port = 0] = await freePorts(1);
  const mosquitto = await Mosquitto.start({ port, users: null });
  stack.defer(() => mosquitto.end());
  const enter = async (url: string): Promise<Broker> => {
    const publisher = stack.adopt(await connect(url), (client) => client.endAsync(true));
    const subscriber = stack.adopt(await connect(url), (client) => client.endAsync(true));
    await subscriber.subscribeAsync("sensor/#", { qos: 1 });
    await Promise.all(
      times(MANY, (nth) => publisher.publishAsync(`bulb/${nth}`, "on", { qos: 1, retain: true })),
    );
    return { url, publisher, subscriber };
  };
  const both = alike("Mosquitto", [await enter(deviceUrl), await enter(mosquitto.url)]);
  return [
    both(
      "connect and disconnect",
      ({ url }) =>
        async () =>
          (await connect(url)).endAsync(),
    ),
    both("deliver 100 bytes, QoS 0", delivering(1, 100, 0)),
    both("deliver 100 bytes, QoS 1", delivering(1, 100, 1)),
    both("deliver 200 kB, QoS 1", delivering(1, 200_000, 1)),
    both("deliver 1,000 messages, QoS 0", delivering(MANY, 100, 0)),
    both("deliver 1,000 messages, QoS 1", delivering(MANY, 100, 1)),
    both("subscribe to a retained value", subscribing("bulb/7", 1)),
    both("subscribe to 1,000 retained values", subscribing("bulb/#", MANY)),
  ];
}

async function connect(url: string): Promise<MqttClient> {
  const client = await connectAsync(url, { reconnectPeriod: 0 });
  // Nagle's algorithm would add 40 ms to some exchanges.
  (client.stream as Socket).setNoDelay(true);
  return client;
}

function delivering(count: number, bytes: number, qos: 0 | 1): (broker: Broker) => Run {
  const payload = Buffer.alloc(bytes, "x");
  return ({ publisher, subscriber }) =>
    () => {
      const sent = times(count, () => publisher.publishAsync("sensor/1", payload, { qos }));
      return Promise.all([untilMessages(subscriber, count), ...sent]);
    };
}

function subscribing(filter: string, count: number): (broker: Broker) => Run {
  return ({ subscriber }) =>
    async () => {
      await Promise.all([untilMessages(subscriber, count), subscriber.subscribeAsync(filter, { qos: 1 })]);
      await subscriber.unsubscribeAsync(filter);
    };
}

function untilMessages(client: MqttClient, count: number): Promise<void> {
  const { promise, resolve } = Promise.withResolvers<void>();
  let missing = count;
  const onMessage = (): void => {
    missing -= 1;
    if (missing === 0) resolve();
  };
  client.on("message", onMessage);
  return promise.finally(() => client.off("message", onMessage));
}
