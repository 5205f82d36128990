import { generateKeyPairSync, X509Certificate } from "node:crypto";
import { once } from "node:events";
import { connect as connectPlain } from "node:net";
import { type ConnectionOptions, connect, createServer, type TLSSocket } from "node:tls";
import { MqttClient } from "mqtt";
import { t } from "tap";
import { EmbeddedBroker } from "../../../agent/core/bus/broker/embedded-broker.ts";
import { DEFAULT_BUS_LIMITS } from "../../../agent/core/bus/bus-limits.ts";
import type { TlsPeer } from "../../../agent/core/bus/encryption/cluster-cipher.ts";
import { BROKER_ID_TOPIC, inboxTopic } from "../../../agent/core/bus/topics.ts";
import type { NodeCertificate } from "../../../agent/core/tls/node-certificate.ts";
import { signCertificate } from "../../../agent/core/tls/sign-certificate.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { ringOf } from "../../../agent/platform/crypto/cluster-key.ts";
import {
  CLUSTER,
  eventually,
  meshed,
  openBus,
  quietLogger,
  rawClient,
  type TestBus,
  urlOf,
} from "../../harness/bus/bus-fixture.ts";
import { nodeWithCertificate } from "../../harness/bus/node-with-certificate.ts";
import { SiteBroker } from "../../harness/site-broker.ts";
import { testScope } from "../../harness/test-scope.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

const KEY = Buffer.alloc(32, 7);
const YEAR_MS = 365 * 24 * 3_600_000;

type Member = ReturnType<typeof nodeWithCertificate>;

/** The embedded broker's response to an MQTT client with this certificate and client ID. */
async function answerTo(
  bus: TestBus,
  clientId: string,
  certificate: NodeCertificate | null,
): Promise<string> {
  const { key, cert } = certificate?.credentials ?? {};
  const shown = key === undefined || cert === undefined ? {} : { key, cert };
  const socket = connectTo(urlOf(bus), shown);
  const client = new MqttClient(() => socket, { protocolVersion: 4, clientId, reconnectPeriod: 0 });
  client.on("error", () => undefined);
  return new Promise((resolve) => {
    client.on("close", () => resolve("cut off"));
    client.on("connect", () => {
      resolve("taken");
      client.end(true);
    });
  });
}

async function clientOf(url: string, { nodeId, certificate }: Member): Promise<MqttClient> {
  const socket = connectTo(url, certificate.credentials);
  const client = new MqttClient(() => socket, {
    protocolVersion: 4,
    clientId: `${nodeId}-x`,
    reconnectPeriod: 0,
  });
  await new Promise((resolve) => client.once("connect", resolve));
  return client;
}

function connectTo(url: string, options: ConnectionOptions): TLSSocket {
  const { hostname, port } = new URL(url);
  const socket = connect({ host: hostname, port: Number(port), rejectUnauthorized: false, ...options });
  socket.on("error", () => undefined);
  return socket;
}

t.test("nodes with certificates of one cluster", async (t) => {
  const one = nodeWithCertificate(KEY);
  const two = nodeWithCertificate(KEY);
  const a = await openBus("a", one);
  // A silent connection outlasts the test, unless the bus closes it.
  const limits = { brokerConnectTimeoutMs: 10 * DEADLINE_MS };
  const b = await openBus("b", { ...two, limits, seeds: [urlOf(a)], listen: { host: "0.0.0.0", port: 0 } });
  t.teardown(() => Promise.all([a.close(), b.close()]));

  await t.test("connect over TLS", async (t) => {
    t.match(urlOf(a), /^mqtts:\/\/127\.0\.0\.1:\d+$/);
    await meshed(a, b);
    t.same(
      a.links().map(({ url, nodeId }) => [url, nodeId]),
      [[urlOf(b).replace("0.0.0.0", "127.0.0.1"), two.nodeId]],
      "at the address that b was seen at",
    );
    a.handle("echo", async (_from, body) => body);
    const answer = await b.request(one.nodeId, "echo", Buffer.from("hello"), { timeoutMs: 5_000 });
    t.equal(Buffer.from(answer).toString(), "hello");
  });

  await t.test("reject other clients, and clients that use another node's name", async (t) => {
    const stranger = nodeWithCertificate(Buffer.alloc(32, 8));
    const third = nodeWithCertificate(KEY);
    t.equal(await answerTo(a, `${third.nodeId}-x`, third.certificate), "taken");
    t.equal(await answerTo(a, `${two.nodeId}-x`, third.certificate), "cut off", "another node's name");
    t.equal(await answerTo(a, `${stranger.nodeId}-x`, stranger.certificate), "cut off", "another key");
    t.equal(await answerTo(a, `${third.nodeId}-x`, null), "cut off", "no certificate");
    const { client } = await rawClient(urlOf(a), { clientId: `${third.nodeId}-x` });
    t.notOk(client.connected, "no TLS");
  });

  await t.test("present a renewed certificate, and stay connected", async (t) => {
    const shownBy = async (bus: TestBus): Promise<string | undefined> => {
      const socket = connectTo(urlOf(bus), {});
      await once(socket, "secureConnect");
      const serial = socket.getPeerX509Certificate()?.serialNumber;
      socket.destroy();
      return serial;
    };
    const before = await shownBy(a);
    let lost = 0;
    for (const bus of [a, b]) bus.onPeer(({ kind }) => (lost += kind === "up" ? 0 : 1));
    one.certificate.useRing(ringOf(KEY));
    t.not(await shownBy(a), before);
    await b.request(one.nodeId, "echo", Buffer.from("still here"), { timeoutMs: 5_000 });
    t.equal(lost, 0);
  });

  await t.test("close immediately, even with silent connections on their ports", async (t) => {
    const { hostname, port } = new URL(urlOf(b));
    const silent = connectPlain(Number(port), hostname);
    await once(silent, "connect");
    const closed = once(silent, "close", { signal: AbortSignal.timeout(DEADLINE_MS) });
    silent.on("error", () => undefined);
    await t.resolves(Promise.all([b.close(), closed]));
  });
});

