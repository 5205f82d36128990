import type { networkInterfaces } from "node:os";
import { encode } from "dns-packet";
import t from "tap";
import {
  type Announcement,
  decodeMessage,
  encodeAnnouncement,
  QUERY,
} from "../../../agent/core/discovery/announcement.ts";
import { listBrokers, newBrokerTable, recordBroker } from "../../../agent/core/discovery/mdns.ts";
import { type ServedNetwork, servedNetworks } from "../../../agent/core/discovery/served-networks.ts";
import { nodeIdOf } from "../../harness/bus/bus-fixture.ts";
import { fc } from "../../harness/fast-check.ts";
import { ManualClock } from "../../harness/manual-clock.ts";

const announced: Announcement = {
  nodeId: nodeIdOf("a"),
  cluster: "shop.7",
  address: "10.0.0.7",
  port: 1883,
  isGoodbye: false,
};

t.test("decodeMessage() decodes the agents' messages, and nothing else", async (t) => {
  t.strictSame(decodeMessage(QUERY), { kind: "query" });
  for (const each of [announced, { ...announced, address: "::1" }, { ...announced, isGoodbye: true }])
    t.strictSame(decodeMessage(encodeAnnouncement(each)), { kind: "answer", ...each });
  t.ok(encodeAnnouncement(announced).length < 512);

  const others = [
    encode({ type: "query", questions: [{ type: "PTR", name: "_ipp._tcp.local" }] }),
    encode({ type: "query", questions: [{ type: "PTR", name: "_trivet-two._tcp.local" }] }),
    encode({ type: "response", answers: [{ type: "PTR", name: "_trivet._tcp.local", data: "x.local" }] }),
  ];
  for (const bytes of others) t.equal(decodeMessage(bytes), null);
});

t.test("decodeMessage() survives any bytes", async () => {
  const sound = encodeAnnouncement(announced);
  await fc.assert(
    fc.property(fc.array(fc.tuple(fc.nat(sound.length - 1), fc.nat(255)), { maxLength: 6 }), (changes) => {
      const bytes = Buffer.from(sound);
      for (const [at, value] of changes) bytes[at] = value;
      decodeMessage(bytes);
      decodeMessage(bytes.subarray(0, changes[0]?.[0]));
    }),
    { numRuns: 2_000 },
  );
});

const address = (address: string, cidr: string, internal = false) => ({
  address,
  cidr,
  internal,
  netmask: "",
  mac: "",
  ...(address.includes(":") ? { family: "IPv6" as const, scopeid: 0 } : { family: "IPv4" as const }),
});
const interfaces: ReturnType<typeof networkInterfaces> = {
  lo: [address("127.0.0.1", "127.0.0.1/8", true), address("::1", "::1/128", true)],
  eth0: [address("10.0.0.7", "10.0.0.7/24"), address("fd00::7", "fd00::7/64")],
  wlan0: [address("192.168.1.7", "192.168.1.7/24")],
  tun0: [address("fd01::7", "fd01::7/64")],
};

t.test("servedNetworks() are the networks that the broker listens on", async (t) => {
  const links = (host: string) =>
    servedNetworks(host, interfaces).map(({ via, broker }) => `${via} ${broker}`);
  t.strictSame(links("127.0.0.1"), ["127.0.0.1 127.0.0.1"], "loopback stays on this machine");
  t.strictSame(links("127.0.0.2"), ["127.0.0.1 127.0.0.2"]);
  t.strictSame(links("::1"), ["127.0.0.1 ::1"]);
  t.strictSame(links("10.0.0.7"), ["10.0.0.7 10.0.0.7"]);
  t.strictSame(links("fd00::7"), ["10.0.0.7 fd00::7"]);
  t.strictSame(links("10.0.0.8"), [], "an address that is gone");
  const all = ["127.0.0.1 127.0.0.1", "10.0.0.7 10.0.0.7", "192.168.1.7 192.168.1.7"];
  t.strictSame(links("0.0.0.0"), all);
  t.strictSame(links("::"), all);

  const [loopback] = servedNetworks("127.0.0.1", interfaces);
  const isHeard = ["127.3.2.1", "10.0.0.7", "::1", "::2"].map((address) => loopback?.has(address));
  t.strictSame(isHeard, [true, false, true, false]);
});

t.test("Finds keeps one broker per node and link, and is bounded", async (t) => {
  const clock = new ManualClock();
  const brokers = newBrokerTable();
  const hear = (announcement: Announcement, link: ServedNetwork) =>
    recordBroker(brokers, announcement, link, clock.nowMs());
  const [loopback, lan] = servedNetworks("0.0.0.0", interfaces) as readonly [ServedNetwork, ServedNetwork];
  const urls = () => listBrokers(brokers, clock.nowMs()).map(({ url }) => url);
  t.equal(hear(announced, lan), true);
  t.equal(hear(announced, lan), false, "nothing new");
  t.equal(hear(announced, loopback), false, "an address outside this machine");
  t.equal(hear({ ...announced, address: "127.0.0.1" }, lan), false);
  t.equal(hear({ ...announced, address: "0.0.0.0" }, lan), false);
  t.equal(hear({ ...announced, address: "10.0.0.9" }, { ...lan, via: "10.0.0.8" }), true);
  t.strictSame(urls(), ["mqtts://10.0.0.9:1883"], "the newest address counts");
  t.equal(hear(announced, lan), true);
  t.strictSame(urls(), ["mqtts://10.0.0.7:1883"]);
  t.equal(hear({ ...announced, isGoodbye: true }, lan), true);
  t.strictSame(urls(), []);

  for (let port = 1; port <= 20; port++)
    hear({ ...announced, nodeId: nodeIdOf("a").slice(2) + String(port).padStart(2, "0"), port }, lan);
  t.equal(urls().length, 16);
  t.equal(urls()[0], "mqtts://10.0.0.7:20");
  clock.advance(4_500_000);
  t.strictSame(urls(), []);
});
