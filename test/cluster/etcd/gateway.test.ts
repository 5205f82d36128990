import { spawn } from "node:child_process";
import { once } from "node:events";
import { connect } from "node:net";
import { t } from "tap";
import { newAccessToken } from "../../../agent/core/security/access-tokens.ts";
import { repeat } from "../../harness/etcd/etcd-client.ts";
import { keepsItsLeader, LONG_ELECTION_TIMEOUT, startEtcdCluster } from "../../harness/etcd/etcd-cluster.ts";
import { base64, GatewayCall, type Json } from "../../harness/etcd/gateway-client.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { needPrograms } from "../../harness/programs.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

needPrograms("etcd");

const [a, b, z] = ["a", "b", "z"].map(base64);
/** A JavaScript number cannot hold this lease ID. */
const LEASE = "9007199254740993";
/** The values of these fields differ between any two servers. */
const OWN_FIELDS = /^(cluster_id|member_id|raft_term|raft[A-Z].*|dbSize.*)$/;

/** Makes the same requests of any server, and resolves with the responses. */
async function converse(port: number): Promise<Json[]> {
  const seen: Json[] = [];
  const post = async (path: string, body: unknown): Promise<Json> => {
    const response = await new GatewayCall({ port }, path, body).response();
    seen.push({ path, ...response });
    return response;
  };
  const follow = (path: string, body: unknown) => {
    const call = new GatewayCall({ port }, path, body);
    return {
      call,
      end: async (count: number) => seen.push(await call.untilMessages(count).finally(call.cancel)),
    };
  };
  await post("/v3/lease/grant", `{"TTL": 600, "ID": ${LEASE}}`);
  await post("/v3/lease/grant", { TTL: "600", ID: LEASE });
  await post("/v3/kv/put", { key: a, value: b, unknown: [{}], lease: null });
  await post("/v3beta/kv/put", { key: a, value: base64("\u00ff?>"), prevKv: true });
  await post("/v3/kv/put", { key: b, lease: LEASE, prev_kv: true });
  await post("/v3/kv/range", { key: a, range_end: z, sort_order: "DESCEND", sort_target: "MOD", limit: 1 });
  await post("/v3/kv/range", { key: a, rangeEnd: z, sortOrder: 2, keys_only: true });
  await post("/v3/kv/range", { key: z });
  await post("/v3/kv/range", "");
  const watched = { key: a, range_end: z, start_revision: "5", prev_kv: true };
  const watch = follow("/v3/watch", { create_request: { ...watched, watch_id: 1 } });
  const deletes = follow("/v3/watch", { create_request: { ...watched, watch_id: 2, filters: ["NOPUT"] } });
  for (const { call } of [watch, deletes]) await call.untilMessages(1);
  const txn = {
    compare: [{ key: a, target: "MOD", result: "LESS", mod_revision: "4" }],
    success: [{ request_delete_range: { key: a, prev_kv: true } }, { requestPut: { key: base64("c") } }],
    failure: [{ request_range: { key: b } }],
  };
  await post("/v3/kv/txn", txn);
  for (const { end } of [watch, deletes]) await end(2);
  await post("/v3/kv/txn", { ...txn, compare: [{ key: b, target: "VERSION", version: 7 }] });
  await post("/v3/kv/deleterange", { key: base64("c") });
  await post("/v3/lease/keepalive", `{"ID": "${LEASE}"}`);
  await post("/v3/lease/keepalive", `{"ID": "${LEASE}"} {"ID": 5}`);
  await post("/v3/kv/lease/timetolive", { ID: 5 });
  await post("/v3/lease/timetolive", { ID: LEASE, keys: true });
  seen.at(-1).TTL &&= "varies";
  await post("/v3/lease/leases", {});
  await post("/v3/kv/compaction", { revision: 5 });
  await post("/v3/kv/range", { key: a, revision: 2 });
  await post("/v3/auth/authenticate", { name: "ana", password: "secret" });
  await post("/v3/kv/nothing", {});

  const { key } = await post("/v3/lock/lock", { name: a, lease: LEASE });
  await post("/v3/lock/unlock", { key });
  await post("/v3/election/leader", { name: b });
  await post("/v3/election/resign", {});
  const { leader } = await post("/v3/election/campaign", { name: b, lease: LEASE, value: a });
  const observer = follow("/v3/election/observe", { name: b });
  await observer.call.untilMessages(1);
  await post("/v3/election/proclaim", { leader, value: z });
  await observer.end(2);
  await post("/v3/election/leader", { name: b });
  await post("/v3/election/resign", { leader });
  await post("/v3/election/proclaim", { leader, value: z });
  await post("/v3/kv/lease/revoke", { ID: LEASE });
  await post("/v3/lease/revoke", { ID: LEASE });

  const { header, ...status } = await new GatewayCall({ port }, "/v3/maintenance/status", {}).response();
  const { members } = await new GatewayCall({ port }, "/v3/cluster/member/list", {}).response();
  const own = members.find(({ ID }: Json) => ID === header.member_id);
  seen.push(Object.keys(status), own.clientURLs[0] === `http://127.0.0.1:${port}`);
  seen.push(members.some(({ ID }: Json) => ID === status.leader && /^\d+$/.test(ID)));
  return JSON.parse(JSON.stringify(seen, (name, value) => (OWN_FIELDS.test(name) ? typeof value : value)));
}

