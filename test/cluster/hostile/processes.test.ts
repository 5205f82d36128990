import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { type AddressInfo, createServer, type Server } from "node:net";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { createServer as createTlsServer } from "node:tls";
import { type Test, t } from "tap";
import { encodeAnnouncement } from "../../../agent/core/discovery/announcement.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import { AgentProcess } from "../../harness/agent-process.ts";
import { BUNDLE } from "../../harness/bundle.ts";
import { openLoopback, say, withoutMulticast } from "../../harness/bus/loopback-multicast.ts";
import { freePorts } from "../../harness/free-ports.ts";
import {
  type Attack,
  CONNACK,
  flood,
  type HostileServer,
  hex,
  MQTT_ATTACKS,
  message,
  mqttSamples,
  mutations,
  politeBroker,
  redirect,
  SWITCH_PROTOCOLS,
  send,
  serve,
  TWO_BYTES,
  WAIT_MS,
} from "../../harness/hostile-servers.ts";
import { newKeyFile } from "../../harness/key-cluster.ts";
import { needPrograms } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { selfSigned } from "../../harness/self-signed.ts";
import { until } from "../../harness/until.ts";

needPrograms("openssl");

/** A small heap turns an unbounded queue into a crash. */
const NODE = [process.execPath, "--max-old-space-size=128"];
const TOPICS = fleetTopics({ fleet: "shop", site: "0421" });
/** The public key in the README of age. */

type Victim = Pick<AgentProcess, "isRunning" | "lines">;

async function startAgent(t: Test, desk: string, args: readonly string[]): Promise<AgentProcess> {
  const [http = 0, mqtt = 0] = await freePorts(2);
  const agent = new AgentProcess({
    name: "n1",
    directory: join(desk, "n1"),
    http,
    mqtt,
    node: NODE,
    deadlineMs: WAIT_MS,
    args: ["--bootstrap-expect", "1", "--key", await newKeyFile(desk), ...args],
  });
  agent.start();
  t.teardown(() => agent.kill());
  return agent;
}

/** Waits for `isMet`, and rejects as soon as the victim has died. */
function livesUntil(victim: Victim, what: string, isMet: () => boolean | Promise<boolean>): Promise<unknown> {
  return until(what, WAIT_MS, async () => {
    if (!victim.isRunning)
      throw new Error(`It has died.\n${victim.lines.slice(-30).join("\n").slice(-3_000)}`);
    return (await isMet()) || null;
  });
}

function logs(victim: Victim, pattern: RegExp): Promise<unknown> {
  return livesUntil(victim, `${pattern}`, () => victim.lines.some((line) => pattern.test(line)));
}

function shows(agent: AgentProcess, pattern: RegExp): Promise<unknown> {
  return livesUntil(agent, `${pattern}`, async () =>
    pattern.test(JSON.stringify(await agent.status().catch(() => null))),
  );
}

function comesBack(victim: Victim, ...servers: readonly HostileServer[]): Promise<unknown> {
  return livesUntil(victim, "the next attempt", () => servers.every(({ isSurvived }) => isSurvived));
}

async function assertWrites(t: Test, agent: AgentProcess): Promise<void> {
  await livesUntil(
    agent,
    "it leads",
    async () => (await agent.status().catch(() => null))?.raft.role === "leader",
  );
  t.match(await agent.execute(["CREATE TABLE sale (what)"]), { status: 200 }, "the agent accepts a write");
}

async function listen(t: Test, server: Server): Promise<number> {
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.teardown(() => void server.close());
  return (server.address() as AddressInfo).port;
}

/** Creates a fleet with the site 0421 in a new directory, and resolves with that directory. */
async function enrol(t: Test, { host }: HostileServer): Promise<string> {
  const cwd = t.testdir();
  await runTrivet(["fleet", "init", "shop", "--broker", `mqtt://${host}`], { cwd });
  await runTrivet(["site", "create", "0421"], { cwd });
  return cwd;
}

async function startSite(t: Test, attack: Attack): Promise<AgentProcess> {
  const desk = await enrol(t, await serve(t, [attack]));
  return startAgent(t, desk, ["--site-file", join(desk, "secrets/0421.site")]);
}

async function startCollector(t: Test, broker: HostileServer, into: string): Promise<Victim> {
  const [program = "", ...args] = [...KILL_WITH_PARENT, ...NODE, BUNDLE, "fleet", "collect"];
  const child = spawn(program, [...args, "--into", into, "--http", "off"], {
    cwd: await enrol(t, broker),
  });
  t.teardown(() => void child.kill("SIGKILL"));
  const collector = { isRunning: true, lines: [] as string[] };
  child.stderr.on("data", (chunk) => collector.lines.push(`${chunk}`));
  child.once("close", () => Object.assign(collector, { isRunning: false }));
  return collector;
}

