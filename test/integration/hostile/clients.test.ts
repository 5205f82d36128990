import { generateKeyPairSync } from "node:crypto";
import { once } from "node:events";
import { connect } from "node:net";
import { type Test, t } from "tap";
import { getApi } from "../../../agent/cli/api-client.ts";
import { BrokerClient } from "../../../agent/core/bus/broker-client.ts";
import { BROKER_ID_TOPIC, inboxTopic } from "../../../agent/core/bus/topics.ts";
import { requestUnauthenticated } from "../../../agent/core/bus/unauthenticated-request.ts";
import { TlsClient } from "../../../agent/core/tls/tls-client.ts";
import { callCollector } from "../../../agent/desk/collector/call-collector.ts";
import { Repository } from "../../../agent/desk/fleet/registry.ts";
import { systemClock as clock } from "../../../agent/platform/clock.ts";
import type { BrokerAccess } from "../../../agent/protocol/link/broker-stream.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { openUrl } from "../../../agent/protocol/link/web.ts";
import { FleetBroker } from "../../../agent/server/fleet/fleet-broker.ts";
import type { Fleet } from "../../../agent/server/fleet/fleet-file.ts";
import { Uplink } from "../../../agent/services/fleet/link/uplink.ts";
import {
  type Attack,
  CONNACK,
  flood,
  type HostileServer,
  HTTP_ATTACKS,
  HTTP_SAMPLES,
  hex,
  inWebSocket,
  MQTT_ATTACKS,
  message,
  mqttSamples,
  mutations,
  OK,
  politeBroker,
  send,
  serve,
  TLS_ATTACKS,
  untilSurvived,
  WAIT_MS,
  WEB_SOCKET_ATTACKS,
} from "../../harness/hostile-servers.ts";
import { parameter } from "../../harness/parameter.ts";
import { testScope } from "../../harness/test-scope.ts";

/** Each client meets every attack on a real socket. It must not throw an uncaught error, and must give up each connection by itself. */

const MUTATIONS = parameter("MUTATIONS", 100);
/** Replaces the clients' deadlines. If a slow machine lets one expire early, the client only comes back sooner. */
const SHORT_MS = 500;
const PLACE = { fleet: "shop", site: "0421" };
const NODE_ID = "a".repeat(32);
const DIRECT = { authorities: null, certificate: null, proxy: null };
const { publicKey, privateKey } = generateKeyPairSync("ed25519");

interface Protocol {
  readonly attacks: readonly Attack[];
  readonly mutants: readonly Attack[];
}

const TOPICS = [...Object.values(fleetTopics(PLACE)), inboxTopic("trivet", NODE_ID), BROKER_ID_TOPIC];
const MQTT = {
  attacks: Object.values(MQTT_ATTACKS),
  mutants: mutations(MUTATIONS, CONNACK, mqttSamples(TOPICS)),
};
const HTTP = { attacks: Object.values(HTTP_ATTACKS), mutants: mutations(MUTATIONS, "", HTTP_SAMPLES) };
const TLS = { attacks: Object.values(TLS_ATTACKS), mutants: [] };
const FRAMES = ["8202 d000", "0201 d0", "8001 00", "8101 ff", "8900", "8802 03e8"].map(hex);
const WEB_SOCKET = {
  attacks: Object.values(WEB_SOCKET_ATTACKS).map(inWebSocket),
  mutants: mutations(MUTATIONS, "", FRAMES).map(inWebSocket),
};

/** Sends the proxy's consent and the start of each attack in one segment. */
function tunnelled({ attacks, mutants }: Protocol): Protocol {
  const wrap =
    (attack: Attack): Attack =>
    (socket, request) => {
      socket.cork();
      socket.write(`${OK}\r\n`);
      attack(socket, request);
      socket.uncork();
    };
  return { attacks: attacks.map(wrap), mutants: mutants.map(wrap) };
}

/** Resolves once the client has survived all attacks of the server. */
type Client = (server: HostileServer) => Promise<unknown>;

function survives(name: string, { attacks, mutants }: Protocol, client: Client): void {
  void t.test(name, { timeout: 2 * WAIT_MS }, async (t) => {
    for (const timer of ["setTimeout", "setInterval"] as const) {
      const real = globalThis[timer];
      const value = (fire: () => void, ms: number) => real(fire, ms >= 10_000 ? SHORT_MS : ms);
      t.intercept(globalThis, timer, { value: value as typeof setTimeout });
    }
    await Promise.all(attacks.map(async (attack) => client(await serve(t, [attack]))));
    await client(await serve(t, mutants));
    t.pass(`${attacks.length} attacks and ${mutants.length} mutations`);
  });
}

/** A client that makes one attempt after the other. An attempt may fail, but must end. */
function repeated(attempt: (host: string, signal: AbortSignal) => Promise<unknown>): Client {
  return async (server) => {
    while (!server.isSurvived)
      await attempt(server.host, new AbortController().signal).catch(() => undefined);
  };
}

function uplink(access: (host: string) => Partial<BrokerAccess>): Client {
  const ignore = () => undefined;
  // This clock skips the ten minutes that a site waits after several short connections.
  const hasty = {
    ...clock,
    setTimer: (ms: number, fire: () => void) => clock.setTimer(ms >= 600_000 ? 0 : ms, fire),
  };
  return async (server) => {
    const login = {
      password: null,
      operators: [publicKey],
      identity: privateKey,
      backups: { url: null, keys: [] },
    };
    const link = new Uplink({
      enrolment: { ...PLACE, ...login, ...DIRECT, broker: "mqtt://broker.test:1883", ...access(server.host) },
      clock,
      scope: testScope(hasty),
      logger: { log: ignore },
      random: { float: () => 0, bytes: (length) => new Uint8Array(length) },
      onDocuments: ignore,
      onTooLarge: ignore,
      onReportRequested: ignore,
    });
    await untilSurvived(server).finally(() => link.close(true));
  };
}

