import { connectAsync } from "mqtt";
import t from "tap";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { needPrograms } from "../../harness/programs.ts";
import { OwnBrokerDesk } from "./own-broker.ts";

needPrograms("openssl");

const problemsIn = (stdout: string): readonly string[] => stdout.match(/^warning.*\n.*/gm) ?? [];

// The tests mostly wait for messages that never come.
t.jobs = 4;

void t.test("the shipped Mosquitto passes, and no running client is disturbed", async (t) => {
  const desk = await OwnBrokerDesk.open(t, "0421", "a.b");
  const mosquitto = await desk.startMosquitto();
  await desk.run("fleet publish");
  const collector = await desk.startCollector();
  const login = { username: "0421", password: desk.sites["0421"] ?? "", reconnectPeriod: 0 };
  const site = await connectAsync(mosquitto.url, { ...login, ca: desk.tls.certificate });
  t.teardown(() => site.endAsync(true));
  const topics = fleetTopics({ fleet: "shop", site: "0421" });
  await site.publishAsync(topics.online, "online", { qos: 1, retain: true });

  t.match(await desk.run("fleet doctor a.b"), /^0 problems, 9 ok, 0 skipped/m);
  t.match(await desk.run("fleet doctor 0421"), /^skipped +site +Site 0421 is online/m);
  t.ok(site.connected);
  t.notMatch(await collector.log(), /warn|Collecting.*Collecting/is);
});

void t.test("it reports small packets, and an access list that is too narrow and too wide", async (t) => {
  const desk = await OwnBrokerDesk.open(t, "0421");
  const acl =
    "user operator\ntopic trivet/#\nuser 0421\ntopic trivet/#\ntopic deny trivet/1/fleet/shop/site/0421/resent\n";
  await desk.startMosquitto({
    files: { "mosquitto.acl": acl },
    more: "max_packet_size 80000\nuse_username_as_clientid false\n",
  });
  const { code, stdout } = await desk.try("fleet doctor 0421");
  t.equal(code, 3);
  t.match(problemsIn(stdout), [
    /size .*Raise/s,
    /cannot read .*resent/,
    /can read the documents of other/,
    /can write to/,
    /taking its client id/,
  ]);
  t.match(stdout, /^5 problems/m);
});

void t.test("it reports a node that lacks what the others have", async (t) => {
  const desk = await OwnBrokerDesk.open(t, "0421");
  const [port = 0] = await freePorts(1);
  const one = await desk.startMosquitto();
  const other = await desk.startMosquitto({ port });
  const { stdout } = await desk.try(`fleet doctor --node ${one.url} --node ${other.url}`);
  t.match(problemsIn(stdout), [new RegExp(`retained .*${port} does not get`), /client id .*stay open/]);
});

void t.test("it reports a lost document, and a login that fails", async (t) => {
  const desk = await OwnBrokerDesk.open(t, "0421");
  const mosquitto = await desk.startMosquitto();
  await desk.run("fleet publish");
  await mosquitto.kill();
  await mosquitto.start();
  t.match(problemsIn((await desk.try("fleet doctor")).stdout), [/document .*has lost version/]);
  const as = (login: string) =>
    desk.try(`fleet doctor --broker ${mosquitto.url.replace("//", `//${login}@`)}`);
  t.match(await as("operator:wrong"), {
    code: 3,
    stdout:
      /^warning +login .*Not authorized.*\n +Check the address.*\n +See \S+#the-fleets-broker-fails-a-check\n\n1 problem, 0 ok/,
  });
  t.match(await desk.try("fleet doctor --node nats-1"), { code: 2, stderr: /--node must be/ });
});
