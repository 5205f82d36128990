import { once } from "node:events";
import { readdir, readFile, stat, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import { t } from "tap";
import { freePorts } from "../../harness/free-ports.ts";
import { operate } from "../../harness/key-cluster.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { plugIn } from "../../harness/plug-in.ts";
import { needPrograms } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { selfSigned } from "../../harness/self-signed.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

needPrograms("openssl");

const PIN = "the-pin-of-the-till";
const PASSWORD = "the-password-of-the-site";
const UPLOAD = "/objects/backup/-/part.database";
const APP = "/objects/fleet-app/-/till";

/** Each path shows something to at least one role below `admin`, or would if it leaked. */
const PATHS = [
  "/status",
  "/nodes",
  "/overview",
  "/score",
  "/metrics",
  "/fleet",
  "/settings",
  "/db/backup",
  "/db/backup?fmt=sql",
  "/objects?watch&from=0",
  "/objects/fleet",
  "/objects/fleet/-/enrolment",
  "/objects/fleet-app",
  "/objects/fleet-app?watch&from=0",
  APP,
  `${APP}?watch&from=0`,
  "/objects/fleet%2Dapp/-/till",
  UPLOAD,
];

t.test("a site with default settings", async (t) => {
  const desk = t.testdir({ password: PASSWORD });
  const [port = 0] = await freePorts(1);
  const { certificate, key } = await selfSigned(desk);
  const mosquitto = await Mosquitto.start({
    port,
    config: "fleet",
    users: { "0421": PASSWORD, operator: "boss" },
    files: { "tls.crt": certificate, "tls.key": key },
  });
  t.teardown(() => mosquitto.end());
  const trivet = async (args: readonly string[], input = ""): Promise<string> => {
    const url = args[1] === "publish" ? mosquitto.url.replace("//", "//operator:boss@") : mosquitto.url;
    const broker = args[1] === "seal" ? [] : ["--broker", url];
    const { code, stdout, stderr } = await runTrivet([...args, ...broker], { cwd: desk, input });
    if (code !== 0) throw new Error(stderr);
    return stdout.trim();
  };
  await trivet(["fleet", "init", "shop", "--broker-ca", "tls.crt"]);
  await trivet(["site", "create", "0421", "--password-file", "password"]);
  const publish = async (pin: string, settings = ""): Promise<void> => {
    const document = `fleet: shop\nsite: "0421"\napps:\n  clock: { hours: 24 }\n  till:\n    pin: ${pin}\nsettings: { ${settings} }\n`;
    await writeFile(join(desk, "0421.yaml"), document);
    await trivet(["fleet", "publish", "0421.yaml", "--replace"]);
  };
  // This server accepts backups, and has no channel.
  const server = createServer((request, response) =>
    request.resume().on("end", () => response.writeHead(403).end()),
  );
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.teardown(() => void server.close());
  const seal = (text: string) => trivet(["fleet", "seal", "0421"], text);
  const pin = await seal(PIN);
  const url = await seal(
    `http://a:${PIN}@127.0.0.1:${(server.address() as AddressInfo).port}/${PIN}/a.json?sig=${PIN}`,
  );
  await publish(pin, `update-channel: ${url}, backup-to: ${url}`);

  const apps = join(desk, "apps");
  const args = ["--site-file", join(desk, "secrets/0421.site"), "--app-dir", apps, "--log-level", "error"];
  const [agent] = await plugIn(t, 1, { args });
  if (agent === undefined) throw new Error("there is no agent");
  agent.start();
  /** For a watch, this reads only the first lines. */
  const get = async (path: string, token: string | null = null) => {
    const headers = token === null ? {} : { authorization: `Bearer ${token}` };
    const response = await fetch(`${agent.url}${path}`, { headers });
    if (!path.includes("?watch")) return { status: response.status, text: await response.text() };
    const reader = response.body?.getReader();
    const text = Buffer.from((await reader?.read())?.value ?? []).toString();
    await reader?.cancel();
    return { status: response.status, text };
  };
  const leaksOf = async (token: string | null): Promise<readonly string[]> => {
    const leaks: string[] = [];
    for (const path of PATHS) {
      const { text } = await get(path, token);
      const bodies = [...text.matchAll(/"body":"([^"]*)"/g)].map(([, body = ""]) => atob(body));
      if ([text, ...bodies].some((each) => each.includes(PIN) || each.includes(PASSWORD))) leaks.push(path);
    }
    return leaks;
  };
  const untilAudited = (pattern: RegExp): Promise<string> =>
    until(
      `${pattern} is logged`,
      DEADLINE_MS,
      async () => agent.lines.find((line) => pattern.test(line)) ?? null,
    );
  await until("the apps are there", DEADLINE_MS, async () => {
    const { status } = await get("/objects/fleet-app/-/clock").catch(() => ({ status: 0 }));
    return status === 200 && (await readdir(apps).catch((): string[] => [])).includes("till.json")
      ? true
      : null;
  });

  const untilStatus = (pattern: RegExp) =>
    until(`the status has ${pattern}`, DEADLINE_MS, async () => pattern.exec((await get("/status")).text));
  await untilStatus(/cannot download/);
  await until("a backup has failed", DEADLINE_MS, async () => (await get(UPLOAD)).status === 200 || null);

  await t.test("lets every user of the box use SQL and objects, and nothing more", async (t) => {
    t.match(await agent.execute(["CREATE TABLE sale (what)"]), { status: 200 });
    t.equal((await fetch(`${agent.url}/objects/a/b/c`, { method: "PUT", body: "d" })).status, 200);
    t.strictSame(await leaksOf(null), []);
    t.match(await get(APP), { status: 403, text: /Admin access required/ });
    for (const path of ["/boot", "/db/load", "/cluster/remove?node=n9", "/cluster/recover", "/cluster/leave"])
      t.match(await agent.post(path, ""), { status: 403, code: "not-operator" }, path);
  });

  await t.test("keeps the files of apps with sealed values for one group", async (t) => {
    t.strictSame(JSON.parse(await readFile(join(apps, "till.json"), "utf8")), { pin: PIN });
    t.equal((await stat(join(apps, "till.json"))).mode & 0o777, 0o640);
    t.equal((await stat(join(apps, "clock.json"))).mode & 0o777, 0o644);
  });

  await t.test("is administered by a user who can read its data, and logs that at any level", async (t) => {
    const file = join(desk, "shop.db");
    t.match(await runTrivet(["backup", "create", file, "--api", agent.url]), { code: 0 });
    t.match(await runTrivet(["restore", file, "--api", agent.url]), { code: 1, stderr: /--data DIR/ });
    t.match(await operate(agent, "restore", file), /^Restored /);
    await untilAudited(
      / audit Audit: request accepted\. who=operator .*what="POST \/boot\?keep=true" from=127\.0\.0\.1$/,
    );
    await untilAudited(
      / audit Audit: request ended\. who=operator .*"POST \/boot\?keep=true" .* status=200$/,
    );
  });

  await t.test("shows secrets to admins only", async (t) => {
    const tokens = new Map<string, string>();
    for (const role of ["monitor", "reader", "writer", "admin"])
      tokens.set(role, await operate(agent, "token", "create", `my-${role}`, "--role", role));
    const admin = tokens.get("admin") ?? "";
    await until(
      "the tokens are known",
      DEADLINE_MS,
      async () => (await get(APP, admin)).status === 200 || null,
    );
    for (const role of ["monitor", "reader", "writer"])
      t.strictSame(await leaksOf(tokens.get(role) ?? ""), [], role);
    t.strictSame(
      await leaksOf(admin),
      PATHS.filter((path) => /^\/objects\/fleet(?:$|\/)|till$/.test(path)),
    );
    await untilAudited(/who=token:my-admin what="GET \/objects\/fleet-app\/-\/till"/);
    t.notMatch(agent.lines.join("\n"), new RegExp([PIN, PASSWORD, admin.slice(-20)].join("|")));
  });

  await t.test("keeps sealed values and the broker's password out of a bug report", async (t) => {
    const logFile = join(desk, "agent.log");
    const path = join(desk, "report.json");
    await writeFile(logFile, agent.lines.join("\n"));
    const place = ["--data", agent.directory, "--http", new URL(agent.url).host];
    await runTrivet(["doctor", ...args, ...place, "--log-file", logFile, "--report", path]);
    const report = await readFile(path, "utf8");
    t.match(JSON.parse(report), { status: { fleet: { state: String } }, log: Array });
    t.notMatch(report, new RegExp(`${PIN}|${PASSWORD}`));
  });

  await t.test(
    "does not quote an invalid sealed setting, and seals no setting that it would show",
    async (t) => {
      await publish(pin, `update-channel: ${pin}`).catch(() => "the site may already report its failure");
      await untilStatus(/must be an http/);
      t.strictSame(await leaksOf(null), []);
      await t.rejects(publish(pin, `backup-dir: ${pin}`), /`settings.backup-dir` cannot be sealed/);
    },
  );

  await t.test("reports a value that was sealed for its previous key", async (t) => {
    await runTrivet(["site", "rekey", "0421"], { cwd: desk });
    // It fails, since the broker does not know the new password.
    await runTrivet(["site", "join", join(desk, "secrets/0421.site"), ...agent.adminFlags]);
    t.match(await get(APP), { status: 409, text: /`sealed` value cannot be decrypted with the key of site/ });
  });
});
