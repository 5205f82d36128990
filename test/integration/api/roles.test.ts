import { once } from "node:events";
import { IncomingMessage, type RequestOptions, request, ServerResponse } from "node:http";
import { type AddressInfo, connect, createServer, Socket } from "node:net";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { t } from "tap";
import { createTemporaryDirectory } from "../../../agent/cli/whole-database.ts";
import { parseRequestTarget } from "../../../agent/core/api/http/api-request.ts";
import { QueryString } from "../../../agent/core/api/http/query-string.ts";
import { Router } from "../../../agent/core/api/http/router.ts";
import { AccessTokens, newAccessToken, ROLES } from "../../../agent/core/security/access-tokens.ts";
import { Services } from "../../../agent/core/status/service.ts";
import { systemClock as clock } from "../../../agent/platform/clock.ts";
import { systemRandom as random } from "../../../agent/platform/random.ts";
import { ClusterStream } from "../../../agent/services/cluster-stream.ts";
import { FleetService } from "../../../agent/services/fleet/fleet-service.ts";
import { OPERATIONS } from "../../../docs/generate/api/groups.ts";
import { start, statusOf, talk } from "../../harness/api/api-fixture.ts";
import { noDatabase } from "../../harness/api/no-database.ts";
import { sampleObserver } from "../../harness/api/sample-observer.ts";
import { sampleStatus } from "../../harness/api/sample-status.ts";
import { withoutRemoteAccess } from "../../harness/fleet/no-remote-access.ts";
import { NO_UPDATES } from "../../harness/fleet/sample-release.ts";
import { ServiceTrio } from "../../harness/store/service-trio.ts";
import { scopeFor } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** The routes of the reference, without those of the services that this test does not start. */
const SERVED = OPERATIONS.filter(
  ({ route }) => !/ \/(?:logs|doctor|hardware|agents|kubernetes|backups)/.test(route),
);

/** Returns the routes for which a token needs exactly this role. */
function routesFor(wanted: string): readonly string[] {
  const operations = SERVED.filter(({ role }) => (role === "local" ? "admin" : role) === wanted);
  return operations.map(({ route }) => route.replace(/{\w+}/g, "a"));
}

const ALL_ROLES = ["anyone", ...ROLES] as const;

t.test("a route is open only to clients with the required role", async (t) => {
  const { objects } = (await ServiceTrio.start(t)).get(0);
  const logger = { log: () => undefined };
  const scope = scopeFor(t, clock);
  const access = new AccessTokens({ objects, clusterId: () => "one", scope, logger });
  const fleet = new FleetService({
    scope,
    objects,
    clusterId: () => "one",
    nodeName: "n1",
    apply: async () => [],
    defineTokens: (tokens) => access.define(tokens),
    updates: NO_UPDATES,
    stream: noDatabase.stream,
    ...withoutRemoteAccess(),
    backupMs: () => 0,
    appDirectory: null,
    siteFile: null,
    names: () => new Map(),
    clock,
    random,
    logger,
  });
  const services = new Services();
  services.add("fleet", fleet);
  const settings = { capture: null, streamLimitBytes: 0, deviceSessions: 0, deviceRetainedBytes: 0 };
  services.add("stream", new ClusterStream({ ...noDatabase, scope, logger, settings, status: sampleStatus }));
  const parts = { access, objects, services, observer: sampleObserver(), loopbackRole: "anyone" } as const;
  const { url, port } = await start(t, parts);
  const tokens = await Promise.all(
    ROLES.map(async (role) => [role, await access.create({ name: role, role })] as const),
  );
  const proofs = new Map<string, string>(tokens);
  const ask = async (route: string, role: string): Promise<{ status: number; text: string }> => {
    const [method = "", path = ""] = route.split(" ");
    const token = proofs.get(role);
    const headers = token === undefined ? {} : { authorization: `Bearer ${token}` };
    const response = await fetch(`${url}${path}`, { method, headers });
    return { status: response.status, text: await response.text() };
  };
  await until("the tokens are known", DEADLINE_MS, async () =>
    (await ask("GET /status", "admin")).status === 200 ? true : null,
  );

  for (const [height, needed] of ALL_ROLES.entries()) {
    for (const route of routesFor(needed)) {
      for (const [nth, role] of ALL_ROLES.entries()) {
        const { status } = await ask(route, role);
        const wanted = role === "anyone" ? 401 : 403;
        if (nth < height) t.equal(status, wanted, `${route} is not for ${role}`);
        else t.notOk([401, 403].includes(status), `${route} is for ${role}`);
      }
    }
  }

  const open = await start(t, { ...parts, loopbackRole: "writer" });
  for (const needed of ALL_ROLES) {
    for (const route of routesFor(needed)) {
      const [method = "", path = ""] = route.split(" ");
      const { status } = await fetch(`${open.url}${path}`, { method });
      t.equal(status === 403, needed === "admin", `${route} on the port without a token`);
    }
  }

  for (const kind of ["access", "cluster", "token"]) {
    for (const path of [kind, `${kind}/-`, `${kind}/-/reader`, `${kind}?watch`]) {
      const route = `GET /objects/${path}`;
      t.equal((await ask(route, "writer")).status, 403, `${route} is for admins`);
    }
  }
  t.match(await ask("GET /objects/access", "admin"), { status: 200, text: /"name":"writer"/ });

  const upload =
    "POST /db/load HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: 9\r\n\r\n";
  const refused = await talk(port, upload, (received) => received.includes("}"));
  t.equal(statusOf(refused), 401, "an unauthorized client is not asked to upload its file");

  t.match(await ask("GET /nothing", "anyone"), { status: 401 });
});

