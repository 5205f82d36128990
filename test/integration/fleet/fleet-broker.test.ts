import { generateKeyPairSync } from "node:crypto";
import { type AddressInfo, connect, createServer } from "node:net";
import { setTimeout as delay } from "node:timers/promises";
import { connectAsync } from "mqtt";
import t, { type Test } from "tap";
import { signDocument } from "../../../agent/protocol/documents/fleet-document.ts";
import { signJson } from "../../../agent/protocol/keys/signature.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { FleetBroker } from "../../../agent/server/fleet/fleet-broker.ts";
import type { Fleet } from "../../../agent/server/fleet/fleet-file.ts";
import { SAMPLE_REPORT } from "../../harness/fleet/sample-report.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { runTrivet } from "../../harness/run-trivet.ts";

const { privateKey, publicKey } = generateKeyPairSync("ed25519");
const accessTo = (broker: string) => ({ broker, authorities: null, certificate: null, proxy: null });
const GOOD = SAMPLE_REPORT;

t.test("documents() misses none on a slow connection, because publish would overwrite it", async (t) => {
  const [port = 0] = await freePorts(1);
  const mosquitto = await Mosquitto.start({ port, users: null });
  t.teardown(() => mosquitto.end());
  const fleet: Fleet = {
    fleet: "shop",
    broker: mosquitto.url,
    authorities: null,
    hasServer: false,
    grantKey: "",
    firstArtifactKey: "",
    grants: [],
    registry: null,
    updates: null,
    sites: {},
    operators: [String(publicKey.export({ type: "spki", format: "pem" }))],
  };
  const near = await FleetBroker.open(fleet, accessTo(mosquitto.url), null);
  t.teardown(() => near.close());
  const document = { fleet: "shop", version: 7, apps: { till: "x".repeat(60_000) } };
  // `publish` would leave a copy, which `documents` would find without the broker.
  await near.send(fleetTopics({ fleet: "shop", site: "" }).fleet, signDocument(document, [privateKey]), true);
  const far = await FleetBroker.open(fleet, accessTo(await slowly(t, port)), null);
  t.teardown(() => far.close());
  t.equal((await far.documents([""])).get("")?.version, 7);
});

t.test(
  "reports() ignores invalid reports, so one site cannot break the operator's view of all",
  async (t) => {
    const [port = 0] = await freePorts(1);
    const mosquitto = await Mosquitto.start({ port, users: null });
    t.teardown(() => mosquitto.end());
    const key = String(publicKey.export({ type: "spki", format: "pem" }));
    const published: readonly object[] = [
      { state: "applied" },
      { ...GOOD, problems: [null] },
      // These values cannot be converted to strings, so showing them would throw.
      { ...GOOD, agent: { toString: 0 } },
      { ...GOOD, seen: { fleet: { toString: 0 } } },
      { ...GOOD, problems: [{ id: "a-change-has-failed", subject: "fleet", text: { toString: 0 } }] },
      GOOD,
    ];
    const sites = Object.fromEntries(published.map((_, nth) => [String(nth), { key }]));
    const fleet: Fleet = {
      fleet: "shop",
      broker: mosquitto.url,
      authorities: null,
      hasServer: false,
      grantKey: "",
      firstArtifactKey: "",
      grants: [],
      registry: null,
      updates: null,
      operators: [],
      sites,
    };
    const site = await connectAsync(mosquitto.url);
    t.teardown(() => site.endAsync());
    for (const [nth, report] of published.entries()) {
      const { status } = fleetTopics({ fleet: "shop", site: String(nth) });
      await site.publishAsync(status, signJson("report", report, [privateKey]), { retain: true, qos: 1 });
    }
    const operator = await FleetBroker.open(fleet, accessTo(mosquitto.url), null);
    t.teardown(() => operator.close());
    const reports = [...(await operator.reports()).values()].map(({ report }) => report);
    t.strictSame(reports, [null, null, null, null, null, GOOD]);
  },
);

