import { spawn } from "node:child_process";
import { createPrivateKey, generateKeyPairSync } from "node:crypto";
import { once } from "node:events";
import { readFile, writeFile } from "node:fs/promises";
import { connect, createServer } from "node:net";
import { join } from "node:path";
import { connectAsync } from "mqtt";
import { type Test, t } from "tap";
import {
  NOT_INSTALLED,
  parseAppDocument,
  signAppDocument,
  targetOf,
} from "../../../agent/protocol/apps/app-document.ts";
import { type PlainAppReport, signAppReport } from "../../../agent/protocol/apps/app-report.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { hashDocument } from "../../../agent/protocol/reports/report-format.ts";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import { scriptedFleet } from "../../harness/fleet/scripted-fleet.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { needPrograms } from "../../harness/programs.ts";
import { startTrivet } from "../../harness/run-trivet.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

needPrograms("docker-registry");

const SITE = "0001";
const DEPLOY = ["app", "deploy", "till.yaml", "--arch", "amd64", "--steps", "100", "--soak", "0s"];
const NO_APP = { seen: null, wanted: null, running: null, state: "absent" } as const;

/** Starts a registry without logins, and prepares the fleet's directory for apps. */
async function addRegistry(t: Test, cwd: string, port: number): Promise<void> {
  const registry = `http://127.0.0.1:${port}`;
  const config = { version: "0.1", storage: { inmemory: {} }, http: { addr: `127.0.0.1:${port}` } };
  await writeFile(join(cwd, "registry.yml"), JSON.stringify(config));
  const [program = "", ...args] = [...KILL_WITH_PARENT, "docker-registry", "serve", "registry.yml"];
  const child = spawn(program, args, { cwd, stdio: "ignore" });
  t.teardown(() => child.kill("SIGKILL"));
  const path = join(cwd, "fleet.json");
  await writeFile(path, JSON.stringify({ ...JSON.parse(await readFile(path, "utf8")), registry }));
  const { privateKey } = generateKeyPairSync("ed25519");
  await writeFile(join(cwd, "secrets", "sealing.key"), privateKey.export({ type: "pkcs8", format: "pem" }));
  await until("the registry listens", DEADLINE_MS, () =>
    fetch(registry, { method: "HEAD" }).catch(() => null),
  );
}

/** Passes the desks' packets on to the broker. Once `count` is set, it holds that many documents back, and lets them go together. */
async function startGate(t: Test, port: number, brokerPort: number) {
  const gate = { url: `mqtt://127.0.0.1:${port}`, count: 0 };
  const isFull = Promise.withResolvers<void>();
  const server = createServer(async (desk) => {
    const broker = connect(brokerPort, "127.0.0.1").on("error", () => desk.destroy());
    broker.pipe(desk);
    try {
      for await (const chunk of desk) {
        if (gate.count > 0 && chunk.includes('"latest"')) {
          if (--gate.count === 0) isFull.resolve();
          await isFull.promise;
        }
        broker.write(chunk);
      }
    } catch {
      // The desk has exited.
    }
    broker.end();
  });
  await once(server.listen(port, "127.0.0.1"), "listening");
  t.teardown(() => server.close());
  return gate;
}

/** A fleet with one site, which the test plays. */
async function startFleet(t: Test) {
  const [port = 0, gatePort = 0, registryPort = 0] = await freePorts(3);
  const mosquitto = await Mosquitto.start({ port, users: null });
  t.teardown(() => mosquitto.end());
  const gate = await startGate(t, gatePort, port);
  const { cwd, fleet, identity, run } = await scriptedFleet(t, gate.url, 1, () => ({}));
  await addRegistry(t, cwd, registryPort);
  const writeApp = (vat: string, file = "till.yaml") =>
    writeFile(
      join(cwd, file),
      JSON.stringify({ apiVersion: "v1", kind: "ConfigMap", metadata: { name: "till" }, data: { vat } }),
    );

  const client = await connectAsync(mosquitto.url);
  t.teardown(() => client.endAsync(true));
  const topics = fleetTopics({ fleet, site: SITE });
  const report = (fields: Omit<PlainAppReport, "site" | "app" | "architectures">): void => {
    const signed = signAppReport(
      { site: SITE, app: "till", architectures: [], ...fields },
      fleet,
      [identity],
      [],
    );
    client.publish(`${topics.appReport}till`, signed, { retain: true, qos: 1 });
  };
  const refuse = (bytes: Buffer): void =>
    report({ ...NO_APP, refusal: { digest: hashDocument(bytes), reason: "its key has expired" } });
  const accept = (bytes: Buffer): void => {
    const document = parseAppDocument(bytes);
    const wanted = targetOf(document, SITE).release?.number ?? null;
    report({ seen: document.version, wanted, running: wanted, state: wanted ? "ready" : "absent" });
  };
  const site = { onDocument: accept, accept, refuse };
  client.on("message", (_, payload) => site.onDocument(payload));
  await client.subscribeAsync(`${topics.app}till`);
  return { cwd, fleet, run, gate, client, topics, site, writeApp };
}

