import { execFile } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { appendFile, mkdir, readFile, rename, stat, writeFile } from "node:fs/promises";
import { get } from "node:https";
import { join } from "node:path";
import { promisify } from "node:util";
import { Ajv } from "ajv";
import { load } from "js-yaml";
import { connectAsync } from "mqtt";
import { t } from "tap";
import type { FleetDocument } from "../../../agent/protocol/documents/fleet-document.ts";
import { FleetServer } from "../../harness/fleet/fleet-server.ts";
import { LocalSite, WAIT_MS } from "../../harness/fleet/local-site.ts";
import { projectPath } from "../../harness/project.ts";
import { readTree } from "../../harness/read-tree.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

function desk(cwd: string) {
  const path = (name: string): string => join(cwd, name);
  const trivet = (...args: readonly string[]) => runTrivet(args, { cwd, timeoutMs: WAIT_MS });
  return {
    path,
    trivet,
    read: (name: string) => readFile(path(name), "utf8"),
  };
}

/** The server's ports are fixed, so each test gets a loopback address of its own. */
function newHost(): string {
  return `127.${randomInt(100, 200)}.${randomInt(256)}.${randomInt(1, 255)}`;
}

async function statusOf(url: string, ca: string): Promise<number> {
  const [response] = await once(get(url, { ca, agent: false }), "response");
  return response.resume().statusCode;
}

t.test("init refuses bad input, and leaves nothing behind", async (t) => {
  const cwd = t.testdir({ "cut.crt": "-----BEGIN CERTIFICATE-----\n" });
  const { trivet, path } = desk(cwd);
  const assertRefused = async (cases: readonly (readonly [string, RegExp])[]): Promise<void> => {
    const before = await readTree(cwd);
    for (const [line, stderr] of cases) {
      const outcome = await trivet(...line.split(" "));
      t.match(outcome, { stderr }, line);
      t.not(outcome.code, 0);
    }
    t.strictSame(await readTree(cwd), before);
  };
  await assertRefused([
    ["site create 0421", /create a fleet with trivet fleet init/],
    ["fleet init my/shop --host office.example", /not a valid name for a fleet/],
    ["fleet init shop", /--host.*--broker/],
    ["fleet init shop --host mqtts://office.example", /without a scheme or a port/],
    ["fleet init shop --host office.example:8883", /without a scheme or a port/],
    ["fleet init shop --host 192.168.1.300", /--host must be/],
    ["fleet init shop --host office.example --broker mqtt://other.example", /cannot be used with --broker/],
    ["fleet init shop --broker mqtts://operator:secret@mqtt.example", /Remove USER:PASSWORD@/],
    ["fleet init shop --broker mqtts://mqtt.example --updates /var/www", /--updates must be/],
    ["fleet init shop --broker mqtts://mqtt.example --broker-ca cut.crt", /corrupt certificate/],
  ]);
  await mkdir(path("server"));
  await assertRefused([["fleet init shop --host office.example", /already has server/]]);
  await writeFile(path("fleet.yaml"), "fleet: shop # mine\n");
  t.match(await trivet("fleet", "init", "shop", "--broker", "mqtts://mqtt.example"), { code: 0 });
  t.equal(await readFile(path("fleet.yaml"), "utf8"), "fleet: shop # mine\n");
  await assertRefused([["fleet init other --broker mqtts://mqtt.example", /already has fleet.json/]]);
});

t.test("fleet.yaml names a JSON Schema that it satisfies, and publishing keeps that current", async (t) => {
  const { trivet, path, read } = desk(t.testdir());
  t.match(await trivet("fleet", "init", "shop", "--broker", "mqtt://127.0.0.1:1"), { code: 0 });
  const document = await read("fleet.yaml");
  const [, file = ""] = /^# yaml-language-server: \$schema=(.+)\n/.exec(document) ?? [];
  const schema = await read(file);
  t.ok(new Ajv().validate(JSON.parse(schema), load(document)));
  await writeFile(path(file), "{}");
  await trivet("fleet", "publish");
  t.equal(await read(file), schema);
});