t.test("publish continues from the version in the file if the broker has lost everything", async (t) => {
  const [port = 0] = await freePorts(1);
  const mosquitto = await Mosquitto.start({ port, users: null });
  t.teardown(() => mosquitto.end());
  // The previous publisher's clock was ahead.
  const cwd = t.testdir({ "shop.yaml": "fleet: shop\nversion: 9999999999\n" });
  const trivet = (...args: readonly string[]) => runTrivet(args, { cwd });
  await trivet("fleet", "init", "shop", "--broker", mosquitto.url);
  await trivet("site", "create", "0421");
  t.match(await trivet("fleet", "status"), { stdout: /^1 site: 1 never seen\. State: 1 unknown\.$/m });
  const { stdout } = await trivet("fleet", "publish", "shop.yaml", "--json");
  t.match(JSON.parse(stdout), { version: 10_000_000_000 });
});

t.test("wrong usage is reported as a usage error", async (t) => {
  const cwd = t.testdir({ "fleet.json": "{}", "shop.yaml": "fleet: shop" });
  const cases: readonly (readonly [readonly string[], RegExp])[] = [
    [["fleet", "status", "--broker", "mqtt://me:100%@127.0.0.1"], /--broker: .*%25/],
    [
      ["rollout", "run", "shop.yaml"],
      /shop.yaml is not a rollout file. Create one with trivet rollout create/,
    ],
  ];
  for (const [args, stderr] of cases) t.match(await runTrivet(args, { cwd }), { code: 2, stderr });
});

t.test("a connection that a second login has ended names that cause", async (t) => {
  const [port = 0] = await freePorts(1);
  const mosquitto = await Mosquitto.start({ port, users: null, more: "use_username_as_clientid true\n" });
  t.teardown(() => mosquitto.end());
  const fleet: Fleet = {
    fleet: "shop",
    broker: mosquitto.url,
    authorities: null,
    hasServer: false,
    grantKey: "",
    firstArtifactKey: "",
    grants: [],
    registry: null,
    updates: null,
    sites: {},
    operators: [],
  };
  const logIn = () => FleetBroker.open(fleet, accessTo(mosquitto.url), { user: "operator", password: "-" });
  const first = await logIn();
  const second = await logIn();
  t.teardown(() => second.close());
  await first.closed;
  await t.rejects(first.documents([""]), { message: /another command logs in as the same user/ });
});

t.test("requests fail once the broker is gone, or a rollout would wait forever", async (t) => {
  const [port = 0] = await freePorts(1);
  const mosquitto = await Mosquitto.start({ port, users: null });
  const fleet: Fleet = {
    fleet: "shop",
    broker: mosquitto.url,
    authorities: null,
    hasServer: false,
    grantKey: "",
    firstArtifactKey: "",
    grants: [],
    registry: null,
    updates: null,
    sites: {},
    operators: [],
  };
  const operator = await FleetBroker.open(fleet, accessTo(mosquitto.url), null);
  await operator.documents([""]);
  await mosquitto.end();
  await t.rejects(operator.documents([""]), { code: "broker-unreachable" });
  await t.rejects(operator.publish("", Buffer.from("{}")), { code: "broker-unreachable" });
  await operator.close();
});

/** The URL of a proxy to this port that returns 4 KiB per 100 ms. */
async function slowly(t: Test, port: number): Promise<string> {
  const server = createServer((client) => {
    const target = connect(port, "127.0.0.1");
    client.pipe(target);
    const carry = async (): Promise<void> => {
      for await (const chunk of target as AsyncIterable<Buffer>)
        for (let at = 0; at < chunk.length; at += 4_096) {
          await delay(100);
          client.write(chunk.subarray(at, at + 4_096));
        }
    };
    carry().catch(() => client.destroy());
    client.on("error", () => target.destroy());
  });
  await new Promise<void>((resolve) => server.listen(0, "127.0.0.1", resolve));
  t.teardown(() => server.close());
  return `mqtt://127.0.0.1:${(server.address() as AddressInfo).port}`;
}