t.jobs = 2;

t.test("a site's refusal undoes that deploy, but not the next one", async (t) => {
  const { cwd, run, site, writeApp } = await startFleet(t);
  site.onDocument = site.refuse;
  await writeApp("19");
  t.match(await run(...DEPLOY), {
    code: 1,
    stderr: /0001: its key has expired/,
    stdout: /being rolled back/,
  });

  // The site holds its answer back until the command has judged the report that still has the refusal.
  const held = Promise.withResolvers<Buffer>();
  site.onDocument = held.resolve;
  await writeApp("7");
  const deploy = startTrivet(DEPLOY, { cwd, timeoutMs: 2 * DEADLINE_MS });
  t.teardown(() => deploy.kill("SIGKILL"));
  const closed = once(deploy, "close");
  let stderr = "";
  deploy.stderr.setEncoding("utf8").on("data", (text) => {
    stderr += text;
  });
  const verdict = await until("the site is judged", DEADLINE_MS, async () => /0 good, .*\n/.exec(stderr));
  t.match(verdict[0], /1 applying/);
  site.onDocument = site.accept;
  site.accept(await held.promise);
  const [code] = await closed;
  t.equal(code, 0, "the second deploy succeeds", { stderr });
});

t.test("of two deploys with the same version, one wins and the other says so", async (t) => {
  const { cwd, fleet, run, gate, client, topics, site, writeApp } = await startFleet(t);
  await writeApp("19");
  t.equal((await run(...DEPLOY)).code, 0);
  // A site keeps the first document of each version.
  let kept: Buffer | undefined;
  let last: Buffer | undefined;
  site.onDocument = (bytes) => {
    last = bytes;
    if (kept === undefined || parseAppDocument(bytes).version > parseAppDocument(kept).version) kept = bytes;
    if (bytes.equals(kept)) site.accept(bytes);
    else site.refuse(bytes);
  };
  // After a version in the future, both desks count on from the same number.
  const version = Math.floor(Date.now() / 1_000) + 3_600;
  const ahead = { fleet, app: "till", version, latest: null, all: NOT_INSTALLED, sites: {} };
  const key = createPrivateKey(await readFile(join(cwd, "secrets/artifact.key")));
  await client.publishAsync(`${topics.app}till`, signAppDocument(ahead, key), { retain: true, qos: 1 });

  const files = ["one.yaml", "other.yaml"];
  for (const file of files) await writeApp(file, file);
  gate.count = files.length;
  const results = await Promise.all(files.map((file) => run(...DEPLOY.with(2, file), "--name", "till")));
  t.strictSame(results.map(({ code }) => code).sort(), [0, 1], "exit codes", { results });
  const winner = results.findIndex(({ code }) => code === 0);
  t.match(results[1 - winner]?.stderr, /another document was published/);
  t.strictSame(last, kept, "the broker retains what the site has");
  t.match((await run("app", "history", "till")).stdout, new RegExp(`deployed .*${files[winner]}`));
});

t.test("a site that is offline does not count as ready", async (t) => {
  const { run, client, topics, writeApp } = await startFleet(t);
  await writeApp("19");
  t.equal((await run(...DEPLOY)).code, 0);
  await client.publishAsync(topics.online, "offline", { retain: true, qos: 1 });
  t.match((await run("app", "status", "till")).stdout, /: 1 unknown\..*^0001 +unknown \(offline\) +1$/ms);
});
