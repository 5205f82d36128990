import { once } from "node:events";
import { createReadStream } from "node:fs";
import { cp, mkdir, rename, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { t } from "tap";
import { parseSigningKey } from "../../../agent/protocol/keys/signature.ts";
import { signGrant } from "../../../agent/protocol/tunnel/grant.ts";
import { Desk, Office, WAIT_MS } from "../../harness/fleet/desk.ts";
import { startTrivet } from "../../harness/run-trivet.ts";
import { until } from "../../harness/until.ts";

t.test("head office's keys are replaced from the desk", async (t) => {
  const office = await Office.open(t, "0421", "0007", "--boxes=1");
  const web = createServer(({ url = "" }, response) => createReadStream(office.path(url)).pipe(response));
  await once(web.listen(0, "127.0.0.1"), "listening");
  t.teardown(() => web.close().closeAllConnections());
  const build = (version: number, ...flags: readonly string[]) =>
    office.run(
      `update create till-${version}.tvt fleet.json --name till --version ${version} --number ${version}`,
      ...flags,
    );
  const release = async (version: number): Promise<void> => {
    await build(version, "--key=secrets/artifact.key");
    await office.run(
      `update add till-${version}.tvt --at http://127.0.0.1:${(web.address() as AddressInfo).port}`,
    );
    await office.run("fleet publish");
  };
  await mkdir(office.path("hooks/install"), { recursive: true });
  await writeFile(office.path("hooks/install/50-nothing"), "#!/bin/sh\n", { mode: 0o755 });
  const openSite = async (site: string) => {
    const keys = office.path(`${site}-keys`);
    const socket = office.path(`${site}.sock`);
    await cp(office.path("secrets/artifact.key.pem"), `${keys}/artifact.key.pem`);
    const box = await office.prepareBox(
      site,
      "till",
      `--artifact-keys=${keys}`,
      `--installer-socket=${socket}`,
    );
    const flags = {
      keys,
      state: `${keys}.state`,
      hooks: office.path("hooks"),
      socket: `${socket}2`,
      "agent-socket": socket,
    };
    const installer = startTrivet([
      "installer",
      ...Object.entries(flags).map(([name, path]) => `--${name}=${path}`),
    ]);
    installer.stderr?.resume();
    t.teardown(() => void installer.kill("SIGKILL"));
    box.start();
    return box;
  };
  await office.run("fleet publish");
  const online = await openSite("0421");
  const offline = await openSite("0007");
  await office.until("fleet status", /0007 +ok.*applied/);
  await offline.stop();
  await release(1);
  await office.until("fleet status 0421", /till 1/);

  // A thief has copied all keys but the fleet's. He makes a reader an admin, and signs software of his own.
  const ana = await office.hire("ana", "--role reader");
  const thief = new Desk(office.path("thief"));
  await cp(ana.directory, thief.directory, { recursive: true });
  const file = JSON.parse(await ana.read("secrets/operator.grant"));
  const { signatures: _, ...terms } = JSON.parse(file.grant);
  const grant = signGrant(
    { ...terms, role: "admin" },
    parseSigningKey(await office.read("secrets/grant.key"), ""),
  );
  await writeFile(thief.path("secrets/operator.grant"), JSON.stringify({ ...file, grant }));
  await build(9, "--key=secrets/artifact.key");
  t.match(await thief.try("--site 0421 token list"), { code: 0 }, "the forged grant works");

  await t.test("only the old key can name a new one", async (t) => {
    await rename(office.path("secrets/grant.key"), office.path("kept.key"));
    t.match(await office.try("fleet rekey grant"), { code: 2, stderr: /only if the old one has signed it/ });
    await office.run("key create --signing secrets/grant.key");
    t.match(await office.try("fleet rekey grant"), { code: 2, stderr: /not the fleet's current grant key/ });
    await rename(office.path("kept.key"), office.path("secrets/grant.key"));
    await rename(office.path("till-1.tvt"), office.path("kept.tvt"));
    t.match(await office.try("fleet rekey artifact"), { code: 2, stderr: /The sites use till-1\.tvt/ });
    await rename(office.path("kept.tvt"), office.path("till-1.tvt"));
  });

  await t.test("the new key vouches only for what the old one has signed", async (t) => {
    const list = await office.read("fleet.json");
    const document = await office.read("fleet.yaml");
    await writeFile(office.path("fleet.json"), list.replace('"reader"', '"admin"'));
    t.match(await office.try("fleet rekey grant"), { code: 2, stderr: /altered the grant of ana/ });
    await writeFile(office.path("fleet.json"), list);
    await build(8, "--key=secrets/fleet.key");
    await office.run("update add till-8.tvt --at http://127.0.0.1:1");
    await office.run("fleet publish");
    t.match(await office.try("fleet rekey artifact"), {
      code: 2,
      stderr: /till 8, which the old key has not signed/,
    });
    await writeFile(office.path("fleet.yaml"), document);
    await office.run("fleet publish --replace");
  });

  const stale = await office.read("fleet.json");
  // The offline site misses two replacements of each key.
  for (const which of ["grant", "artifact", "grant", "artifact", "ca", "ca"])
    await office.run(`fleet rekey ${which}`);
  const current = await office.read("fleet.json");
  await writeFile(office.path("fleet.json"), stale);
  await office.run("fleet publish");
  t.match(await office.read("published/fleet.json"), '"successions"', "a desk that has missed that keeps it");
  await writeFile(office.path("fleet.json"), current);
  await office.server.restart();
  t.match(await office.run("fleet publish"), "Saved the broker's new CA certificates");
  t.notMatch(await office.run("fleet get"), "successions");
  const carl = await office.hire("carl", "--role admin");
  offline.start();

  for (const [site, box] of [
    ["0421", online],
    ["0007", offline],
  ] as const)
    await t.test(`site ${site} follows`, async (t) => {
      const hasSwitched = async () =>
        box.lines.some((line) => line.includes("Switched to a new fleet broker")) || null;
      await until("it trusts only the new CA", WAIT_MS, hasSwitched);
      await office.until(`fleet status ${site}`, /till 1/);
      await carl.until(`--site ${site} token list`, /^NAME/);
      t.match(await ana.try(`--site ${site} status`), { code: 0 }, "an earlier grant still works");
      t.match(await office.try(`--site ${site} status`), { code: 0 }, "also with the new fleet.json");
      t.match(await thief.try(`--site ${site} token list`), {
        code: 1,
        stderr: /not signed with a trusted key/,
      });
      t.match(await office.try(`update install till-9.tvt --socket ${office.path(`${site}.sock2`)}`), {
        code: 1,
        stderr: /not signed with a trusted key/,
      });
    });

  await release(2);
  for (const site of ["0421", "0007"]) await office.until(`fleet status ${site}`, /till 2/);
  t.equal((await office.read("audit.jsonl")).match(/key replaced/g)?.length, 6);

  await t.test("a rekey command that is on its way survives a new grant key", async (t) => {
    await office.run("site rekey 0421");
    t.match(await office.run("fleet rekey grant"), "the order for 0421");
  });
});
