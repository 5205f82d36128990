import { cp, writeFile } from "node:fs/promises";
import { t } from "tap";
import type { SoftwareEntry } from "../../../agent/services/fleet/document/fleet-document.ts";
import { HeadOffice } from "../../harness/fleet/head-office.ts";
import { type Box, eventually, Shop } from "../kubernetes/shop.ts";

t.test("a workload that refers to an access Secret gets a token", async (t) => {
  const shop = await Shop.open(["shop-1"]);
  t.teardown(() => shop.close());
  const office = await HeadOffice.open(t, shop.network.hosts.at(-1));
  const [box] = shop.boxes as [Box];
  await cp(office.path("secrets/artifact.key.pem"), office.path("keys/shop.pem"));
  box.boot(
    "--site-file",
    await office.enrol("0421"),
    "--artifact-keys",
    office.path("keys"),
    "--https",
    "127.0.0.1:4443",
  );
  const build = async (name: string, version: string, role: string) => {
    const volumes = [{ name: "access", secret: { secretName: `trivet-access-${role}` } }];
    const template = { spec: { containers: [{ name, image: name }], volumes } };
    const object = { apiVersion: "v1", kind: "PodTemplate", metadata: { name }, template };
    await writeFile(office.path("app.yaml"), JSON.stringify(object));
    return office.build(name, version, "app.yaml", "--number", version);
  };
  const publish = async (software: Readonly<Record<string, SoftwareEntry>>): Promise<void> => {
    const version = await office.publish({ software });
    await eventually("the site has applied the document", async () => {
      const { fleet } = await box.status();
      return (fleet?.seen.fleet === version && fleet.state === "applied") || null;
    });
  };
  const tokenOf = async (role: string): Promise<string> => {
    const secret = await box.kubectl(
      `get secret trivet-access-${role} --ignore-not-found -o jsonpath={.data.token}`,
    );
    return Buffer.from(secret, "base64").toString();
  };
  /** Resolves with the HTTP status of a write. */
  const write = (token: string): Promise<string> =>
    box.run([
      ...[
        "curl",
        "--silent",
        "--output",
        "/dev/null",
        "--write-out",
        "%{http_code}",
        "--user",
        `any:${token}`,
      ],
      ...[
        "--json",
        '["CREATE TABLE IF NOT EXISTS sale (id)"]',
        "--insecure",
        "https://127.0.0.1:4443/db/execute",
      ],
    ]);

  await t.rejects(build("till", "9", "admin"), /role must be one of monitor, reader, writer/);
  const [till, menu] = [await build("till", "1", "writer"), await build("menu", "1", "writer")];
  await box.untilHealthy(1);
  await publish({ till, menu });
  let token = await tokenOf("writer");
  t.equal(await write(token), "200", "two workloads that arrive together share one token");

  await publish({ till: await build("till", "2", "writer"), menu });
  t.equal(await tokenOf("writer"), token, "an update keeps the token, so running pods keep their access");

  await box.trivet("token", "revoke", "workload.default.writer");
  const revoked = token;
  token = await eventually("the token is replaced", async () => {
    const found = await tokenOf("writer");
    return found === revoked ? null : found;
  });
  t.strictSame([await write(revoked), await write(token)], ["401", "200"]);

  await publish({ menu });
  t.strictSame(
    [await tokenOf("writer"), await write(token)],
    [token, "200"],
    "the other workload still needs it",
  );

  await publish({ menu: await build("menu", "2", "reader") });
  t.strictSame([await tokenOf("writer"), await write(token)], ["", "401"], "nothing needs it any more");
  t.equal(await write(await tokenOf("reader")), "403");
  await publish({});
  t.notMatch(await box.trivet("token", "list"), "workload");
});
