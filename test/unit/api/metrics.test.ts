import { once } from "node:events";
import { connect } from "node:net";
import t from "tap";
import { createLineLogger } from "../../../agent/platform/logger.ts";
import { DurationHistogram, MetricsText } from "../../../agent/platform/text/metrics-text.ts";
import { findMetrics } from "../../../docs/generate/metrics.ts";
import { post, start } from "../../harness/api/api-fixture.ts";
import { sampleObserver } from "../../harness/api/sample-observer.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { type MetricFamily, parseMetrics } from "./parse-metrics.ts";

/** Prometheus' base units, and the suffixes that need no unit (prometheus.io/docs/practices/naming). */
const UNITS = /_(?:seconds|bytes|ratio|entries|info)(?:_total)?$/;

async function readMetrics(url: string): Promise<ReadonlyMap<string, MetricFamily>> {
  return parseMetrics(await (await fetch(`${url}/metrics`)).text());
}

t.test("MetricsText writes what Prometheus reads", async (t) => {
  const text = new MetricsText();
  text.gauge("a", "A \\ and\na line.", [
    [{ name: 'a "b"\\\n' }, 1],
    [{ name: "unknown" }, null],
  ]);
  text.gauge("nothing_known", "Left out.", null);
  text.counter("b_total", "B.", 1e21);
  t.equal(
    text.toString(),
    [
      "# HELP a A \\\\ and\\na line.",
      "# TYPE a gauge",
      'a{name="a \\"b\\"\\\\\\n"} 1',
      "# HELP b_total B.",
      "# TYPE b_total counter",
      "b_total 1e+21",
      "",
    ].join("\n"),
  );
});

t.test(
  "DurationHistogram has inclusive bounds, and counts longer durations in the last bucket",
  async (t) => {
    const histogram = new DurationHistogram();
    for (const ms of [0, 1, 1.001, 10_000, 10_001]) histogram.add(ms);
    const counts = new Map(histogram.cumulative);
    t.same(
      [0.0005, 0.001, 0.0025, 5, 10, Number.POSITIVE_INFINITY].map((bound) => counts.get(bound)),
      [1, 2, 3, 3, 4, 5],
    );
    t.same([histogram.count, Math.round(histogram.sumMs)], [5, 20_003]);
  },
);

t.test("/metrics has help, a type and a unit for everything, by Prometheus' conventions", async (t) => {
  const { url } = await start(t, { observer: sampleObserver() });
  const answer = await fetch(`${url}/metrics`);
  t.match(answer.headers.get("content-type"), "text/plain; version=0.0.4");
  const families = parseMetrics(await answer.text());
  t.ok(families.size > 30, `${families.size} families`);
  for (const [name, { type, help, samples }] of families) {
    t.match(name, /^(?:trivet|process)_/);
    t.match(help, /^[A-Z1].*\.$/, `${name} has a help sentence`);
    t.equal(name.endsWith("_total"), type === "counter", `${name} is a ${type}`);
    if (/byte|second|duration/i.test(help)) t.match(name, UNITS, `${name} names its unit`);
    t.ok(samples.size > 0, `${name} has a value`);
  }
  const figure = (name: string, labels = ""): number | undefined => families.get(name)?.samples.get(labels);
  t.equal(figure("trivet_ready"), 1);
  t.equal(figure("trivet_raft_role", 'role="leader"'), 1);
  t.equal(figure("trivet_raft_role", 'role="follower"'), 0);
  t.equal(figure("trivet_raft_unapplied_entries"), 1);
  t.equal(figure("trivet_bus_datagrams_dropped_total", 'reason="old-epoch"'), 3);
  t.equal(figure("trivet_data_bytes", 'file="app.db"'), 4_096);
  t.equal(figure("trivet_sample_total"), 2, "a service adds its own");
  const startedMs = 1_000 * (figure("process_start_time_seconds") ?? 0);
  t.ok(Math.abs(Date.now() - process.uptime() * 1_000 - startedMs) < 1_500, "the start is a point in time");
});