t.test("a token that is sent decides the role, also where none is needed", async (t) => {
  const { objects } = (await ServiceTrio.start(t)).get(0);
  const logger = { log: () => undefined };
  const access = new AccessTokens({ objects, clusterId: () => "one", scope: scopeFor(t, clock), logger });
  const reader = await access.create({ name: "reader", role: "reader" });
  const writer = await access.create({ name: "writer", role: "writer" });
  const admin = await access.create({ name: "admin", role: "admin" });
  await until("the tokens are known", DEADLINE_MS, async () => access.known.length === 3 || null);
  await using temporary = await createTemporaryDirectory();
  const socketPath = join(temporary.directory, "api.sock");
  const api = await start(t, { access, socketPath });
  const tunnelOf = async (role: "reader" | "admin"): Promise<RequestOptions> => {
    const server = createServer((socket) => api.acceptTunnel(socket, { who: "grant:ana", role }));
    t.teardown(() => server.close());
    await once(server.listen(0, "127.0.0.1"), "listening");
    return { createConnection: () => connect((server.address() as AddressInfo).port, "127.0.0.1") };
  };
  const send = async (way: RequestOptions, path: string, body: object, authorization?: string) => {
    const headers = { connection: "close", ...(authorization !== undefined && { authorization }) };
    const sent = request({ ...way, method: "POST", path, headers }).end(JSON.stringify(body));
    const [response] = await once(sent, "response");
    return { status: response.statusCode, text: await text(response) };
  };
  const drop = "DROP TABLE IF EXISTS sale";
  const basic = (login: string): string => `Basic ${btoa(login)}`;
  const cases: readonly (readonly [string, string | undefined, number])[] = [
    ["no header", undefined, 200],
    ["an empty token, as libSQL's drivers send it", "Bearer ", 200],
    ["an empty login", basic(":"), 200],
    ["a writer's token", `Bearer ${writer}`, 200],
    ["a reader's token", `Bearer ${reader}`, 403],
    ["a reader's token as the password", basic(`any:${reader}`), 403],
    ["a wrong token", `Bearer ${newAccessToken("writer")}`, 401],
    ["a token in quotes", `Bearer "${reader}"`, 401],
    ["a token without a scheme", reader, 401],
    ["a token as the user name", basic(`${reader}:`), 401],
  ];
  const ways = {
    port: { host: "127.0.0.1", port: api.port },
    socket: { socketPath },
    tunnel: await tunnelOf("admin"),
  };
  for (const [name, way] of Object.entries(ways)) {
    for (const [what, header, status] of cases)
      t.equal((await send(way, "/db/execute", [drop], header)).status, status, `${name}: ${what}`);
    const pipeline = { requests: [{ type: "execute", stmt: { sql: drop } }] };
    const { text } = await send(way, "/v2/pipeline", pipeline, `Bearer ${reader}`);
    t.match(text, /SQLITE_AUTH/, `${name}: a reader's driver`);
    const { status } = await send(way, "/cluster/access?name=more", {}, `Bearer ${writer}`);
    t.equal(status, 403, `${name}: a writer makes no token`);
  }
  const raised = await send(await tunnelOf("reader"), "/db/execute", [drop], `Bearer ${admin}`);
  t.equal(raised.status, 403, "a token does not raise a tunnel's role");
  const probe = await fetch(`${api.url}/livez`, { headers: { authorization: "Bearer wrong" } });
  t.equal(probe.status, 200, "a health check needs no role");
  const proof = await send(ways.port, "/db/execute", [drop], "Bearer operator.1.00");
  t.equal(proof.status, 200, "the proof that a command adds for another agent is no access token");
});

t.test("Router denies a method that has no role", async (t) => {
  const router = new Router();
  router.route("/new", {}, () => {
    throw new Error("it was reached");
  });
  const incoming = Object.assign(new IncomingMessage(new Socket()), { method: "GET" });
  const target = parseRequestTarget("/new");
  const request = {
    incoming,
    outgoing: new ServerResponse(incoming),
    target,
    parameters: new QueryString(""),
    listener: "loopback",
    admit: () => ({ who: "operator", role: "admin" }) as const,
  } as const;
  t.match(await router.dispatch(request), { status: 405 });
});
