import { once } from "node:events";
import { readFile, writeFile } from "node:fs/promises";
import { get } from "node:https";
import { join } from "node:path";
import { connectAsync, type MqttClient } from "mqtt";
import { t } from "tap";
import { freePorts } from "../../harness/free-ports.ts";
import { operate } from "../../harness/key-cluster.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

t.test("a fleet's document defines tokens for devices", async (t) => {
  const [port = 0, devicePort = 0, httpsPort = 0] = await freePorts(3);
  const mosquitto = await Mosquitto.start({ port, users: null });
  t.teardown(() => mosquitto.end());
  const cwd = t.testdir();
  const trivet = (...args: readonly string[]) => runTrivet(args, { cwd });
  const edit = async (from: string | RegExp, to: string): Promise<void> =>
    writeFile(join(cwd, "fleet.yaml"), (await readFile(join(cwd, "fleet.yaml"), "utf8")).replace(from, to));
  await trivet("fleet", "init", "shop", "--broker", mosquitto.url);
  await trivet("site", "create", "0421");
  const token = (
    await trivet("token", "create", "fridges", "--device", "--role", "writer", "--topics", "fridge/#")
  ).stdout.trim();
  t.notMatch(await readFile(join(cwd, "fleet.yaml"), "utf8"), token.split(".").at(-1));
  t.match(await trivet("token", "create", "fridges", "--device", "--topics", "#"), {
    code: 2,
    stderr: /already has a token/,
  });
  t.match(await trivet("token", "create", "boss", "--device", "--topics", "#", "--role", "admin"), {
    code: 2,
  });
  t.match(await trivet("token", "create", "bad", "--device", "--topics", "a/#/b"), {
    code: 1,
    stderr: /topics\[0\]` must be an MQTT topic/,
  });
  t.match(await trivet("fleet", "publish"), { code: 0, stdout: /tokens\/fridges/ });

  const flags = ["--site-file", join(cwd, "secrets/0421.site"), "--device-mqtt", `127.0.0.1:${devicePort}`];
  const site = await TestCluster.start(1, [...flags, "--https", `127.0.0.1:${httpsPort}`]);
  t.teardown(() => site.end());
  const agent = await site.untilLed();
  const connect = async (password = token): Promise<MqttClient> => {
    const options = { username: "any", password, protocolVersion: 5, reconnectPeriod: 0 } as const;
    const client = await connectAsync(`mqtt://127.0.0.1:${devicePort}`, options, false);
    t.teardown(() => client.endAsync(true));
    return client;
  };
  const untilClosed = (client: MqttClient) =>
    until("the device is disconnected", DEADLINE_MS, async () => !client.connected || null);
  let fridge = await until("the token works", DEADLINE_MS, () => connect().catch(() => null));

  await t.test("the token works only on its topics, and not for the API", async (t) => {
    await fridge.subscribeAsync("fridge/#", { qos: 1 });
    const received = new Promise((resolve) => fridge.once("message", resolve));
    await fridge.publishAsync("fridge/1/celsius", "4", { qos: 1 });
    t.equal(await received, "fridge/1/celsius");
    await t.rejects(fridge.publishAsync("till/1/open", "1", { qos: 1 }), /Not authorized/);
    await t.rejects(connect(`${token.slice(0, -2)}${token.endsWith("AA") ? "BB" : "AA"}`), /Bad User/i);
    const options = { auth: `any:${token}`, rejectUnauthorized: false, agent: false };
    const [response] = await once(get(`https://127.0.0.1:${httpsPort}/status`, options), "response");
    t.equal(response.resume().statusCode, 401);
  });

  await t.test("a box lists the token, and says where to revoke it", async (t) => {
    t.match(await operate(agent, "token", "list"), /fridges.*writer, only on fridge\/#/);
    await t.rejects(operate(agent, "token", "revoke", "fridges"), /publish them without it/);
  });

  await t.test("after a restart, the device is never told that its password is wrong", async (t) => {
    await agent.kill();
    agent.start();
    const refusals: string[] = [];
    fridge = await until("the token works", DEADLINE_MS, () =>
      connect().catch(({ message }: Error) => {
        refusals.push(message);
        return null;
      }),
    );
    t.notMatch(refusals.join(), /Bad User|Not authorized/i);
  });

  await t.test("a device loses what the document takes away, also while it is connected", async (t) => {
    await edit("role: writer", "role: reader");
    await trivet("fleet", "publish");
    await untilClosed(fridge);
    fridge = await connect();
    await t.rejects(fridge.publishAsync("fridge/1/celsius", "4", { qos: 1 }), /Not authorized/);
    await edit(/^tokens:\n(?: .*\n)*/m, "");
    await trivet("fleet", "publish");
    await untilClosed(fridge);
    await t.rejects(connect(), /Bad User/i);
  });
});
