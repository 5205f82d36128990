import { t } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { checkKept } from "../../harness/clients/check-kept.ts";
import { RecordedClients } from "../../harness/clients/recorded-clients.ts";
import { fc } from "../../harness/fast-check.ts";
import { MqttPackets, publishedTopic } from "../../harness/mqtt-packets.ts";
import { parameter, SEED } from "../../harness/parameter.ts";
import { SiteBroker } from "../../harness/site-broker.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { type DatagramFaults, MqttProxy } from "./mqtt-proxy.ts";

const SIZE = 3;
const ROUNDS = parameter("ROUNDS", 1);
const WRITES_PER_STEP = 15;

const FAULTS: DatagramFaults = { loss: 0.01, doubling: 0.1, delay: 0.2 };

t.test("MqttPackets finds the packets regardless of chunk boundaries", async (t) => {
  const publish = (topic: string, payload: number): Buffer => {
    const name = Buffer.from(topic);
    const remaining = 2 + name.length + payload;
    const length: number[] = [];
    for (let left = remaining; left > 0 || length.length === 0; left = Math.floor(left / 128))
      length.push((left % 128) + (left >= 128 ? 128 : 0));
    const fixed = Buffer.from([0x30, ...length, name.length >> 8, name.length & 0xff]);
    return Buffer.concat([fixed, name, Buffer.alloc(payload, 0x30)]);
  };
  const ping = Buffer.from([0xc0, 0]);
  const packet = fc.oneof(
    fc.constant(ping),
    fc.tuple(fc.string(), fc.nat(40_000)).map((of) => publish(...of)),
  );
  await fc.assert(
    fc.property(fc.array(packet, { maxLength: 6 }), fc.array(fc.nat(200_000)), (packets, cuts) => {
      const stream = Buffer.concat(packets);
      const bounds = [0, ...cuts.filter((cut) => cut < stream.length).sort((a, b) => a - b), stream.length];
      const reader = new MqttPackets();
      const found = bounds.slice(1).flatMap((end, nth) => reader.push(stream.subarray(bounds[nth], end)));
      return found.length === packets.length && found.every((one, nth) => one.equals(packets[nth] ?? ping));
    }),
  );
  t.equal(publishedTopic(publish("a/inbox/b", 300)), "a/inbox/b");
  t.equal(publishedTopic(ping), null);
});

t.test(
  "three agents whose messages are lost, duplicated, delayed and reordered stay linearizable",
  async (t) => {
    const broker = await SiteBroker.open();
    t.teardown(() => broker.close());
    const proxy = await MqttProxy.open({ brokerPort: broker.port, seed: SEED });
    t.teardown(() => proxy.close());
    // The only broker is the one behind the proxy.
    const cluster = await TestCluster.start(SIZE, ["--peer", proxy.url], { hasBrokers: false });
    const { agents } = cluster;
    t.teardown(() => cluster.end());
    const workload = await RecordedClients.start(cluster, { perAgent: 3, seed: SEED });
    t.teardown(() => workload.stop());

    proxy.setFaults(FAULTS);
    const others = (than: AgentProcess) => agents.filter((agent) => agent !== than);
    const step = async (what: string, through: readonly AgentProcess[]): Promise<void> => {
      const startMs = performance.now();
      const nextMs = await workload.firstWriteAfter(startMs, through);
      await workload.writesThroughEach(through, WRITES_PER_STEP, startMs);
      const [next, each] = [nextMs, performance.now()].map((at) => `${(at - startMs).toFixed(0)} ms`);
      t.comment(
        `${what}: next write acknowledged after ${next}, ${WRITES_PER_STEP} through each of ${through.length} nodes after ${each}`,
      );
    };
    for (let round = 0; round < ROUNDS; round++) {
      await step("datagram faults", agents);
      const killed = await cluster.untilLed();
      await killed.kill();
      await step("and the leader killed", others(killed));
      killed.start();
      await step("and back", agents);
      const frozen = await cluster.untilLed();
      frozen.signal("SIGSTOP");
      await step("and the leader frozen", others(frozen));
      frozen.signal("SIGCONT");
      await step("and thawed", agents);
    }
    await checkKept(t, cluster, workload);
    t.comment(`datagrams: ${JSON.stringify(proxy.counts)}`);
    for (const [what, count] of Object.entries(proxy.counts)) t.ok(count > 10, `${count} datagrams ${what}`);
  },
);
