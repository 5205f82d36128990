import { type ConnectionOptions, connect } from "node:tls";
import { type IClientOptions, MqttClient } from "mqtt";
import { t } from "tap";
import type { Bus } from "../../../agent/core/bus/bus.ts";
import {
  BROKER_ID_TOPIC,
  inboxTopic,
  presenceFilter,
  presenceTopic,
} from "../../../agent/core/bus/topics.ts";
import {
  requestUnauthenticated,
  UNAUTHENTICATED_REQUEST,
  unauthenticatedResponse,
} from "../../../agent/core/bus/unauthenticated-request.ts";
import { TlsClient } from "../../../agent/core/tls/tls-client.ts";
import { type Clock, systemClock } from "../../../agent/platform/clock.ts";
import { CLUSTER, eventually, meshed, nodeIdOf, openBus, urlOf } from "../../harness/bus/bus-fixture.ts";
import { nodeWithCertificate } from "../../harness/bus/node-with-certificate.ts";
import { ManualClock } from "../../harness/manual-clock.ts";

const OLD = { number: 1, secret: Buffer.alloc(32, 7) };
const NEW = { number: 2, secret: Buffer.alloc(32, 8) };
const GUEST = nodeIdOf("f");
const REQUEST = Buffer.from([UNAUTHENTICATED_REQUEST, 1]);
const answer = unauthenticatedResponse(Buffer.from("yes"));

/** An MQTT client over TLS. It has no certificate unless `shown` contains one. */
function clientOf(bus: Bus, options: IClientOptions, shown: ConnectionOptions = {}): MqttClient {
  const { hostname, port } = new URL(urlOf(bus));
  const socket = connect({ host: hostname, port: Number(port), rejectUnauthorized: false, ...shown });
  const client = new MqttClient(() => socket, { protocolVersion: 4, reconnectPeriod: 0, ...options });
  client.on("error", () => undefined);
  return client;
}

let guests = 0;
const newId = (nodeId = GUEST): string => `${nodeId}-request-${String(++guests).padStart(8, "0")}`;

/** Resolves with whichever happens to the client first. */
const fateOf = (client: MqttClient): Promise<string> =>
  new Promise((resolve) => {
    client.once("connect", () => resolve("let in"));
    client.once("close", () => resolve("cut off"));
  });

async function guestOf(bus: Bus, nodeId = GUEST, localAddress = "127.0.0.1"): Promise<MqttClient> {
  const client = clientOf(bus, { clientId: newId(nodeId) }, { localAddress } as ConnectionOptions);
  if ((await fateOf(client)) !== "let in") throw new Error("the guest was not let in");
  return client;
}

const isCutOff = (client: MqttClient): Promise<void> => eventually("it is cut off", () => !client.connected);