t.test("the JSON gateway", async (t) => {
  const { cluster, portOf, connect: grpc } = await startEtcdCluster(t, LONG_ELECTION_TIMEOUT);
  const agent = await cluster.untilLed();
  const port = portOf(agent);
  const post = (path: string, body: unknown, headers = {}): Promise<Json> =>
    new GatewayCall({ port }, `/v3/${path}`, body, headers).response();

  await t.test("it responds as etcd does", async (t) => {
    const [client = 0, peer] = await freePorts(2);
    const url = `http://127.0.0.1:${client}`;
    const urls = [
      `--listen-client-urls=${url}`,
      `--advertise-client-urls=${url}`,
      `--listen-peer-urls=http://127.0.0.1:${peer}`,
    ];
    const etcd = spawn("etcd", urls, { cwd: cluster.directory, stdio: "ignore" });
    t.teardown(() => etcd.kill("SIGKILL"));
    await until(
      "etcd is ready",
      DEADLINE_MS,
      async () => (await fetch(`${url}/health`).catch(() => null))?.ok || null,
    );
    const found = await converse(port);
    const wanted = await converse(client);
    for (const [nth, response] of wanted.entries())
      t.strictSame(found[nth], response, response.path ?? `response ${nth}`);
  });

  await t.test("a web page can neither read nor write", async (t) => {
    const key = base64("page");
    for (const headers of [
      { origin: "https://example.com" },
      { origin: "null" },
      { origin: `http://127.0.0.1:${port}` },
      { "sec-fetch-site": "cross-site" },
      { host: `example.com:${port}` },
      { host: "127.0.0.1.example.com" },
    ])
      for (const path of ["kv/put", "kv/range"])
        t.equal((await post(path, { key }, headers)).status, 403, JSON.stringify(headers));
    t.equal((await fetch(`http://127.0.0.1:${port}/v3/cluster/member/list`)).status, 405);
    for (const host of [`localhost:${port}`, `[::1]:${port}`, "[::1]", "127.0.0.1"])
      t.match(await post("kv/range", { key }, { host }), { status: 200, kvs: undefined }, host);
  });

  await t.test("an access token is refused, since its role would not apply", async (t) => {
    const token = newAccessToken("reports");
    const key = base64("token");
    const refusal = { error: /accepts no access tokens/ };
    for (const authorization of [token, `Bearer ${token}`])
      t.match(await post("kv/put", { key }, { authorization }), refusal);
    t.match(await post("auth/authenticate", { name: "any", password: token }), refusal);
    t.match(await post("kv/range", { key }, { authorization: "of-another-etcd" }), {
      status: 200,
      kvs: undefined,
    });
  });

  await t.test("invalid and oversized requests are rejected", (t) =>
    keepsItsLeader(t, cluster, async () => {
      const invalid = [
        "{",
        "}{",
        "[]",
        "7",
        '{"key": 1234}',
        '{"key": "a"}',
        '{"key": "!!!!"}',
        '{"key": ["YQ=="]}',
        ...['"1.5"', "true", "{}", "9223372036854775808"].map(
          (limit) => `{"key": "YQ==", "limit": ${limit}}`,
        ),
        '{"key": "YQ==", "sort_order": "UP"}',
        ...["[", "{}", '"\\', '\\"', "1", ",", '{"a":'].map((part) => part.repeat(400_000)),
      ];
      for (const body of invalid)
        t.match(
          await post("kv/range", body),
          { status: 400, code: 3, error: "Invalid JSON" },
          body.slice(0, 50),
        );
      const deep = `${'{"success":[{"request_txn":'.repeat(40)}{}${"}]}".repeat(40)}`;
      t.match(await post("kv/txn", deep), { status: 400 });
      for (const headers of [{}, { "transfer-encoding": "chunked" }]) {
        const put = (bytes: number) => post("kv/put", { key: a, value: base64("x".repeat(bytes)) }, headers);
        t.match(await put(1_500_000), { status: 200 });
        for (const bytes of [1_600_000, 5_000_000])
          t.match(await put(bytes), { status: 400, error: "etcdserver: request is too large" });
      }
      t.match(await post("watch", "x"), { status: 400, error: { grpc_code: 3 } });
      t.strictSame(
        agent.lines
          .filter((line) => line.includes("An etcd request failed"))
          .filter((line) => line.includes("/v3/")),
        [],
      );
    }),
  );

  await t.test("a connection serves requests in turn, but not pipelined ones", async (t) => {
    const socket = connect(port, "127.0.0.1").on("error", () => undefined);
    const request = "POST /v3/lease/leases HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let text = "";
    socket.on("data", (chunk) => {
      text += chunk;
    });
    for (const count of [1, 2]) {
      socket.write(request);
      await until("the response", DEADLINE_MS, async () => text.split("\r\n0\r\n").length > count || null);
    }
    await new Promise((resolve) => socket.on("close", resolve).write(request.repeat(100)));
    t.equal(text.match(/200 OK/g)?.length, 2);
  });

  await t.test("a response with too many fields is refused, and can be read in pages", async (t) => {
    await repeat(60, 1, (batch) => {
      const put = (nth: number) => ({ request_put: { key: base64(`many/${batch}/${nth}`), value: a } });
      return post("kv/txn", { success: Array.from({ length: 100 }, (_, nth) => put(nth)) });
    });
    const range = { key: base64("many/"), range_end: base64("many0") };
    t.match(await post("kv/range", range), { status: 429, error: "response is too large" });
    t.match(await post("kv/range", { ...range, limit: 1_000 }), { status: 200, count: "6000", more: true });
  });

  await t.test("clients that do not read are disconnected, and others are served", async (t) => {
    const client = grpc(t, agent);
    await repeat(6, 1, (nth) => client.put(`large/${nth}`, "x".repeat(1_000_000)));
    const range = { key: base64("large/"), range_end: base64("large0") };
    t.match(await post("kv/range", range), { status: 429, error: "response is too large" });
    const body = JSON.stringify({ ...range, limit: 5 });
    const stuck = await repeat(20, 1, async () => {
      const socket = connect(port, "127.0.0.1").on("error", () => undefined);
      t.teardown(() => socket.destroy());
      socket.write(
        `POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\nContent-Length: ${body.length}\r\n\r\n${body}`,
      );
      await once(socket, "readable");
      return socket;
    });
    t.equal((await post("kv/range", body)).kvs.length, 5);
    await new Promise((resolve) => stuck[0]?.on("close", resolve).resume());
    t.ok((stuck[0]?.bytesRead ?? Infinity) < 6_000_000, "the oldest response is cut off");
  });

  await t.test(
    "the number of streams is limited, and they do not block other calls or a shutdown",
    async (t) => {
      const watch = async () => {
        const call = new GatewayCall({ port }, "/v3/watch", { create_request: { key: z } });
        t.teardown(call.cancel);
        const [{ error }] = await call.untilMessages(1);
        return { call, first: error?.http_code ?? 200 };
      };
      const watches = await repeat(520, 20, watch);
      t.strictSame(new Set(watches.map(({ first }) => first)), new Set([200, 429]));
      t.match(await post("kv/put", { key: z }), { status: 200 });
      t.equal(await agent.stop(), 0);
      await Promise.all(watches.map(({ call }) => call.ended));
    },
  );
});
