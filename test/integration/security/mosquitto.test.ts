import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { t } from "tap";
import { Authority } from "../../../agent/core/tls/authority.ts";
import { TlsClient } from "../../../agent/core/tls/tls-client.ts";
import { CLUSTER, eventually, openBus, type TestBus } from "../../harness/bus/bus-fixture.ts";
import { nodeWithCertificate } from "../../harness/bus/node-with-certificate.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";

const KEY = Buffer.alloc(32, 7);

const meetAt = (bus: TestBus) =>
  eventually("it sees another node", () => [...bus.peers().values()].some(({ up }) => up));

t.test("Mosquitto as a site broker with TLS", async (t) => {
  const directory = t.testdir();
  const file = (name: string): string => join(directory, name);
  const [plain = 0, tls = 0] = await freePorts(2);
  // `trivet key show --ca --key FILE` prints the same.
  writeFileSync(file("trivet.pem"), new Authority(KEY, CLUSTER).certificate);
  const names = ["-subj", "/CN=site", "-addext", "subjectAltName=DNS:localhost", "-days", "2"];
  const files = ["-keyout", file("site.key"), "-out", file("site.pem")];
  const curve = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"];
  execFileSync("openssl", ["req", "-x509", ...curve, ...names, ...files], { stdio: "ignore" });
  const siteAuthorities = readFileSync(file("site.pem"), "utf8");
  const mosquitto = await Mosquitto.start({
    port: plain,
    users: {},
    more: `
# Lets in the nodes of one cluster and nobody else, each by the node id in its certificate.
listener ${tls} 127.0.0.1
cafile ${file("trivet.pem")}
certfile ${file("site.pem")}
keyfile ${file("site.key")}
require_certificate true
use_identity_as_username true
`,
  });
  t.teardown(() => mosquitto.end());

  const open = (digit: string, seed: string, clusterKey: Uint8Array = KEY): Promise<TestBus> => {
    const node = nodeWithCertificate(clusterKey);
    const client = new TlsClient({ certificate: node.certificate, siteAuthorities });
    return openBus(digit, { ...node, tls: client, listen: null, seeds: [seed] });
  };

  await t.test("admits only nodes that present their certificate", async (t) => {
    const url = `mqtts://localhost:${tls}`;
    const members = await Promise.all([open("a", url), open("b", url)]);
    await Promise.all(members.map(meetAt));
    const stranger = await open("c", url, Buffer.alloc(32, 8));
    await eventually("it is refused", () => /alert|closed/i.test(stranger.links()[0]?.reason ?? ""));
    t.equal(members[0].peers().size, 1);
    await Promise.all([...members, stranger].map((bus) => bus.close()));
  });

  await t.test("is not trusted under a name that is not in its certificate", async (t) => {
    const bus = await open("a", `mqtts://127.0.0.1:${tls}`);
    await eventually("it is refused", () => /ALTNAME_INVALID/.test(bus.links()[0]?.reason ?? ""));
    t.notOk(bus.links()[0]?.up);
    await bus.close();
  });
});
