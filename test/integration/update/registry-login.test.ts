import { once } from "node:events";
import { createServer, type RequestListener } from "node:http";
import type { AddressInfo } from "node:net";
import { Readable } from "node:stream";
import { text } from "node:stream/consumers";
import { mock } from "node:test";
import { type Test, t } from "tap";
import { nextTurn, systemClock } from "../../../agent/platform/clock.ts";
import { Login, openUrl, STALL_MS, sendRequest, type WebRequest } from "../../../agent/protocol/link/web.ts";

const BASIC = `Basic ${btoa("ci:secret")}`;
const { signal } = new AbortController();

async function serve(t: Test, listener: RequestListener): Promise<string> {
  const server = createServer(listener);
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.teardown(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

/** A client that keeps its login. `send` resolves with the status and the body. */
function clientOf(origin: string, login: Login) {
  return async (path: string, request: WebRequest = {}): Promise<string> => {
    const response = await sendRequest(origin + path, request, { access: null, login, signal });
    return `${response.statusCode} ${await text(response)}`.trim();
  };
}

/** Like GHCR, it asks for a token only if a request has no login at all, and answers any wrong one with 403. It echoes the body. */
async function serveLikeGhcr(t: Test) {
  const registry = { origin: "", token: "first", requests: [] as string[] };
  registry.origin = await serve(t, async (request, response) => {
    const { method, url = "", headers } = request;
    registry.requests.push(`${method} ${url} ${headers.authorization?.replace(BASIC, "Basic") ?? "-"}`);
    const challenge = { "www-authenticate": `Bearer realm="${registry.origin}/token"` };
    if (url === "/token")
      response.writeHead(headers.authorization === BASIC ? 200 : 403).end(`{"token":"${registry.token}"}`);
    else if (headers.authorization === undefined) response.writeHead(401, challenge).end();
    else if (headers.authorization !== `Bearer ${registry.token}` || url === "/v2/forbidden")
      response.writeHead(403).end();
    else response.end(await text(request));
  });
  return registry;
}

// This comes first, because a mocked `clearInterval` would leave the timer of an earlier request running.
t.test("a download that waits for its share of the rate has not stalled", async (t) => {
  const body = "x".repeat(4 * 1024 * 1024);
  const origin = await serve(t, (_, response) => response.end(body));
  mock.timers.enable({ apis: ["setInterval"] });
  t.teardown(() => mock.timers.reset());
  const response = await openUrl(origin, 0, { access: null, signal });
  while (response.readableLength < response.readableHighWaterMark) await nextTurn(systemClock);
  mock.timers.tick(3 * STALL_MS);
  t.equal((await text(response)).length, body.length);
});

t.test("a registry gets a login only when it asks, and is not made to ask again", async (t) => {
  const registry = await serveLikeGhcr(t);
  const send = clientOf(registry.origin, new Login("ci:secret"));
  t.equal(await send("/v2/one"), "200");
  t.equal(await send("/v2/two"), "200");
  t.strictSame(registry.requests.splice(0), [
    "GET /v2/one -",
    "GET /token Basic",
    "GET /v2/one Bearer first",
    "GET /v2/two Bearer first",
  ]);

  registry.token = "second";
  const upload = { method: "PUT", body: () => Readable.from(["a manifest"]) };
  t.equal(await send("/v2/one", upload), "200 a manifest", "an upload survives the expiry of the token");
  t.equal(await send("/v2/forbidden"), "403", "a refusal of a new token is final");
  await t.rejects(clientOf(registry.origin, new Login("ci:wrong"))("/v2/one"), /refused with HTTP 403/);
});

t.test("a registry that asks for the password gets it, and its storage service does not", async (t) => {
  const storage = await serve(t, ({ headers }, response) =>
    response.end(headers.authorization ?? "no login"),
  );
  let requests = 0;
  const origin = await serve(t, ({ headers }, response) => {
    requests++;
    if (headers.authorization === BASIC) response.writeHead(307, { location: storage }).end();
    else response.writeHead(401, { "www-authenticate": 'Basic realm="registry"' }).end();
  });
  const countRequests = async (login: Login, expected: string): Promise<number> => {
    requests = 0;
    t.equal(await clientOf(origin, login)("/v2/blob"), expected);
    return requests;
  };
  const login = new Login("ci:secret");
  t.equal(await countRequests(login, "200 no login"), 2);
  t.equal(await countRequests(login, "200 no login"), 1);
  t.equal(
    await countRequests(Login.basic("ci:secret"), "200 no login"),
    1,
    "the fleet's server need not ask",
  );
  t.equal(await countRequests(Login.basic("ci:wrong"), "401"), 1);
  t.equal(await countRequests(new Login(null), "401"), 1);
});
