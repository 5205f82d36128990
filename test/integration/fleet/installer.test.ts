import type { ChildProcess } from "node:child_process";
import { generateKeyPairSync, type KeyObject } from "node:crypto";
import { once } from "node:events";
import { chmod, mkdir, mkdtemp, readFile, rm, symlink, writeFile } from "node:fs/promises";
import { type ClientRequest, request } from "node:http";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { type Test, t } from "tap";
import { buildArtifact, writeArtifact } from "../../../agent/protocol/artifacts/artifact.ts";
import { signWith } from "../../../agent/protocol/keys/signature.ts";
import { PHASES } from "../../../agent/services/update/transaction.ts";
import { DESCRIPTION } from "../../harness/fleet/sample-release.ts";
import { type Outcome, runTrivet, startTrivet } from "../../harness/run-trivet.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const { privateKey, publicKey } = generateKeyPairSync("ed25519");
const PUBLIC_KEY = String(publicKey.export({ type: "spki", format: "pem" }));
/** Each hook records its phase and its name. */
const NOTE = `echo "$FW_PHASE $(basename "$0")" >> "$FW_STATE_DIR/ran"`;

/** An installer with its own hooks, and a fake `systemctl` that does not reboot. */
class Installation {
  readonly directory: string;
  readonly #socket: string;
  #process: ChildProcess | null = null;

  private constructor(directory: string, socket: string) {
    this.directory = directory;
    this.#socket = socket;
  }

  static async create(t: Test): Promise<Installation> {
    // The socket needs a separate directory, because socket paths must be short.
    const place = await mkdtemp(join(tmpdir(), "trivet-installer-"));
    const installation = new Installation(
      t.testdir({ keys: {}, hooks: {}, own: {}, bin: {}, "app.txt": "2" }),
      join(place, "socket"),
    );
    t.teardown(async () => {
      await installation.kill();
      await rm(place, { recursive: true });
    });
    await installation.write("keys/shop.pem", PUBLIC_KEY);
    // A damaged key must not block the artifact that replaces it.
    await installation.write("keys/damaged.pem", "");
    await installation.hook("bin/systemctl", 'echo "$@" >> "$(dirname "$0")/../reboots"');
    await installation.build(privateKey);
    return installation;
  }

  /** Builds `app.tvt`, which contains one file. */
  async build(key: KeyObject, ...compatible: string[]): Promise<void> {
    const artifact = await buildArtifact({ ...DESCRIPTION, compatible }, [this.path("app.txt")]);
    const signatures = [signWith(key, "artifact", artifact.manifestBytes)];
    await writeArtifact(this.path("app.tvt"), { ...artifact, signatures });
  }

  path(name: string): string {
    return join(this.directory, name);
  }

  async write(name: string, text: string): Promise<void> {
    await mkdir(dirname(this.path(name)), { recursive: true });
    await writeFile(this.path(name), text);
  }

  async hook(name: string, script: string): Promise<void> {
    await this.write(name, `#!/bin/sh\n${script}\n`);
    await chmod(this.path(name), 0o755);
  }