t.test("a datagram on its receiver's own TLS link is not encrypted, and goes to no client", async (t) => {
  const one = nodeWithCertificate(KEY);
  const two = nodeWithCertificate(KEY);
  const a = await openBus("a", one);
  const b = await openBus("b", { ...two, seeds: [urlOf(a)] });
  t.teardown(() => Promise.all([a.close(), b.close()]));
  await meshed(a, b);
  const inbox = inboxTopic(CLUSTER, one.nodeId);
  // A clone of the receiver's identity may subscribe to its inbox, and would get an encrypted datagram.
  const copy = await clientOf(urlOf(a), one);
  t.teardown(() => copy.endAsync());
  await copy.subscribeAsync(inbox);
  const heard: number[] = [];
  const read: number[] = [];
  a.onDatagram("text", (_from, body) => heard.push(body.length));
  copy.on("message", (_topic, payload) => read.push(payload.length));
  b.send(one.nodeId, "text", Buffer.alloc(5_000));
  await eventually("it is heard", () => heard.length > 0);
  copy.publish(inbox, Buffer.alloc(4_000));
  await eventually("what came later is read", () => read.includes(4_000));
  t.same([heard, Math.max(...read)], [[5_000], 4_000]);
});

t.test("the broker reports which member has published a datagram", async (t) => {
  const { nodeId, certificate } = nodeWithCertificate(KEY);
  const broker = await EmbeddedBroker.open({
    nodeId,
    certificate,
    listen: { host: "127.0.0.1", port: 0 },
    limits: DEFAULT_BUS_LIMITS,
    clock: systemClock,
    logger: quietLogger,
  });
  t.teardown(() => broker.close());
  const inbox = inboxTopic(CLUSTER, nodeId);
  const heard: (readonly [string, TlsPeer])[] = [];
  broker.subscribe(inbox, (_topic, payload, tlsPeer) => heard.push([payload.toString(), tlsPeer]) > 0);
  const members = [nodeWithCertificate(KEY), nodeWithCertificate(KEY)];
  const clients = await Promise.all(members.map((member) => clientOf(broker.url, member)));
  t.teardown(() => Promise.all(clients.map((client) => client.endAsync(true))));
  // aedes handles the first datagram of each connection, and the fast path the rest.
  for (const round of [1, 2, 3]) {
    for (const [nth, client] of clients.entries()) client.publish(inbox, members[nth]?.nodeId ?? "");
    await eventually("both are heard", () => heard.length === 2 * round);
  }
  t.same(
    heard.filter(([author, tlsPeer]) => author !== tlsPeer),
    [],
  );
  broker.publish(inbox, Buffer.from("nobody's"));
  await eventually("it is heard", () => heard.length === 7);
  t.same(heard.at(-1), ["nobody's", null]);
});

t.test("a site broker that claims to be a node's own does not displace any link", async (t) => {
  const one = nodeWithCertificate(KEY);
  const two = nodeWithCertificate(KEY);
  const b = await openBus("b", two);
  // This broker tells every client that it belongs to the given node.
  const posing = async ({ nodeId }: Member): Promise<SiteBroker> => {
    const broker = await SiteBroker.open();
    const { client } = await rawClient(broker.url);
    await client.publishAsync(BROKER_ID_TOPIC, nodeId, { qos: 1, retain: true });
    await client.endAsync();
    return broker;
  };
  const brokers = [await posing(one), await posing(two)] as const;
  const a = await openBus("a", { ...one, seeds: [...brokers.map(({ url }) => url), urlOf(b)] });
  t.teardown(() => Promise.all([a, b, ...brokers].map((bus) => bus.close())));
  await eventually("all serve", () => a.links().every(({ up }) => up));
  t.same(
    a.links().map(({ nodeId }) => nodeId),
    [null, null, two.nodeId],
  );
});

