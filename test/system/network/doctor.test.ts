import { spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { chmod, mkdtemp, readdir, readFile, stat, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { t } from "tap";
import { AgentProcess } from "../../harness/agent-process.ts";
import { BUNDLE } from "../../harness/bundle.ts";
import { newKeyFile } from "../../harness/key-cluster.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { HostClient } from "./host-client.ts";
import { VirtualNetwork } from "./virtual-network.ts";

/** Runs `trivet` with the command prefix `enter`. */
async function trivet(enter: readonly string[], args: readonly string[], env: NodeJS.ProcessEnv = {}) {
  const [program = "", ...rest] = [...enter, process.execPath, BUNDLE, ...args];
  const child = spawn(program, rest, {
    env: { ...process.env, ...env },
    stdio: ["ignore", "pipe", "ignore"],
  });
  const [[code], stdout] = await Promise.all([once(child, "close"), text(child.stdout)]);
  return { code, stdout: stdout.trim() };
}

/** Resolves with the exit code and with the results as lines: `warning disk: TEXT REMEDY`. */
async function doctor(enter: readonly string[], args: readonly string[], env?: NodeJS.ProcessEnv) {
  const { code, stdout } = await trivet(enter, ["doctor", "--json", ...args], env);
  const results: readonly Readonly<Record<string, string>>[] = JSON.parse(stdout).results;
  return {
    code,
    lines: results
      .map(({ result, check, text, remedy = "" }) => `${result} ${check}: ${text} ${remedy}`)
      .join("\n"),
  };
}

t.test("trivet doctor on two boxes", async (t) => {
  const network = await VirtualNetwork.create(2, "10.77.0");
  t.teardown(() => network.remove());
  const places = network.hosts.map((host) => new HostClient(host));
  t.teardown(() => Promise.all(places.map((place) => place.end())));
  const directory = await mkdtemp(join(tmpdir(), "trivet-test-"));
  const keyFile = await newKeyFile(directory);
  const args = ["--key", keyFile, "--discovery", "mdns", "--bootstrap-expect", "2", "--log-level", "debug"];
  const agents = places.map((place, nth) => {
    const name = `n${nth + 1}`;
    return new AgentProcess({ name, directory: join(directory, name), http: 4001, mqtt: 8883, place, args });
  });
  const cluster = await TestCluster.startAll(directory, agents);
  t.teardown(() => cluster.end());
  const [agent, other] = agents;
  const enter = places[0]?.enter;
  if (agent === undefined || other === undefined || enter === undefined) throw new Error("two hosts");
  const flags = [...args, "--data", agent.directory, "--mqtt", "10.77.0.1:8883"];
  await cluster.untilEqual();

  await t.test("finds no problem on healthy boxes", async (t) => {
    const { code, lines } = await doctor(enter, flags);
    for (const check of ["agent", "cluster", "settings", "keys", "disk", "network", "multicast"])
      t.match(lines, new RegExp(`^ok ${check}:`, "m"));
    t.match(lines, /^skipped kernel: .*Kubernetes/m);
    // These two depend on the machine that runs the test.
    t.notMatch(lines, /^warning (?!clock|disk: Sync)/m);
    t.equal(code, /^warning/m.test(lines) ? 3 : 0);
  });

  await t.test("writes a report without secrets", async (t) => {
    const output = async (...words: string[]) =>
      (await trivet(enter, [...words, ...agent.adminFlags])).stdout;
    const key = await readFile(keyFile, "utf8");
    const [, identity = ""] = (await readFile(join(agent.directory, "identity.key"), "utf8")).split("\n");
    const [joinToken, accessToken] = await Promise.all([
      output("token", "create", "--join"),
      output("token", "create", "till", "--role", "reader"),
    ]);
    const long = [key, Buffer.from(key, "hex").toString("base64"), identity, joinToken, accessToken];
    const short = (): string => randomBytes(6).toString("hex");
    const password = short();
    const mistyped = short();
    const variable = short();
    const row = short();
    await agent.execute(["CREATE TABLE cards (number TEXT UNIQUE)", `INSERT INTO cards VALUES ('${row}')`]);
    t.match(await agent.execute([`INSERT INTO cards VALUES ('${row}')`]), { results: [{ error: /UNIQUE/ }] });

    // An agent that refuses to start quotes the setting, and here that is a password without its host.
    const refused = new AgentProcess({
      name: "n3",
      directory: join(directory, "n3"),
      http: 0,
      mqtt: null,
      args: ["--peer", `mqtt://shop:${mistyped}`],
    });
    refused.start();
    await refused.exited();
    t.match(refused.lines.join(), mistyped);
    // No agent is known to log these. If one does, the report must still not contain them.
    const leaks = [
      ...long.flatMap((secret) => [`key=${secret}`, `reason="cannot use ${secret}."`]),
      `url=mqtts://shop:${password}@10.77.0.9:8883`,
      `reason=${JSON.stringify(`near "${row}": syntax error`)}`,
      `reason="INSERT INTO cards VALUES ('it''s ${row}')"`,
    ];
    const logFile = join(directory, "agent.log");
    const path = join(directory, "report.json");
    await writeFile(logFile, [...agent.lines, ...refused.lines, ...leaks].join("\n"));
    await doctor(enter, [...flags, "--token", joinToken, "--log-file", logFile, "--report", path], {
      TRIVET_PEER: `mqtt://shop:${password}@10.77.0.2:1883`,
      TRIVET_API_TOKEN: accessToken,
      OTHER_PASSWORD: variable,
    });

    const report = await readFile(path, "utf8");
    // A part of a key is a leak, too.
    const parts = long.flatMap((secret) => [secret.slice(-43, -31), secret.slice(-12)]);
    for (const secret of [...parts, password, mistyped, variable, row])
      t.notOk(report.includes(secret), secret);
    const { settings, runningSettings, log, ...rest } = JSON.parse(report);
    t.match(rest, { versions: { node: process.version }, status: { node: { name: "n1" } } });
    t.match(JSON.stringify(settings), '"peer","value":["mqtt://10.77.0.2:1883"]');
    t.match(JSON.stringify(runningSettings), '"name","value":"n1"');
    t.match(log.join("\n"), "url=mqtts://10.77.0.2:8883");
    t.equal((await stat(path)).mode & 0o777, 0o600);
  });

  await t.test("does not mix the data of one node with the agent of another", async (t) => {
    const { lines } = await doctor(enter, [...args, "--data", other.directory]);
    t.match(lines, /^warning agent: The agent that responds is n1, which does not use .*n2/m);
    t.match(lines, /^skipped cluster:/m);
  });

  await t.test("leaves no file behind if it cannot write the report", async (t) => {
    const before = await readdir(directory);
    t.match(await trivet(enter, ["doctor", ...flags, "--report", other.directory]), { code: 1 });
    t.strictSame(await readdir(directory), before);
  });

  await t.test("finds blocked multicast", async (t) => {
    await network.setFaults({ dropsMulticast: true });
    const { code, lines } = await doctor(enter, flags);
    t.equal(code, 3);
    t.match(lines, /^ok network: mqtts:\/\/10.77.0.2:8883/m);
    t.match(lines, /^warning multicast: 10.77.0.2 does not answer mDNS. Allow UDP port 5353/m);
  });

  await t.test("finds packet loss and bad keys without an agent", async (t) => {
    await network.setFaults({});
    await agent.kill();
    // Half of all handshakes fail, so the chance that fewer than 2 of 40 do is below 1e-10.
    await network.setFaults({ lossPercent: 30 });
    await chmod(keyFile, 0o644);
    for (const name of ["keys.json", "keys.json.copy"]) await writeFile(join(agent.directory, name), "{");
    const peer = ["--peer", "mqtts://10.77.0.2:8883", "--discovery", "off"];
    const { code, lines } = await doctor(enter, [...flags, ...peer]);
    t.equal(code, 3);
    t.match(lines, /^warning agent: .*journalctl/m);
    t.match(lines, /^skipped cluster:/m);
    t.match(lines, /^warning network: mqtts:\/\/10.77.0.2:8883: \d+ of 40 probes were lost/m);
    t.match(lines, /^warning keys: .*cluster.key is accessible to every user.*chmod 600/m);
    t.match(lines, /^warning keys: .*keys.json and its backup are corrupt/m);
  });
});

t.test("trivet doctor finds the service's settings, and its full and read-only disk", async (t) => {
  const script = `mount -t tmpfs -o ro,size=1m none /mnt; mount -t tmpfs none /etc; mkdir /etc/trivet /etc/default
echo TRIVET_DATA=/mnt > /etc/default/trivet
printf 'heartbeat-ms: soon\\nnaem: shop-1' > /etc/trivet/trivet.yaml
exec "$@"`;
  const { code, stdout } = await trivet(
    ["unshare", "--mount", "--net", "sh", "-ec", script, "sh"],
    ["doctor"],
  );
  t.equal(code, 3);
  t.match(stdout, /^warning +settings +heartbeat-ms in \/etc\/trivet\/trivet.yaml: found "soon"/m);
  t.match(stdout, /^warning +settings .*did you mean "name"/m);
  t.match(stdout, /^warning +disk +\/mnt: .*read-only/m);
  t.match(stdout, /^warning +disk +\/mnt: .*nearly full/m);
  t.match(stdout, /^skipped +network +The settings could not be loaded/m);
  t.notMatch(stdout, /^ok +(?!clock)/m);
});

t.test("trivet doctor runs as a user who has no home directory, as the agent's user has none", async (t) => {
  const { stdout } = await trivet(["env", "--unset=HOME", "unshare", "--map-user=54321"], ["doctor"]);
  t.match(stdout, /^\w+ +settings /m);
});