t.test("a client without a cluster certificate", async (t) => {
  const one = nodeWithCertificate(OLD.secret);
  const two = nodeWithCertificate(OLD.secret);
  // A guest's time runs out only when a test says so.
  const limits = { brokerGuestsMax: 3, brokerGuestMs: 123_456 };
  const guestClock = new ManualClock();
  const setTimer: Clock["setTimer"] = (ms, callback) =>
    (ms === limits.brokerGuestMs ? guestClock : systemClock).setTimer(ms, callback);
  const a = await openBus("a", { ...one, limits, clock: { ...systemClock, setTimer } });
  const b = await openBus("b", { ...two, seeds: [urlOf(a)] });
  t.teardown(() => Promise.all([a.close(), b.close()]));
  await meshed(a, b);
  const asked: string[] = [];
  a.onUnauthenticatedRequest((question) => {
    asked.push(question.toString());
    a.respondUnauthenticated(GUEST, Buffer.from("yes"));
  });

  await t.test("can send a request to the broker's node and get a response", async (t) => {
    const tls = new TlsClient({ certificate: null, siteAuthorities: null });
    const requester = { cluster: CLUSTER, nodeId: GUEST, tls, login: null, clock: systemClock };
    const found = await requestUnauthenticated(urlOf(a), requester, {
      encode: (to) => Buffer.from(`to ${to}`),
      read: (bytes) => bytes.toString(),
      timeoutMs: 10_000,
      signal: new AbortController().signal,
    });
    t.equal(found, "yes");
    t.strictSame(asked, [`to ${one.nodeId}`]);
  });

  await t.test("is not admitted for anything else", async (t) => {
    const will = {
      topic: presenceTopic(CLUSTER, GUEST),
      payload: Buffer.from("x"),
      qos: 0,
      retain: true,
    } as const;
    t.equal(await fateOf(clientOf(a, { clientId: `${two.nodeId}-01234567` })), "cut off", "as a node's link");
    t.equal(await fateOf(clientOf(a, { clientId: newId(), will })), "cut off", "with a will");
    for (const [topic, payload] of [
      [inboxTopic(CLUSTER, two.nodeId), REQUEST],
      [inboxTopic(CLUSTER, one.nodeId), Buffer.from([1, 2, 3])],
      [presenceTopic(CLUSTER, GUEST), REQUEST],
    ] as const) {
      const guest = await guestOf(a);
      guest.publish(topic, payload);
      await isCutOff(guest);
    }
    const twice = await guestOf(a);
    for (let times = 0; times < 2; times++) twice.publish(inboxTopic(CLUSTER, one.nodeId), REQUEST);
    await isCutOff(twice);
    t.equal(asked.length, 2, "only the first was accepted");
  });

  await t.test("receives only responses, whatever client ID it uses", async (t) => {
    const guest = await guestOf(a, two.nodeId);
    const heard: string[] = [];
    guest.on("message", (topic, payload) =>
      heard.push(topic === BROKER_ID_TOPIC ? "broker" : payload.toString("hex")),
    );
    const inbox = inboxTopic(CLUSTER, two.nodeId);
    const filters = [BROKER_ID_TOPIC, inbox, presenceFilter(CLUSTER), inboxTopic(CLUSTER, one.nodeId)];
    const granted = await new Promise((resolve) =>
      guest.subscribe(filters, (_error, _granted, packet) => resolve(packet?.granted)),
    );
    t.strictSame(granted, [0, 0, 128, 128]);
    a.handle("echo", async (_from, body) => body);
    const echo = await b.request(one.nodeId, "echo", Buffer.from("x"), { timeoutMs: 5_000 });
    t.equal(Buffer.from(echo).toString(), "x");
    // A member without another route sends it through the broker.
    const member = nodeWithCertificate(OLD.secret);
    const { key, cert } = member.certificate.credentials;
    const sender = clientOf(a, { clientId: `${member.nodeId}-x` }, { key, cert } as ConnectionOptions);
    await sender.publishAsync(inbox, Buffer.from([1, 2, 3]));
    await sender.publishAsync(inbox, answer);
    await eventually("the answer comes", () => heard.includes(answer.toString("hex")));
    t.strictSame(heard, ["broker", answer.toString("hex")]);
    sender.end(true);
    guest.end(true);
  });

  await t.test("is evicted when others connect, and after a short time in any case", async (t) => {
    const first = await guestOf(a);
    const others = [await guestOf(a), await guestOf(a), await guestOf(a)];
    await isCutOff(first);
    t.ok(others.at(-1)?.connected);
    guestClock.advance(limits.brokerGuestMs);
    for (const other of others) await isCutOff(other);
    t.equal(a.peers().size, 1);
  });

  await t.test("is not evicted by clients that keep reconnecting", async (t) => {
    const guest = await guestOf(a, GUEST, "127.0.0.2");
    const others: MqttClient[] = [];
    for (let nth = 0; nth < 6; nth++) others.push(await guestOf(a));
    for (const other of others.slice(0, 4)) await isCutOff(other);
    t.ok(guest.connected);
    guestClock.advance(limits.brokerGuestMs);
    await isCutOff(guest);
  });

  await t.test(
    "is disconnected once its certificate is no longer valid, while members stay connected",
    async (t) => {
      const former = nodeWithCertificate(OLD.secret);
      const { key, cert } = former.certificate.credentials;
      const client = clientOf(a, { clientId: `${former.nodeId}-x` }, { key, cert } as ConnectionOptions);
      t.equal(await fateOf(client), "let in");
      let lost = 0;
      for (const bus of [a, b])
        bus.onPeer(({ kind }) => (lost += kind === "up" || kind === "changed" ? 0 : 1));
      const members = [one.nodeId, two.nodeId];
      const steps = [
        { keys: [OLD, NEW], inUse: 1 },
        { keys: [OLD, NEW], inUse: 2 },
        { keys: [NEW], inUse: 2 },
      ];
      for (const step of steps) {
        t.ok(client.connected);
        for (const bus of [a, b]) bus.setRing({ ...step, revoked: [] }, members);
      }
      await isCutOff(client);
      const echo = await b.request(one.nodeId, "echo", Buffer.from("still here"), { timeoutMs: 5_000 });
      t.equal(Buffer.from(echo).toString(), "still here");
      t.equal(lost, 0);
    },
  );
});