t.test("nodes whose clocks are years apart can connect", async (t) => {
  const at = (aheadMs: number): Member =>
    nodeWithCertificate(KEY, {
      scope: testScope({ ...systemClock, wallMs: () => systemClock.wallMs() + aheadMs }),
    });
  const a = await openBus("a", at(-50 * YEAR_MS));
  const b = await openBus("b", { ...at(0), seeds: [urlOf(a)] });
  const c = await openBus("c", { ...at(3 * YEAR_MS), seeds: [urlOf(a)] });
  t.teardown(() => Promise.all([a.close(), b.close(), c.close()]));
  await meshed(a, b, c);
});

t.test("clients without a certificate take no connection slots from members", async (t) => {
  const limits = { brokerConnectionsMax: 4, brokerConnectTimeoutMs: 60_000 };
  const a = await openBus("a", { ...nodeWithCertificate(KEY), limits });
  const b = await openBus("b", { ...nodeWithCertificate(KEY), seeds: [urlOf(a)] });
  await meshed(a, b);
  const { hostname, port } = new URL(urlOf(a));
  const silent = Array.from({ length: 9 }, (_, nth) =>
    connectPlain({ host: hostname, port: Number(port), localAddress: `127.0.1.${1 + nth}` }),
  );
  for (const socket of silent) socket.on("error", () => undefined);
  const isHeld = (): boolean => silent.filter(({ destroyed }) => !destroyed).length === 4;
  await eventually("the others have gone", isHeld);
  const c = await openBus("c", { ...nodeWithCertificate(KEY), seeds: [urlOf(a)] });
  t.teardown(async () => {
    for (const socket of silent) socket.destroy();
    await Promise.all([a.close(), b.close(), c.close()]);
  });
  await meshed(a, b, c);
  t.ok(isHeld());
});

t.test("a broker disconnects silent clients in time", async (t) => {
  const bus = await openBus("a", { ...nodeWithCertificate(KEY), limits: { brokerConnectTimeoutMs: 50 } });
  t.teardown(() => bus.close());
  const { hostname, port } = new URL(urlOf(bus));
  await once(connectPlain(Number(port), hostname), "close", { signal: AbortSignal.timeout(DEADLINE_MS) });
});

t.test("nodes with different cluster keys report which nodes they cannot hear", async (t) => {
  const member = nodeWithCertificate(KEY);
  const a = await openBus("a", member);
  const other = await openBus("b", { ...nodeWithCertificate(Buffer.alloc(32, 8)), seeds: [urlOf(a)] });
  t.teardown(() => Promise.all([a.close(), other.close()]));
  await eventually("the stranger knows", () => other.keyMismatches().length > 0);
  t.same(other.keyMismatches(), [member.nodeId]);
});

t.test("a node sends nothing to a server that is neither in the cluster nor trusted", async (t) => {
  const own = generateKeyPairSync("ec", { namedCurve: "P-256" });
  const name = { organization: "nobody", commonName: "localhost" };
  const dates = { fromMs: Date.now() - YEAR_MS, untilMs: Date.now() + YEAR_MS };
  const byItself = signCertificate({ ...own, ...dates, subject: name, use: "node" }, { ...own, name });
  const servers = [
    { ...nodeWithCertificate(Buffer.alloc(32, 8)).certificate.credentials, reason: /different cluster key/ },
    {
      key: own.privateKey.export({ type: "pkcs8", format: "pem" }),
      cert: new X509Certificate(byItself).toString(),
      reason: /server's certificate is not trusted/,
    },
  ];
  for (const { reason, ...credentials } of servers) {
    let heardBytes = 0;
    const server = createServer(credentials, (socket) => {
      socket.on("error", () => undefined);
      socket.on("data", ({ length }) => {
        heardBytes += length;
      });
    });
    server.listen(0, "127.0.0.1");
    await once(server, "listening");
    const address = server.address();
    if (address === null || typeof address === "string") throw new Error("no port");
    const bus = await openBus("a", {
      ...nodeWithCertificate(KEY),
      seeds: [`mqtts://127.0.0.1:${address.port}`],
    });
    await eventually("it was refused", () => bus.links().some((link) => reason.test(link.reason)));
    t.equal(heardBytes, 0);
    await bus.close();
    server.close();
  }
});
