import { execFile, spawn } from "node:child_process";
import { createHash, randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdir, readdir, readFile, readlink, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import { Readable } from "node:stream";
import { buffer } from "node:stream/consumers";
import { setTimeout as delay } from "node:timers/promises";
import { promisify } from "node:util";
import { type Test, t } from "tap";
import { decryptAge, encryptAge } from "../../../agent/services/backup/encryption.ts";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { operate } from "../../harness/key-cluster.ts";
import { ownProblems } from "../../harness/problems.ts";
import { needPrograms, pathOf } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

needPrograms("age", "sqlite3", "tinyproxy");

const RCLONE = pathOf("rclone");
const run = promisify(execFile);

async function newKey(path: string): Promise<string> {
  await run("age-keygen", ["-o", path]);
  return (await run("age-keygen", ["-y", path])).stdout.trim();
}

/** Starts Tinyproxy for the user `me`. Resolves with a function that reads its log. */
async function startProxy(t: Test, directory: string, port: number): Promise<() => Promise<string>> {
  const [config, log] = [join(directory, "tinyproxy.conf"), join(directory, "tinyproxy.log")];
  await writeFile(
    config,
    `Listen 127.0.0.1\nPort ${port}\nTimeout 600\nBasicAuth me open\nLogFile "${log}"\n`,
  );
  const [program = "", ...args] = [...KILL_WITH_PARENT, pathOf("tinyproxy"), "-d", "-c", config];
  const proxy = spawn(program, args, { stdio: "ignore" });
  t.teardown(() => void proxy.kill("SIGKILL"));
  const readLog = () => readFile(log, "utf8").catch(() => "");
  await until("the proxy listens", DEADLINE_MS, async () => /Accepting connections/.exec(await readLog()));
  return readLog;
}

t.test("our files and those of age are the same format", async (t) => {
  const desk = t.testdir();
  const [key, other, file] = ["key", "other", "file"].map((name) => join(desk, name)) as [
    string,
    string,
    string,
  ];
  const [recipient, stranger] = [await newKey(key), await newKey(other)];
  const identity = await readFile(key, "utf8");
  const encrypt = (to: string, plain: Buffer) =>
    buffer(Readable.from(encryptAge(to, Readable.from([plain]))));
  const decrypt = (encrypted: Buffer) =>
    buffer(Readable.from(decryptAge(identity, Readable.from([encrypted]))));
  for (const size of [0, 1, 65_536, 65_537, 131_072]) {
    const plain = randomBytes(size);
    await writeFile(file, await encrypt(recipient, plain));
    t.ok(
      (await run("age", ["-d", "-i", key, file], { encoding: "buffer" })).stdout.equals(plain),
      `age reads ${size} bytes`,
    );
    await writeFile(file, plain);
    const { stdout } = await run("age", ["-r", stranger, "-r", recipient, file], { encoding: "buffer" });
    t.ok((await decrypt(stdout)).equals(plain), `age has written ${size} bytes`);
  }
  const whole = await encrypt(recipient, randomBytes(131_072));
  await t.rejects(decrypt(whole.subarray(0, -65_552)), /corrupt or incomplete/, "cut off after a chunk");
  await t.rejects(decrypt(await encrypt(stranger, whole)), /not encrypted for this key/);
  const mistyped = recipient.replace(/(?<=^.{20})./, (letter) => (letter === "q" ? "p" : "q"));
  await t.rejects(encrypt(mistyped, whole), /not a valid age public key/);
  const damaged = decryptAge(identity.trimEnd().slice(0, -1), Readable.from([whole]));
  await t.rejects(buffer(Readable.from(damaged)), /^The age key is invalid/);

  const endless = new Readable({ read: () => void endless.push(Buffer.alloc(65_536)) });
  let pieces = 0;
  for await (const _ of encryptAge(recipient, endless)) if (++pieces === 10) break;
  await until("the source is closed", DEADLINE_MS, async () => endless.destroyed || null);
  t.pass("encryption streams, and closes its source when the reader stops");
});

t.test("a failed upload is reported, and leaves nothing behind", async (t) => {
  // Web frameworks add a weak ETag to every response.
  const server = createServer((request, response) =>
    request.resume().on("end", () => response.setHeader("etag", 'W/"1"').end()),
  ).on("checkContinue", (request, response) => {
    if (request.url?.startsWith("/early/")) return void response.setHeader("etag", '"1"').end();
    response.writeContinue();
    server.emit("request", request, response);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.teardown(() => void server.close());
  const digests: (readonly [unknown, string])[] = [];
  server.on("request", (request) => {
    const hash = createHash("md5");
    request.on("data", (piece) => hash.update(piece));
    request.on("end", () => digests.push([request.headers["content-md5"], hash.digest("base64")]));
  });
  const recipient = await newKey(join(t.testdir(), "backup.key"));
  const fails = async (bucket: string, key: string, reason: RegExp) => {
    const to = `http://shop:secret@127.0.0.1:${(server.address() as AddressInfo).port}/${bucket}`;
    const cluster = await TestCluster.start(1, ["--backup-to", to, "--backup-recipient", key]);
    t.teardown(() => cluster.end());
    const agent = await cluster.untilLed();
    await agent.execute(["CREATE TABLE sale (what)", "INSERT INTO sale VALUES (randomblob(900000))"]);
    await agent.untilStatus("the failure", (status) => reason.test(JSON.stringify(ownProblems(status))));
    const descriptors = `/proc/${agent.pid}/fd`;
    await until("no scratch file is open", DEADLINE_MS, async () => {
      const names = await readdir(descriptors);
      const paths = await Promise.all(names.map((name) => readlink(join(descriptors, name)).catch(String)));
      return !/scratch/.test(paths.join()) || null;
    });
    t.pass(bucket);
  };
  await Promise.all([
    fails("early", recipient, /HTTP 200 \(no S3 error\)/),
    fails("application", recipient, /HTTP 200 \(no S3 error\)/),
    fails("mistyped", `age1${"q".repeat(58)}`, /not a valid age public key/),
  ]);
  const [sent, wanted = ""] = digests[0] ?? [];
  t.equal(sent, wanted, "the upload has the Content-MD5 that a bucket with Object Lock requires");
});

t.test(
  "a backup goes through the site's proxy to the S3 server, and is restored on an empty box",
  async (t) => {
    const desk = t.testdir();
    const [port = 0, proxyPort = 0, nobody = 0] = await freePorts(3);
    await mkdir(join(desk, "s3", "bucket"), { recursive: true });
    const [program = "", ...args] = [...KILL_WITH_PARENT, RCLONE ?? "", "serve", "s3", join(desk, "s3")];
    const server = spawn(program, [...args, "--addr", `127.0.0.1:${port}`, "--auth-key", "shop,se/cret"], {
      stdio: "ignore",
    });
    t.teardown(() => void server.kill("SIGKILL"));
    await until("rclone listens", DEADLINE_MS, () => fetch(`http://127.0.0.1:${port}`).catch(() => null));
    const recipient = await newKey(join(desk, "backup.key"));
    const proxyLog = await startProxy(t, desk, proxyPort);
    const trivet = (line: string) => runTrivet(line.split(" "), { cwd: desk });
    await trivet(`fleet init shop --broker mqtt://127.0.0.1:${nobody}`);
    await trivet(`site create 0421 --proxy http://me:open@127.0.0.1:${proxyPort}`);
    const start = async (secret: string, ...flags: readonly string[]) => {
      const to = `http://shop:${encodeURIComponent(secret)}@127.0.0.1:${port}/bucket/0421`;
      const cluster = await TestCluster.start(1, [
        "--backup-to",
        to,
        "--backup-recipient",
        recipient,
        ...flags,
      ]);
      t.teardown(() => cluster.end());
      const agent = await cluster.untilLed();
      await agent.execute([
        "CREATE TABLE sale (what)",
        "INSERT INTO sale VALUES ('tea'), (randomblob(900000))",
      ]);
      return agent;
    };
    const [shop, refused] = await Promise.all([
      start("se/cret", "--site-file", join(desk, "secrets/0421.site")),
      start("wrong"),
    ]);
    await until(
      "the upload",
      DEADLINE_MS,
      async () => shop.lines.find((line) => line.includes("Uploaded a backup.")) ?? null,
    );
    t.match(await proxyLog(), `CONNECT 127.0.0.1:${port} `, "it went through the proxy");
    await refused.untilStatus("the failure", (status) =>
      /Cannot upload a backup: .* HTTP 403/.test(JSON.stringify(ownProblems(status))),
    );
    const refusedMs = performance.now();
    t.notMatch(
      [...shop.lines, await operate(shop, "config", "show", "--json").catch(() => "")].join(),
      /cret\b.*@/,
      "the secret is not shown",
    );

    const names = await readdir(join(desk, "s3", "bucket", "0421"));
    t.match(names, [/^trivet-\d{8}T\d{6}Z-\w{8}\.db\.gz\.age$/]);
    const path = join(desk, "s3", "bucket", "0421", names[0] ?? "");
    const script = `age -d -i backup.key ${path} | gunzip > plain.db && sqlite3 plain.db 'SELECT count(*) FROM sale'`;
    t.equal((await run("sh", ["-c", script], { cwd: desk })).stdout, "2\n", "standard tools open it");

    const empty = await TestCluster.start(1);
    t.teardown(() => empty.end());
    const box = await empty.untilLed();
    const restore = (...more: readonly string[]) =>
      runTrivet(["restore", path, "--yes", "--no-backup", ...more, ...box.adminFlags]);
    t.match(await restore(), { code: 2, stderr: /Pass its age key with --identity/ });
    t.match(await restore("--identity", join(desk, "backup.key")), { code: 0, stdout: /2 rows/ });
    t.strictSame(await box.rows("SELECT length(what) FROM sale"), [[3], [900_000]]);

    // An upload waits up to ten seconds for "100 Continue". After a refusal, the end of that wait must have no effect.
    await delay(Math.max(0, refusedMs + 11_000 - performance.now()));
    t.ok(refused.isRunning, "the agent survives a refusal");
  },
);