t.test("server/ can be copied to the internet", async (t) => {
  const cwd = t.testdir();
  const { trivet, path, read } = desk(cwd);
  t.match(await trivet("fleet", "init", "0100", "--host", "office.example"), { code: 0 });
  t.match(await trivet("site", "create", "0421"), { code: 0 });
  t.match(await read("fleet.yaml"), /^fleet: ["']0100["']$/m, "a name that looks like a number is quoted");
  const { "0421.site": site = "", ...secrets } = await readTree(path("secrets"));
  const { password, identity } = JSON.parse(site);
  const own = Object.keys(secrets).filter((name) => /\.(?:key|password)$/.test(name));
  const lines = [password, identity, ...own.map((name) => secrets[name])]
    .flatMap((text) => text.split("\n"))
    .filter((line) => /^[^-]|^-[^-]/.test(line));
  const { "tls.key": _, ...server } = await readTree(path("server"));
  const exposed = [...Object.values(server), await read("fleet.json"), await read("fleet.yaml")].join();
  t.equal(own.length, 10);
  t.strictSame(
    lines.filter((line) => exposed.includes(line)),
    [],
  );
  t.notMatch(exposed, "PRIVATE KEY");
  for (const name of ["secrets", "server", "server/tls.key", ...own.map((each) => `secrets/${each}`)])
    t.equal((await stat(path(name))).mode & 0o077, 0, name);

  await appendFile(path("server/mosquitto.acl"), "user ana\ntopic readwrite trivet/1/fleet/#\n");
  t.match(await trivet("site", "create", "ana"), { code: 2, stderr: /ana is the name of a broker user/ });
  t.match(await trivet("update", "deploy", "till_1_all.deb", "--to", "www"), {
    code: 2,
    stderr: /with --at/,
  });
  await rename(path("server"), path("moved"));
  const before = await readTree(cwd);
  t.match(await trivet("site", "create", "0007"), { code: 2, stderr: /Copy server\/ back/ });
  t.strictSame(await readTree(cwd), before, "no site is enrolled without a login");
});

t.test(
  "a site gets its document and its software from the server, and no command needs a flag",
  async (t) => {
    const cwd = t.testdir({ "till_1_amd64.deb": "x86", "till_1_arm64.deb": "ARM", "till_2_all.deb": "2" });
    const office = desk(cwd);
    const { trivet, path, read } = office;
    await trivet("fleet", "init", "shop", "--host", newHost());
    const { broker: url, registry, authorities: ca } = JSON.parse(await read("fleet.json"));
    const server = await FleetServer.start(path("server"));
    t.teardown(() => server.end());
    await server.startRegistry();
    const logsIn = async (username: string, password: string): Promise<boolean> => {
      const client = await connectAsync(url, { ca, username, password, reconnectPeriod: 0 }, false).catch(
        () => null,
      );
      await client?.endAsync();
      return client !== null;
    };
    const passwordOf = async (site: string) => JSON.parse(await read(`secrets/${site}.site`)).password;
    const operator = (await read("secrets/operator.password")).trim();
    await until("the broker listens", DEADLINE_MS, async () => (await logsIn("operator", operator)) || null);

    await trivet("site", "create", "0421");
    await server.reload();
    const site = await LocalSite.start(t, office, 1, ["--site-file", path("secrets/0421.site")]);
    await until(
      "the site reports",
      WAIT_MS,
      async () => (await trivet("fleet", "status")).code === 0 || null,
    );
    const QUICKLY = ["--steps", "100", "--soak", "0s"];

    await t.test("install publishes fleet.yaml first, and keeps it current", async (t) => {
      await appendFile(path("fleet.yaml"), "apps: { till: { currency: EUR } }\n");
      const installing = trivet("update", "deploy", "till_1_arm64.deb", "till_1_amd64.deb", ...QUICKLY);
      await site.untilShown(/software\/till/);
      t.match(await trivet("fleet", "status"), { stdout: /0421/ });
      const { code, stdout, stderr } = await installing;
      t.strictSame({ code, stdout }, { code: 0, stdout: "All sites are updated.\n" }, stderr);
      t.notMatch(stderr, "Retrying", "status does not disconnect the rollout");
      t.match(await trivet("fleet", "plan"), { code: 0, stdout: "0 of 1 site affected" });
      const { rules = [] } = load(await read("fleet.yaml")) as FleetDocument;
      t.strictSame(rules.flatMap((rule) => rule.for["arch"]).sort(), ["amd64", "arm64"]);
      t.not(rules[0]?.set.software?.["till"]?.sha256, rules[1]?.set.software?.["till"]?.sha256);
      t.match(await trivet("fleet", "status", "0421"), {
        stdout: `node.js    n1 ${process.versions.node}\n`,
      });
      t.match(
        await read("fleet.yaml"),
        /^# yaml-language-server.*\n# The configuration.*currency: EUR.*software:/s,
      );
    });

    await t.test(
      "a built artifact is copied to the server, and a failure leaves fleet.yaml usable",
      async (t) => {
        await writeFile(path("fleet.yaml"), (await read("fleet.yaml")).replace("EUR", "SEK"));
        await trivet("update", "create", "till.tvt", "till_2_all.deb");
        await trivet("update", "create", "other.tvt", "till_1_amd64.deb");
        t.match(await trivet("update", "deploy", "other.tvt", "till.tvt"), {
          code: 2,
          stderr: /other\.tvt and a later artifact are the same software for the same boxes/,
        });
        site.setScript('[ "$FW_PHASE $FW_VERSION" != "install 2" ]');
        t.match(await trivet("update", "deploy", "till.tvt", ...QUICKLY), {
          code: 1,
          stdout: /being rolled back/,
        });
        t.match(site.journal("till", "2").join(), /install.*rollback/);
        // The undo has withdrawn the release, so its failure is no longer a problem.
        t.match(await trivet("fleet", "status", "0421", "--json"), { code: 0, stdout: /"problems":\s*\[\]/ });
        t.strictSame((await (await site.cluster.untilLed()).status()).problems, []);
        const { code, stdout } = await trivet("fleet", "publish", "--json");
        t.equal(code, 0);
        t.match(JSON.parse(stdout).changes, {
          length: 1,
          0: { what: "apps/till", after: { currency: "SEK" } },
        });
      },
    );

    await t.test("the registry serves nothing to a stranger", async (t) => {
      const [from = ""] = /https:[^ ]+sha256:[0-9a-f]+/.exec(await read("fleet.yaml")) ?? [];
      t.equal(await statusOf(from, ca), 401);
      t.equal(await statusOf(from.replace("//", `//0421:${await passwordOf("0421")}@`), ca), 200);
      t.equal(await statusOf(`${registry}/tls.key`, ca), 404);
    });

    await t.test("rekey changes one password on the broker", async (t) => {
      await trivet("site", "create", "0007", "0008");
      const old = await passwordOf("0007");
      const other = await passwordOf("0008");
      t.match(await trivet("site", "rekey", "0007"), { code: 0 });
      await server.reload();
      const password = await passwordOf("0007");
      await until(
        "the new password works",
        DEADLINE_MS,
        async () => (await logsIn("0007", password)) || null,
      );
      t.notOk(await logsIn("0007", old));
      t.ok(await logsIn("0008", other));
    });

    await t.test("the command in the docs gives the server a certificate for another name", async (t) => {
      const docs = await readFile(projectPath("docs/fleet-server.md"), "utf8");
      const [command = "false"] = /^openssl req (?:.*\\\n)*.*/m.exec(docs) ?? [];
      await promisify(execFile)("sh", ["-ec", command], { cwd });
      await server.stopRegistry();
      await server.startRegistry();
      const options = { ca, agent: false, servername: "new.example" };
      const [response] = await until("nginx has the new name", DEADLINE_MS, () =>
        once(get(`${registry}/v2/`, options), "response").catch(() => null),
      );
      t.equal(response.resume().statusCode, 401);
    });
  },
);
