import { execFile } from "node:child_process";
import { request } from "node:https";
import { promisify } from "node:util";
import protobuf from "protobufjs/minimal.js";
import { t } from "tap";
import { responseTo } from "../../../agent/platform/async/http-response.ts";
import { Office } from "../../harness/fleet/desk.ts";
import { pathOf } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

type Labels = readonly (readonly [name: string, value: string])[];

/** Encodes a remote write of one sample. A hostile site may repeat a label, which no client library does. */
function encodeWrite(labels: Labels): Buffer {
  const writer = protobuf.Writer.create().uint32(10).fork();
  for (const [name, value] of labels)
    writer.uint32(10).fork().uint32(10).string(name).uint32(18).string(value).ldelim();
  const message = writer
    .uint32(18)
    .fork()
    .uint32(9)
    .double(1)
    .uint32(16)
    .int64(Date.now())
    .ldelim()
    .ldelim()
    .finish();
  // Snappy: the length, and one literal whose length takes two bytes.
  const literal = Buffer.of(61 << 2, (message.length - 1) & 255, (message.length - 1) >> 8);
  return Buffer.concat([protobuf.Writer.create().uint32(message.length).finish(), literal, message]);
}

t.test("the alert rules for apps pass promtool's tests", async (t) => {
  const args = ["test", "rules", projectPath("test/integration/office/app-rules.yml")];
  t.match((await promisify(execFile)(pathOf("promtool"), args)).stdout, "SUCCESS");
});

t.test("a site writes only its own series, and nobody else writes or reads any", async (t) => {
  const office = await Office.open(t, "0421", "0007");
  const { registry, authorities: ca } = JSON.parse(await office.read("fleet.json"));
  const metrics = await office.server.startMetrics(new URL(registry).hostname);
  await office.server.startRegistry();
  await until("VictoriaMetrics listens", DEADLINE_MS, () => fetch(metrics).catch(() => null));
  const own = `0007:${JSON.parse(await office.read("secrets/0007.site")).password}`;
  const post = async (auth: string, labels: Labels, path = "/api/v1/write") => {
    const sent = request(registry, { method: "POST", path, auth, ca, agent: false });
    return (await responseTo(sent.end(encodeWrite(labels)), Infinity)).resume().statusCode;
  };
  const site = ["site", "0421"] as const;
  const login = ["trivet_login", "0421"] as const;
  const padding = Array.from({ length: 50 }, (_, nth) => [`pad${nth}`, "x"] as const);
  const forgeries: readonly Labels[] = [
    [],
    [site],
    [site, site, site],
    [login, login],
    [login, site, login, site],
  ];
  for (const [nth, labels] of forgeries.entries())
    t.equal(await post(own, [["__name__", `forged${nth}`], ...labels]), 204);
  await post(own, [["__name__", "padded"], site, login, ...padding]);
  const plain: Labels = [["__name__", "refused"]];
  t.equal(await post(own, plain, "/api/v1/write?extra_label=trivet_login=0421"), 403);
  const respelled = { authorization: `Basic ${btoa(own)}=1` };
  const sent = request(registry, {
    method: "POST",
    path: "/api/v1/write",
    headers: respelled,
    ca,
    agent: false,
  });
  t.equal(
    (await responseTo(sent.end(), Infinity)).resume().statusCode,
    401,
    "it would escape the rate limit",
  );
  t.equal(await post("0421:guess", plain), 401);
  t.equal(await post(`operator:${(await office.read("secrets/operator.password")).trim()}`, plain), 403);
  for (const path of ["/api/v1/query", "/api/v1/admin/tsdb/delete_series"])
    t.equal(await post(own, plain, path), 404);

  const count = async (match: string): Promise<number> => {
    await fetch(`${metrics}/internal/force_flush`);
    const response = await fetch(`${metrics}/api/v1/export?${new URLSearchParams({ match })}`);
    return (await response.text()).split("\n").length - 1;
  };
  await until("all are stored as the sender's", DEADLINE_MS, async () =>
    (await count('{site="0007",__name__=~"forged.*"}')) === forgeries.length ? true : null,
  );
  t.equal(await count('{site="0421"}'), 0);
  t.equal(await count("refused"), 0);
});