const direct = (scheme: string) => uplink((host) => ({ broker: `${scheme}://${host}` }));
const proxied = (scheme: string) =>
  uplink((host) => ({ broker: `${scheme}://broker.test`, proxy: `http://${host}` }));
survives("an uplink", MQTT, direct("mqtt"));
survives("an uplink's TLS handshake", TLS, direct("mqtts"));
survives("an uplink's WebSocket handshake", HTTP, direct("ws"));
survives("an uplink in a WebSocket", WEB_SOCKET, direct("ws"));
survives("an uplink's request to a proxy", HTTP, proxied("mqtts"));
survives("an uplink through a proxy", tunnelled(MQTT), proxied("mqtt"));
survives("a TLS handshake through a proxy", tunnelled(TLS), proxied("mqtts"));
survives("a WebSocket handshake through a proxy", tunnelled(HTTP), proxied("ws"));

function openOperator(host: string): Promise<FleetBroker> {
  const access = { ...DIRECT, broker: `mqtt://${host}` };
  return FleetBroker.open(
    {
      ...PLACE,
      ...access,
      hasServer: false,
      grantKey: "",
      firstArtifactKey: "",
      grants: [],
      registry: null,
      updates: null,
      operators: [],
      sites: {},
    },
    access,
    null,
  );
}

survives(
  "the operator's client",
  MQTT,
  repeated(async (host) => {
    const broker = await openOperator(host);
    await broker.publish("", Buffer.from("{}")).finally(() => broker.close());
  }),
);

const tls = new TlsClient({ certificate: null, siteAuthorities: null });
const keyRequest = (scheme: string) =>
  repeated((host, signal) =>
    requestUnauthenticated(
      `${scheme}://${host}`,
      { cluster: "trivet", nodeId: NODE_ID, login: null, tls, clock },
      { encode: () => hex("00"), read: () => null, timeoutMs: SHORT_MS, signal },
    ),
  );
survives("a request for the cluster key", MQTT, keyRequest("mqtt"));
survives("the TLS handshake of that request", TLS, keyRequest("mqtts"));

async function download(url: string, proxy: string | null, signal: AbortSignal): Promise<void> {
  let bytes = 0;
  for await (const chunk of await openUrl(url, 0, { access: { ...DIRECT, proxy }, signal })) {
    bytes += chunk.length;
    if (bytes > 1_000_000) return;
  }
}
survives(
  "a download",
  HTTP,
  repeated((host, signal) => download(`http://${host}`, null, signal)),
);
survives(
  "a download through a proxy",
  tunnelled(HTTP),
  repeated((host, signal) => download("http://web.test", `http://${host}`, signal)),
);

const command = (scheme: string) =>
  repeated((host) => getApi([{ url: `${scheme}://${host}`, token: null, authorities: null }], "/", SHORT_MS));
survives("the API client of commands and the collector", HTTP, command("http"));
survives("the TLS handshake of that client", TLS, command("https"));

t.test("an endless body ends a command with the server's name and the limit", async (t) => {
  const endless = async (status: number): Promise<string> =>
    `http://${(await serve(t, [flood(`HTTP/1.1 ${status} No\r\n\r\n`, "x")])).host}`;
  for (const status of [200, 401, 404, 500]) {
    const fleet = { registry: await endless(status), authorities: null } as Fleet;
    await t.rejects(new Repository(fleet, "software/artifacts", null, {}).listTags(), {
      code: "command-failed",
      message: /^Cannot use the registry .* exceeds .*\d+ bytes/,
    });
    await t.rejects(callCollector({ url: await endless(status), token: null }, "GET", "api/site"), {
      code: "command-failed",
      message: /the collector at .* exceeds \d+ bytes/,
    });
  }
});

async function clientOf(t: Test, attack: Attack): Promise<BrokerClient> {
  const { port } = await serve(t, [attack]);
  return new BrokerClient(
    connect(port, "127.0.0.1"),
    { keepalive: 0 },
    { clock, packetBytesMax: 100, unackedMax: 1 },
  );
}

t.test("an exception in a listener ends only its connection", async (t) => {
  const client = await clientOf(t, send(Buffer.concat([CONNACK, message("a", "{}"), message("a", "{")])));
  client.on("message", (_, payload) => JSON.parse(`${payload}`));
  t.type(await new Promise((resolve) => client.once("error", resolve)), SyntaxError);
  await client.closed;
});

t.test("output does not pile up for a broker that has stopped reading", async (t) => {
  const client = await clientOf(t, flood(CONNACK, message("a", "")));
  client.on("message", () => client.publish("b", Buffer.alloc(1_000)));
  t.match(await once(client.stream, "error"), [{ message: "the broker has stopped reading" }]);
  await client.closed;
});

t.test("the operator's client ignores topics that the broker invents", async (t) => {
  const inventing: Attack = (socket, request) => {
    socket.once("data", () =>
      socket.write(Buffer.concat([message("invented", "1"), message("wanted", "1")])),
    );
    politeBroker(socket, request);
  };
  const broker = await openOperator((await serve(t, [inventing])).host);
  const topics: string[] = [];
  await broker.follow(["wanted"], (topic) => topics.push(topic)).finally(() => broker.close());
  t.strictSame(topics, ["wanted"]);
});
