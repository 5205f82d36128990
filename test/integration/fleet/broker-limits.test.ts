import { readFile } from "node:fs/promises";
import { connectAsync, type IClientOptions } from "mqtt";
import { generate } from "mqtt-packet";
import { t } from "tap";
import { PRIVATE_BYTES_MAX } from "../../../agent/protocol/link/private-message.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { needPrograms } from "../../harness/programs.ts";
import { selfSigned } from "../../harness/self-signed.ts";

needPrograms("openssl");

const OWN = fleetTopics({ fleet: "shop", site: "0421" });

t.test("the fleet's Mosquitto limits what a site's password can store", async (t) => {
  const [port = 0] = await freePorts(1);
  const { certificate: ca, key } = await selfSigned(t.testdir());
  const mosquitto = await Mosquitto.start({
    port,
    config: "fleet",
    users: { "0421": "pw", operator: "pw" },
    files: { "tls.crt": ca, "tls.key": key },
  });
  t.teardown(() => mosquitto.end());
  const logIn = async (username: string, options: IClientOptions = {}) => {
    const login = { username, password: "pw", clientId: username, ca, reconnectPeriod: 0 };
    const client = await connectAsync(mosquitto.url, { ...login, ...options });
    t.teardown(() => void client.end(true));
    return client.on("error", () => undefined);
  };
  const isRetained = async (topic: string, bytes: number): Promise<boolean> => {
    // Only MQTT 5 reports that a message was denied.
    const site = await logIn("0421", { protocolVersion: 5 });
    return new Promise((resolve) => {
      site.once("close", () => resolve(false));
      site.publish(topic, Buffer.alloc(bytes), { qos: 1, retain: true }, (error) => resolve(!error));
    });
  };

  t.ok(await isRetained(OWN.data, PRIVATE_BYTES_MAX), "Trivet's largest message");
  t.notOk(await isRetained(OWN.status, 1024 * 1024), "a larger one");
  for (const topic of [OWN.status, OWN.online, OWN.data, OWN.tunnelOut])
    t.notOk(await isRetained(topic.replace("shop", "other"), 1), `${topic} in another fleet`);

  // Mosquitto 2.0.11 does not apply its queue limit at QoS 0, so only `memory_limit` ends that flood.
  for (const [qos, mibMax] of [
    [1, 64],
    [0, 560],
  ] as const) {
    const site = await logIn("0421");
    await site.subscribeAsync(OWN.online, { qos });
    site.stream.unpipe().pause();
    const message = { topic: OWN.online, payload: Buffer.alloc(250_000), qos, retain: false, dup: false };
    const packet = generate({ cmd: "publish", messageId: 1, ...message });
    for (let sent = 0; sent < 5 * mibMax; sent++)
      await new Promise((resolve) => site.stream.write(packet, resolve));
    const [, kib] = /VmHWM:\s+(\d+)/.exec(await readFile(`/proc/${mosquitto.pid}/status`, "utf8")) ?? [];
    t.ok(
      Number(kib) < mibMax * 1024,
      `the broker needs ${kib} KiB for a site that floods itself at QoS ${qos}`,
    );
  }
  await t.resolves(logIn("operator"), "the broker still serves");
});