t.test("a stranger announces brokers", { skip: await withoutMulticast() }, async (t) => {
  const cluster = `hostile-${randomUUID()}`;
  const agent = await startAgent(t, t.testdir(), ["--cluster", cluster, "--discovery", "mdns"]);
  const socket = await openLoopback();
  t.teardown(() => void socket.close());
  const announce = (digit: string, port: number): void =>
    say(
      socket,
      encodeAnnouncement({
        nodeId: digit.repeat(32),
        cluster,
        address: "127.0.0.1",
        port,
        isGoodbye: false,
      }),
    );
  const broker = await serve(t, [TWO_BYTES]);
  await livesUntil(agent, "the agent has tried the broker twice", () => {
    announce("2", broker.port);
    return broker.isSurvived;
  });
  await assertWrites(t, agent);

  let connections = 0;
  const count = () =>
    listen(
      t,
      createServer((client) => {
        connections++;
        client.on("error", () => undefined);
      }),
    );
  const ports = [await count(), await count()];
  for (let round = 0; round < 200; round++)
    for (const port of ports) {
      announce("3", port);
      await delay(5);
    }
  t.ok(connections < 100, `400 changes of an address cause only ${connections} connections`);
});

t.test("an agent survives a broker whose certificate has no names", async (t) => {
  const desk = t.testdir();
  const { certificate: cert, key } = await selfSigned(desk, "/");
  const port = await listen(
    t,
    createTlsServer({ cert, key }, (socket) => socket.on("error", () => undefined)),
  );
  const agent = await startAgent(t, desk, ["--peer", `mqtts://127.0.0.1:${port}`]);
  await shows(agent, /certificate is not trusted/);
  await assertWrites(t, agent);
});

t.test("an agent's links survive every attack, and reconnect", async (t) => {
  const servers = await Promise.all(Object.values(MQTT_ATTACKS).map((attack) => serve(t, [attack])));
  const agent = await startAgent(
    t,
    t.testdir(),
    servers.flatMap(({ host }) => ["--peer", `mqtt://${host}`]),
  );
  await comesBack(agent, ...servers);
  await assertWrites(t, agent);
});

t.test("a site survives two bytes from the fleet's broker", async (t) => {
  const agent = await startSite(t, TWO_BYTES);
  await logs(agent, /No connection to the fleet broker.*invalid MQTT packet.*retryS/);
  await assertWrites(t, agent);
});

t.test("a site survives a broker that stops reading and keeps calling it offline", async (t) => {
  const agent = await startSite(t, flood(CONNACK, message(TOPICS.online, "offline")));
  await logs(agent, /No connection to the fleet broker.*not acknowledging.*retryS/);
  await assertWrites(t, agent);
});

t.test("a site survives nonsense on all of its topics", async (t) => {
  const messages = mqttSamples(Object.values(TOPICS)).filter(([type = 0]) => type >> 4 === 3);
  const agent = await startSite(t, (socket, request) => {
    politeBroker(socket, request);
    socket.write(Buffer.concat(messages));
  });
  await logs(agent, /Rejected a fleet document/);
  await assertWrites(t, agent);
});

t.test("the collector survives its broker, and reconnects", async (t) => {
  const broker = await serve(t, [TWO_BYTES, ...mutations(1, CONNACK, mqttSamples([TOPICS.data]))]);
  await t.resolves(comesBack(await startCollector(t, broker, "office.db"), broker));
});

t.test("the collector survives its database, and writes again", async (t) => {
  const ready = "52 00000008 00000000 5a 00000005 49";
  const database = await serve(t, [
    // An unknown way to log in, a message that is too short for its fields, a row before any query, and a web server.
    send(hex("52 00000008 000000ff")),
    send(hex("52 00000004")),
    send(hex(`${ready} 44 0000000b 0001 00000001 61`)),
    send("HTTP/1.1 400 Bad Request\r\n\r\n"),
  ]);
  const collector = await startCollector(
    t,
    await serve(t, [politeBroker]),
    `postgres://trivet@${database.host}/shop`,
  );
  await logs(collector, /Cannot write to the database/);
  await t.resolves(comesBack(collector, database));
});

t.test("a command ends although the broker never closes the connection", async (t) => {
  const cwd = await enrol(t, await serve(t, [politeBroker]));
  t.match(await runTrivet(["fleet", "status"], { cwd }), { code: Number, stdout: /0421/ });
});

t.test("a command fails if the API switches protocols", async (t) => {
  const { host } = await serve(t, [SWITCH_PROTOCOLS]);
  t.match(await runTrivet(["status", "--api", `http://${host}`]), { code: 1, stderr: /No agent responded/ });
});

t.test("an agent survives a redirect to another protocol, whose server resets the connection", async (t) => {
  const port = await listen(
    t,
    createServer((socket) => {
      socket.on("error", () => undefined);
      setTimeout(() => socket.resetAndDestroy(), 500);
    }),
  );
  const { host } = await serve(t, [redirect(`ws://127.0.0.1:${port}`)]);
  const agent = await startAgent(t, t.testdir(), ["--update-channel", `http://${host}/stable.json`]);
  await shows(agent, /redirects to another protocol/);
  await assertWrites(t, agent);
});

t.test("an agent reports a web server and an S3 server that switch protocols", async (t) => {
  const { host } = await serve(t, new Array(100).fill(SWITCH_PROTOCOLS));
  const agent = await startAgent(t, t.testdir(), [
    "--update-channel",
    `http://${host}/stable.json`,
    "--backup-to",
    `http://a:b@${host}/bucket`,
    "--backup-password",
    "a password of some length",
  ]);
  await logs(agent, /Cannot make a backup. Will retry.*no usable HTTP response/);
  await shows(agent, /\/\.\.\.: the server sent no usable/);
  await assertWrites(t, agent);
});
