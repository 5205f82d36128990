import { spawn } from "node:child_process";
import { generateKeyPairSync } from "node:crypto";
import { once } from "node:events";
import { readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { connectAsync } from "mqtt";
import { type Test, t } from "tap";
import { parseAppDocument, targetOf } from "../../../agent/protocol/apps/app-document.ts";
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

t.test("a site's refusal undoes that deploy, but not the next one", async (t) => {
  const [port = 0, registryPort = 0] = await freePorts(2);
  const mosquitto = await Mosquitto.start({ port, users: null });
  t.teardown(() => mosquitto.end());
  const { cwd, fleet, identity, run } = await scriptedFleet(t, mosquitto.url, 1, () => ({}));
  await addRegistry(t, cwd, registryPort);
  const writeApp = (vat: string) =>
    writeFile(
      join(cwd, "till.yaml"),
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
  let onDocument = refuse;
  client.on("message", (_, payload) => onDocument(payload));
  await client.subscribeAsync(`${topics.app}till`);

  await writeApp("19");
  t.match(await run(...DEPLOY), {
    code: 1,
    stderr: /0001: its key has expired/,
    stdout: /being rolled back/,
  });

  // The site holds its answer back until the command has judged the report that still has the refusal.
  const held = Promise.withResolvers<Buffer>();
  onDocument = held.resolve;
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
  onDocument = accept;
  accept(await held.promise);
  const [code] = await closed;
  t.equal(code, 0, "the second deploy succeeds", { stderr });
});
