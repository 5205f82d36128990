import { generateKeyPairSync } from "node:crypto";
import { readFile, stat, writeFile } from "node:fs/promises";
import { join } from "node:path";
import t, { type Test } from "tap";
import { needPrograms } from "../../harness/programs.ts";
import { readTree } from "../../harness/read-tree.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { selfSigned } from "../../harness/self-signed.ts";
import { DEADLINE_MS } from "../../harness/until.ts";
import { CRL } from "./certificates.ts";

needPrograms("openssl");

async function desk(t: Test, files: Readonly<Record<string, string | Buffer>> = {}) {
  const otherKey = generateKeyPairSync("ed25519").privateKey.export({ type: "pkcs8", format: "pem" });
  const cwd = t.testdir({ "other.key": otherKey, ...files });
  const trivet = (...args: readonly string[]) => runTrivet(args, { cwd, timeoutMs: 2 * DEADLINE_MS });
  await trivet("fleet", "init", "shop", "--broker", "mqtts://mqtt.example");
  return { cwd, trivet, read: async (name: string) => JSON.parse(await readFile(join(cwd, name), "utf8")) };
}

t.test("enrol refuses what cannot work, and writes nothing", async (t) => {
  const { cwd, trivet, read } = await desk(t, {
    empty: "\n",
    lines: "a\nb\n",
    latin1: Buffer.from("gr\xfcn", "latin1"),
  });
  await writeFile(join(cwd, "secrets/0499.password"), "mine");
  const { certificate } = await selfSigned(cwd);
  await writeFile(join(cwd, "all.crt"), certificate.repeat(200));
  await writeFile(join(cwd, "cut.crt"), certificate + certificate.slice(0, 99));
  await writeFile(join(cwd, "mixed.crt"), certificate + CRL + (await readFile(join(cwd, "other.key"))));
  t.match(await trivet("site", "create", "0001", "--broker-ca", "cut.crt"), {
    code: 78,
    stderr: /corrupt certificate/,
  });
  const assertRefused = async (cases: readonly (readonly [string, RegExp])[]): Promise<void> => {
    const before = await readTree(cwd);
    for (const [line, stderr] of cases) {
      const [site = "", ...flags] = line.split(" ");
      t.match(await trivet("site", "create", site, ...flags), { code: 2, stderr }, line);
    }
    t.strictSame(await readTree(cwd), before);
  };
  await assertRefused([
    ["0421 --proxy http://shop:50%off@host:3128", /--proxy must be .*%25/],
    ["0421 --proxy http://shop:123#x@host:3128", /--proxy/],
    ["0421 --proxy http://host:99999", /--proxy/],
    ["0421 operator", /operator is the name of a broker user/],
    ["0421 --broker mqtts://0421:secret@mqtt.example", /--password-file/],
    ["0421 --broker mqtt://mqtt.example --broker-ca tls.crt", /need a broker with TLS/],
    ["0421 --broker-ca all.crt", /exceeds the limit of 65536/],
    ["0421 --client-cert tls.crt --client-key other.key", /is not the key of/],
    ["0421 --client-cert empty --client-key other.key", /--client-cert/],
    ["0421 0422 my/site", /"my\/site" is not a valid site id/],
    ["0421 0422 0421", /0421 is listed twice/],
    ["0421 0422 --password-file lines", /could impersonate each other/],
    ["0421 0499 --generate-password", /0499.password already exists/],
    ["0421 --password-file empty", /one line/],
    ["0421 --password-file lines", /one line/],
    ["0421 --password-file latin1", /invalid UTF-8/],
  ]);
  t.equal((await trivet("site", "create", "0421", "--proxy", "http://shop:50%25off@host:3128")).code, 0);
  await assertRefused([["0007 0421", /already enrolled.*trivet site rekey 0421/]]);
  await trivet("site", "create", "0002", "--broker-ca", "mixed.crt");
  t.equal((await read("secrets/0002.site")).authorities, certificate, "a site gets the certificates only");
});

t.test("enrol gives each of many sites its own key and password", async (t) => {
  const { cwd, trivet, read } = await desk(t);
  const names = ["0421", "0422"];
  t.match(await trivet("site", "create", ...names, "--generate-password"), {
    code: 0,
    stdout: /^Enrolled 0421, 0422\..*\nOn the broker, add each site as a user/,
  });
  t.strictSame(Object.keys((await read("fleet.json")).sites), names);
  const [one, other] = await Promise.all(names.map((site) => read(`secrets/${site}.site`)));
  t.not(one.identity, other.identity);
  t.not(one.password, other.password);
  t.equal(await readFile(join(cwd, "secrets/0422.password"), "utf8"), `${other.password}\n`);
});

t.test("six enrol at once lose no site", async (t) => {
  const { trivet, read } = await desk(t);
  const names = ["1", "2", "3", "4", "5", "6"];
  const results = await Promise.all(names.map((site) => trivet("site", "create", site)));
  t.strictSame(results.map(({ stderr }) => stderr).filter(Boolean), []);
  t.strictSame(Object.keys((await read("fleet.json")).sites), names);
});

t.test("rekey replaces the secrets of a site, and forgets nothing that the site needs", async (t) => {
  const { cwd, trivet, read } = await desk(t, { password: " old \n" });
  const proxy = ["--proxy", "http://proxy:3128"];
  await trivet("site", "create", "0007");
  await trivet(
    "site",
    "create",
    "0421",
    "--broker",
    "wss://web.example",
    "--password-file",
    "password",
    ...proxy,
  );
  const old = await read("secrets/0421.site");
  const list = await read("fleet.json");
  t.equal(old.password, " old ");
  t.match(await trivet("site", "rekey", "0421"), { code: 2, stderr: /was enrolled with --proxy/ });
  t.equal((await trivet("site", "rekey", "0421", ...proxy)).code, 0);
  const { identity, password, order, ...rest } = await read("secrets/0421.site");
  t.strictSame({ ...rest, identity: old.identity, password: old.password }, old);
  t.not(identity, old.identity);
  t.type(order, "string");
  t.equal(await readFile(join(cwd, "secrets/0421.password"), "utf8"), `${password}\n`);
  t.not(password, old.password);
  for (const name of ["0421.site", "0421.password"])
    t.equal((await stat(join(cwd, "secrets", name))).mode & 0o077, 0);
  const { sites } = await read("fleet.json");
  t.not(sites["0421"].key, list.sites["0421"].key);
  t.strictSame(sites["0007"], list.sites["0007"]);
});
