import { spawn } from "node:child_process";
import { sign, X509Certificate } from "node:crypto";
import { once } from "node:events";
import { cp } from "node:fs/promises";
import { createServer } from "node:http";
import { createInterface } from "node:readline";
import { type Test, t } from "tap";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import { Desk, Office } from "../../harness/fleet/desk.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { needPrograms } from "../../harness/programs.ts";
import { selfSigned } from "../../harness/self-signed.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { writeRandomImage } from "../../system/kubernetes/images.ts";

needPrograms("docker-registry", "skopeo");
const RIGHTS: Readonly<Record<string, readonly string[]>> = {
  "ci:push-it": ["pull", "push", "delete"],
  "sites:pull-it": ["pull"],
};

/** Starts Debian's registry with token authentication, which hosted registries use. Anybody may use `public/`. Resolves with its address, and its access log. */
async function startRegistry(t: Test, desk: Desk) {
  const [port, tokenPort] = await freePorts(2);
  const { certificate, key } = await selfSigned(desk.directory);
  const encode = (json: object) => Buffer.from(JSON.stringify(json)).toString("base64url");
  const tokens = createServer(({ url, headers }, response) => {
    const login = Buffer.from(headers.authorization?.slice("Basic ".length) ?? "", "base64").toString();
    const access = new URL(`http://x${url}`).searchParams.getAll("scope").map((scope) => {
      const [type, name = "", wanted = ""] = scope.split(":");
      const isAllowed = (action: string) => name.startsWith("public/") || RIGHTS[login]?.includes(action);
      return { type, name, actions: wanted.split(",").filter(isAllowed) };
    });
    const header = { alg: "RS256", x5c: [new X509Certificate(certificate).raw.toString("base64")] };
    const claims = { iss: "test", aud: "test", exp: Math.ceil(Date.now() / 1_000) + 300, access };
    const signed = `${encode(header)}.${encode(claims)}`;
    const signature = sign("sha256", Buffer.from(signed), key).toString("base64url");
    response.end(JSON.stringify({ token: `${signed}.${signature}` }));
  }).listen(tokenPort, "127.0.0.1");
  t.teardown(() => tokens.close());
  const realm = `http://127.0.0.1:${tokenPort}/`;
  const config = {
    version: "0.1",
    storage: { filesystem: { rootdirectory: desk.path("registry") }, delete: { enabled: true } },
    http: { addr: `127.0.0.1:${port}` },
    auth: { token: { realm, service: "test", issuer: "test", rootcertbundle: desk.path("tls.crt") } },
  };
  await desk.write({ "registry.yml": JSON.stringify(config) });
  const [program = "", ...args] = [
    ...KILL_WITH_PARENT,
    "docker-registry",
    "serve",
    desk.path("registry.yml"),
  ];
  const registry = spawn(program, args, { stdio: ["ignore", "pipe", "ignore"] });
  const requests: string[] = [];
  createInterface(registry.stdout).on("line", (line) => requests.push(line));
  t.teardown(() => registry.kill() && once(registry, "exit"));
  await until("the registry listens", DEADLINE_MS, () => fetch(`http://127.0.0.1:${port}`).catch(() => null));
  return { host: `127.0.0.1:${port}`, requests };
}

t.test("an operator's own broker and registry carry an app", async (t) => {
  const office = await Office.openEmpty(t);
  const [port = 0] = await freePorts(1);
  const broker = await Mosquitto.start({ port, users: null });
  t.teardown(() => broker.end());
  const { host, requests } = await startRegistry(t, office);
  await office.run(`fleet init shop --broker ${broker.url} --registry http://sites:pull-it@${host}/shop`);
  await office.run("site create 0421 --boxes=1 --generate-password");
  await cp(office.path("secrets/artifact.key.pem"), office.path("keys/shop.pem"));
  const box = await office.prepareBox("0421", "till", `--artifact-keys=${office.path("keys")}`);
  box.start();
  await office.until("fleet status 0421", /health +ok/);

  // The app names an image by its digest, in a registry that skopeo must reach without TLS.
  writeRandomImage(office.path("till.tar"), "till:1", 1_000);
  await office.write({
    ".config/containers/registries.conf": `[[registry]]\nlocation = "${host}"\ninsecure = true\n`,
  });
  const copy = "copy --dest-tls-verify=false --digestfile=digest docker-archive:till.tar";
  const skopeo = spawn("skopeo", [...copy.split(" "), `docker://${host}/public/till:1`], {
    cwd: office.directory,
    stdio: "ignore",
  });
  await once(skopeo, "exit");
  const image = `${host}/public/till@${await office.read("digest")}`;
  const pod = {
    apiVersion: "v1",
    kind: "Pod",
    metadata: { name: "till" },
    spec: { containers: [{ image }] },
  };
  await office.write({ "till.json": JSON.stringify(pod) });

  t.match(await office.try("app deploy till.json"), { code: 1, stderr: /it has refused the login/ });
  const { file } = JSON.parse(await office.run("app key till --json"));
  const env = { TRIVET_APP_KEY: await office.read(file), TRIVET_REGISTRY_LOGIN: "ci:push-it" };
  const team = new Desk(office.directory, { env });
  await team.until("app status till", /^0421 +absent/m);
  await box.stop();
  const output = team.start(t, "app deploy till.json --steps 100");
  await until("the rollout waits", DEADLINE_MS, async () => output().includes("offline") || null);
  requests.length = 0;
  box.start();
  const isDownload = (line: string) => /"GET \/v2\/shop\/apps\/till\/blobs\/.* 200 /.test(line);
  await until("the site fetches the release", DEADLINE_MS, async () => requests.find(isDownload) ?? null);
  await team.until("app status till", /^0421 +waiting +- -> 1 +no box runs Kubernetes/m);
  t.match(await team.run("app history till"), /^1 .* team /m);

  await office.write({ "secrets/registry.login": "sites:mistyped" });
  const operator = new Desk(office.directory, { env: { TRIVET_REGISTRY_LOGIN: "ci:push-it" } });
  await office.write({ "till.json": JSON.stringify({ ...pod, metadata: { name: "other" } }) });
  operator.start(t, "app deploy till.json --steps 100");
  t.ok(
    await team.until("app status till", /^0421 +waiting +- -> 2 .*HTTP 401/m),
    "a new login reaches the site",
  );
});