  update(...args: string[]): Promise<Outcome> {
    return runTrivet(["update", ...args, "--socket", this.#socket]);
  }

  start(...flags: string[]): void {
    const env = { PATH: `${this.path("bin")}:${process.env["PATH"]}` };
    const places = { state: ["state"], hooks: ["hooks", "own"], keys: ["keys"] };
    const args = Object.entries(places).flatMap(([flag, names]) =>
      names.flatMap((name) => [`--${flag}`, this.path(name)]),
    );
    this.#process = startTrivet(["installer", ...args, "--socket", this.#socket, ...flags], { env });
    this.#process.stderr?.resume();
  }

  /** Starts uploading an artifact, and stops just before the content of its file. */
  async beginUpload(): Promise<ClientRequest> {
    const bytes = await readFile(this.path("app.tvt"));
    const at = bytes.indexOf("app.txt", bytes.indexOf("manifest.sig"));
    const path = `/artifact?id=${"0".repeat(16)}&sha256=${"0".repeat(64)}`;
    const headers = { "content-length": bytes.length };
    const sent = request({ socketPath: this.#socket, path, method: "POST", headers });
    // The request fails when the installer exits.
    sent.on("error", () => undefined);
    sent.write(bytes.subarray(0, at + 512));
    return sent;
  }

  /** Resolves with the exit code. */
  async stop(): Promise<unknown> {
    const child = this.#process;
    if (child === null) throw new Error("it does not run");
    const exited = once(child, "exit", { signal: AbortSignal.timeout(DEADLINE_MS) });
    child.kill("SIGTERM");
    return (await exited)[0];
  }

  /** Runs a second installer on the same state directory. */
  another(): Promise<Outcome> {
    return runTrivet(["installer", "--state", this.path("state"), "--socket", `${this.#socket}2`]);
  }

  async kill(): Promise<void> {
    const child = this.#process;
    this.#process = null;
    if (child === null || child.exitCode !== null) return;
    child.kill("SIGKILL");
    await once(child, "exit");
  }

  async install(): Promise<Outcome> {
    await until("the installer listens", DEADLINE_MS, async () => {
      const { stderr } = await this.update("status");
      return stderr.includes("Cannot reach the installer") ? null : true;
    });
    return this.update("install", this.path("app.tvt"));
  }

  /** The lines that `NOTE` has recorded, or null if there are none yet. */
  async ran(): Promise<readonly string[] | null> {
    const text = await readFile(this.path("state/hooks/ran"), "utf8").catch(() => null);
    return text === null ? null : text.trimEnd().split("\n");
  }

  untilOver(): Promise<{ readonly failure: { readonly reason: string } | null }> {
    return until("the installation is over", DEADLINE_MS, async () => {
      const text = await readFile(this.path("state/last.json"), "utf8").catch(() => null);
      return text && JSON.parse(text);
    });
  }
}

t.test(
  "an installer runs each phase's hooks in name order, and the operator's hooks override others",
  async (t) => {
    const box = await Installation.create(t);
    for (const name of ["install/10-first", "install/20-second", "install/30-off", "verify/10-look"])
      await box.hook(`hooks/${name}`, NOTE);
    await box.hook("own/install/20-second", `${NOTE}; cat "$FW_FILE" > "$FW_STATE_DIR/installed"`);
    await box.write("own/install/20-second.dpkg-old", "left over");
    await symlink("/dev/null", box.path("own/install/30-off"));
    box.start();
    const { code, stdout, stderr } = await box.install();
    t.equal(code, 0, stderr);
    t.equal(stdout, "app 2 is installed.\n");
    t.strictSame(await box.ran(), ["install 10-first", "install 20-second", "verify 10-look"]);
    t.equal(await readFile(box.path("state/hooks/installed"), "utf8"), "2");
    t.match(await box.update("status", "--json"), {
      code: 0,
      stdout: /"step": "end"/,
    });
  },
);

t.test("it resumes after a kill -9 in any phase", async (t) => {
  // Skip the reboot phases, which need a real reboot.
  for (const phase of PHASES.filter((each) => !each.includes("reboot"))) {
    await t.test(phase, async (t) => {
      const box = await Installation.create(t);
      const rollsBack = ["rollback", "failure"].includes(phase);
      await box.hook("hooks/install/10-app", rollsBack ? "echo no >&2; exit 1" : NOTE);
      // The first time, it hangs.
      await box.hook(`hooks/${phase}/50-hang`, `${NOTE}; [ "$FW_ATTEMPT" -gt 1 ] || sleep 20`);
      box.start();
      const installed = box.install();
      const hangs = `${phase} 50-hang`;
      await until("it hangs", DEADLINE_MS, async () => ((await box.ran())?.includes(hangs) ? true : null));
      await box.kill();
      box.start();
      // The client learns the outcome, unless the artifact was still being uploaded.
      t.equal((await installed).code, rollsBack || phase === "download-enter" ? 1 : 0);
      const { failure } = await box.untilOver();
      const isUnfinished = phase === "download-enter";
      if (rollsBack) t.equal(failure?.reason, "10-app: no");
      else if (isUnfinished) t.match(failure?.reason, /interrupted/);
      else t.equal(failure, null);
      t.equal((await box.ran())?.filter((line) => line === hangs).length, isUnfinished ? 1 : 2);
    });
  }
});

t.test("a hook's exit code decides the outcome", async (t) => {
  const cases = [
    [
      "check/10-sale",
      "echo a sale is open >&2; exit 10",
      /rejected because the check step failed: 10-sale: a sale is open/,
    ],
    [
      "install/10-app",
      "exit 1",
      /app 2: not rolled back because the install step failed: 10-app: exit code 1\nThis box has no rollback hook/,
    ],
    ["install/10-app", "sleep 60 & sleep 60", /app 2: not rolled back because .*: timed out after 1 s/],
    ["install/10-app", "kill -9 $$", /app 2: not rolled back because .*: SIGKILL/],
    ["verify/10-app", "exit 1", /app 2: rolled back because the verify/, "hooks/rollback/10-app"],
    ["install/10-app", '[ "$FW_ATTEMPT" = 3 ] || exit 21', /^app 2 is installed/],
  ] as const;
  for (const [name, script, says, undoing] of cases) {
    await t.test(script, async (t) => {
      const box = await Installation.create(t);
      await box.hook("hooks/install/10-app", NOTE);
      await box.hook(`hooks/${name}`, script);
      if (undoing !== undefined) await box.hook(undoing, NOTE);
      box.start("--hook-timeout", "1", "--retry", "0.1");
      t.match((await box.install()).stdout, says);
    });
  }
});

t.test("it rejects artifacts that it must not install", async (t) => {
  const box = await Installation.create(t);
  box.start();
  t.match((await box.install()).stderr, /Cannot install app: this box has no install hook/);
  await box.write("hooks/install/10-app", "no program");
  t.match((await box.install()).stderr, /10-app is not executable. Run chmod/);
  await box.hook("hooks/install/10-app", NOTE);
  await box.build(generateKeyPairSync("ed25519").privateKey);
  t.match((await box.install()).stderr, /not signed with a trusted key \(signatures: .*; trusted keys:/);
  await box.build(privateKey, "another,board");
  t.match((await box.install()).stderr, /The artifact is for another,board/);
  await box.write("app.tvt", "x".repeat(100_000));
  t.match((await box.install()).stderr, /truncated or corrupt tar file/);
  t.equal(await box.ran(), null);
});

t.test("it runs hooks with an extension, and those after a failed cleanup", async (t) => {
  const box = await Installation.create(t);
  const names = [
    "install/10-app",
    "verify/10-printer.sh",
    "rollback/10-app",
    "cleanup/20-next",
    "lib/shared",
  ];
  for (const name of names) await box.hook(`own/${name}`, NOTE);
  for (const name of ["commit/10-fails", "cleanup/10-fails"])
    await box.hook(`own/${name}`, `${NOTE}; exit 1`);
  box.start();
  const ranFor = async (result: RegExp): Promise<unknown> => {
    await rm(box.path("state/hooks/ran"), { force: true });
    t.match((await box.install()).stdout, result);
    return box.ran();
  };
  const cleanup = ["cleanup 10-fails", "cleanup 20-next"];
  t.strictSame(await ranFor(/rolled back because the commit step failed/), [
    "install 10-app",
    "verify 10-printer.sh",
    "commit 10-fails",
    "rollback 10-app",
    ...cleanup,
  ]);
  await box.hook("own/install/10-app", "exit 1");
  t.strictSame(await ranFor(/rolled back/), ["rollback 10-app", ...cleanup]);
  await box.hook("own/install-enter/10-busy", "exit 1");
  t.strictSame(await ranFor(/aborted/), cleanup);
});

t.test("it refuses an update, and names the file, if a hook would not run", async (t) => {
  const box = await Installation.create(t);
  await box.hook("hooks/shared", NOTE);
  await mkdir(box.path("hooks/install"));
  await symlink("../shared", box.path("hooks/install/10-app"));
  box.start();
  const strays = [
    ["verfiy/10-printer", /own\/verfiy would never run/],
    ["10-printer.sh", /own\/10-printer.sh would never run/],
    ["verify", /own\/verify must be a directory/],
    ["rollback/till/10-stop", /own\/rollback\/till is not executable/],
  ] as const;
  for (const [name, stderr] of strays) {
    await box.hook(`own/${name}`, NOTE);
    t.match(await box.install(), { code: 1, stderr }, name);
    await rm(box.path("own"), { recursive: true });
  }
  t.equal(await box.ran(), null);
  await box.hook("own/install/20-brings-one", `mkdir ${box.path("own/verfiy")}`);
  t.match((await box.install()).stdout, /because the verify step failed: .*own\/verfiy would never run/);
});

t.test("status reports a rollback that keeps failing", async (t) => {
  const box = await Installation.create(t);
  for (const phase of ["install", "rollback"]) await box.hook(`hooks/${phase}/10-app`, "exit 1");
  box.start("--retry", "1");
  const installed = box.install();
  await until("it is tried again", DEADLINE_MS, async () => {
    const { stdout } = await box.update("status");
    return /Cancelling .* \(rollback\) because .*\nThis is attempt \d+\. .* journalctl/.test(stdout)
      ? true
      : null;
  });
  await box.hook("hooks/rollback/10-app", "exit 0");
  t.match((await installed).stdout, /app 2: rolled back/);
});

t.test("it installs one at a time", async (t) => {
  const box = await Installation.create(t);
  await box.hook("hooks/install/10-app", `${NOTE}; until [ -e "$FW_STATE_DIR/go" ]; do sleep 0.1; done`);
  box.start();
  const first = box.install();
  await until("the first is being installed", DEADLINE_MS, () => box.ran());
  t.match((await box.install()).stderr, /app 2 is being installed \(install\). Wait for it to finish/);
  await box.write("state/hooks/go", "");
  t.equal((await first).code, 0);
  t.equal((await box.install()).code, 0);
});

t.test("it stops on request, even in the middle of an upload", async (t) => {
  const box = await Installation.create(t);
  await box.hook("hooks/install/10-app", NOTE);
  box.start();
  await box.install();
  const half = await box.beginUpload();
  await until("it waits for the rest", DEADLINE_MS, async () =>
    (await box.update("status")).stdout.includes("(download)") ? true : null,
  );
  t.equal(await box.stop(), 0);
  half.destroy();
  box.start();
  t.match((await box.install()).stdout, /^app 2 is installed/);
});

t.test("only one installer can use a state directory", async (t) => {
  const box = await Installation.create(t);
  await box.hook("hooks/install/10-app", NOTE);
  box.start();
  await box.install();
  t.match(await box.another(), { code: 78, stderr: /is in use by another installer.*--state/ });
});

t.test("it requests a reboot if a hook needs one", async (t) => {
  const box = await Installation.create(t);
  await box.hook("hooks/install/10-app", "exit 4");
  box.start();
  t.match((await box.install()).stdout, /^app 2 is being installed \(reboot\)/);
  await until("it does", DEADLINE_MS, () => readFile(box.path("reboots"), "utf8").catch(() => null));
});