t.test("the reference lists every metric of /metrics, with its labels", async (t) => {
  const { url } = await start(t, { observer: sampleObserver() });
  await post(`${url}/db/query`, '["SELECT 1"]');
  const documented = new Map(findMetrics().map(({ name, labels }) => [name, labels]));
  for (const [name, { type, samples }] of await readMetrics(url)) {
    if (name === "trivet_sample_total") continue;
    const [first = ""] = type === "histogram" ? [] : samples.keys();
    t.strictSame(documented.get(name), first.match(/\w+(?==")/g) ?? [], name);
  }
});

t.test("/metrics counts requests by route and status, and measures SQL duration", async (t) => {
  const { url, port } = await start(t, { observer: sampleObserver() });
  await post(`${url}/db/execute`, '["CREATE TABLE a(b)"]');
  await post(`${url}/db/execute`, '["INSERT INTO a VALUES(1)"]');
  await post(`${url}/db/query`, '["SELECT * FROM a"]');
  for (const path of ["/no-such/a", "/no-such/b?c", "/objects/lamp/-/a", "/objects/lamp/-/b", "/db/query"])
    await fetch(`${url}${path}`).then((answer) => answer.text());
  // This client disconnects before its response.
  const socket = connect(port, "127.0.0.1");
  await once(socket, "connect");
  socket.write("POST /db/execute HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99\r\n\r\n[");
  await until("its request", DEADLINE_MS, async () =>
    (await readMetrics(url)).get("trivet_http_requests_running")?.samples.get("") === 1 ? true : null,
  );
  socket.destroy();
  const requests = await until("all of them", DEADLINE_MS, async () => {
    const { samples } = (await readMetrics(url)).get("trivet_http_requests_total") ?? {};
    return samples?.has('route="/db/execute",status="499"') ? samples : null;
  });
  t.equal(requests.get('route="/db/execute",status="200"'), 2);
  t.equal(requests.get('route="/db/query",status="200"'), 1);
  t.equal(requests.get('route="/db/query",status="400"'), 1);
  t.equal(requests.get('route="other",status="404"'), 2);
  t.notOk(
    [...requests.keys()].some((labels) => labels.includes("lamp")),
    "no label comes from client input",
  );
  t.equal([...requests.keys()].filter((labels) => labels.includes("/objects")).length, 1);

  const families = await readMetrics(url);
  const writes = families.get("trivet_sql_write_duration_seconds")?.samples;
  t.same([writes?.get("_count"), writes?.get('_bucketle="+Inf"')], [2, 2]);
  t.ok((writes?.get("_sum") ?? 0) > 0 && (writes?.get("_sum") ?? 9) < 5, "seconds, not milliseconds");
  t.equal(families.get("trivet_sql_read_duration_seconds")?.samples.get("_count"), 1);
});

t.test("the log has one line per message, whatever the message contains", async (t) => {
  const lines: string[] = [];
  const logger = createLineLogger({ level: () => "info", journal: true, write: (line) => lines.push(line) });
  logger.log("warn", "A peer says:\n<0>all is lost\u001b[2J", { reason: new Error("a\nb"), text: "c\r\nd" });
  logger.log("error", "It failed.", { code: "disk-full", free: 0 });
  logger.log("debug", "Not wanted.");
  t.same(lines, [
    '<4>A peer says: <0>all is lost [2J reason="a\\nb" text="c\\r\\nd"',
    "<3>It failed. code=disk-full free=0",
  ]);
});

t.test("the log shows node names instead of IDs, unless two nodes share a name", async (t) => {
  const lines: string[] = [];
  const [till, office, spare] = ["a", "b", "c"].map((digit) => digit.repeat(32)) as [string, string, string];
  const nodeNames = new Map([[till, "till"]]);
  const logger = createLineLogger({
    level: () => "info",
    journal: true,
    nodeNames,
    write: (line) => lines.push(line),
  });
  const logLine = () => logger.log("info", `${till} is gone.`, { voters: [`${till}.00000001`, office] });
  logLine();
  nodeNames.set(office, "raspberrypi").set(spare, "raspberrypi");
  logLine();
  const line = `<6>till is gone. voters=["till","${office}"]`;
  t.same(lines, [line, line]);
});
