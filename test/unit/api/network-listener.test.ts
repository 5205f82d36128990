import { once } from "node:events";
import { connect as connectPlainly, type Socket } from "node:net";
import { text } from "node:stream/consumers";
import { connect } from "node:tls";
import t from "tap";
import { sendRequest } from "../../../agent/cli/api-client.ts";
import { start } from "../../harness/api/api-fixture.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { newCertificate } from "../../harness/new-certificate.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

t.test("the API on the network", async (t) => {
  const first = newCertificate();
  const second = newCertificate();
  let pair = { cert: "", key: "" };
  const clock = new ManualClock();
  const { networkUrl, close, log } = await start(t, { clock, certificate: async () => pair });
  const port = Number(new URL(networkUrl ?? "").port);
  const ask = async (authorities: string, path: string): Promise<number | undefined> => {
    const api = { url: networkUrl ?? "", token: null, authorities };
    const signal = AbortSignal.timeout(DEADLINE_MS);
    const incoming = await sendRequest(api, { method: "GET", path, headers: {}, body: "", signal });
    await text(incoming);
    return incoming.statusCode;
  };

  await t.test(
    "waits for a damaged certificate to be fixed, without blocking the agent's startup",
    async (t) => {
      t.match(log, [/unavailable until it is fixed/]);
      await t.rejects(ask(first.authority, "/livez"), { code: "not-connected" });
      pair = { cert: first.cert, key: first.key };
      await until("it is there", DEADLINE_MS, async () => {
        clock.advance(20_000);
        return ask(first.authority, "/livez").catch(() => null);
      });
    },
  );

  await t.test("asks for a token where one is needed", async (t) => {
    t.equal(await ask(first.authority, "/livez"), 200);
    t.equal(await ask(first.authority, "/status"), 401);
    await t.rejects(
      ask(second.authority, "/livez"),
      { code: "not-connected" },
      "another authority does not verify it",
    );
  });

  await t.test("rejects plain HTTP", async (t) => {
    const socket = connectPlainly(port, "127.0.0.1");
    socket.end("GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n");
    t.notMatch(await text(socket).catch(() => ""), /HTTP/);
  });

  await t.test("serves a new certificate once its key is there too", async (t) => {
    pair = { cert: second.cert, key: first.key };
    clock.advance(20_000);
    await until("it has checked the files", DEADLINE_MS, async () =>
      /Still using the old/.test(log.join()) ? true : null,
    );
    t.equal(await ask(first.authority, "/livez"), 200);
    pair = { cert: second.cert, key: second.key };
    await until("it has changed", DEADLINE_MS, async () => {
      clock.advance(20_000);
      return ask(second.authority, "/livez").catch(() => null);
    });
  });

  await t.test("limits the connections per address, and closes them on shutdown", async (t) => {
    const sockets: Socket[] = Array.from({ length: 200 }, () => connectPlainly(port, "127.0.0.1"));
    t.teardown(() => {
      for (const socket of sockets) socket.destroy();
    });
    const ends = sockets.map((socket) => once(socket, "close"));
    for (const socket of sockets) socket.on("error", () => undefined);
    await Promise.all(sockets.map((socket) => once(socket, "connect")));
    const last = connect({ port, host: "127.0.0.1", ca: second.authority });
    await t.rejects(once(last, "secureConnect"), { code: "ECONNRESET" });
    const closed = close();
    clock.advance(3_000);
    await Promise.all([closed, ...ends]);
  });
});
