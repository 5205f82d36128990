import { execFile } from "node:child_process";
import { once } from "node:events";
import type { Server } from "node:http";
import { join, resolve } from "node:path";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { UNIT_MS } from "../../config/duration.ts";
import { type Box, Installer } from "../../fleet/firmware/installer.ts";
import { createInstallerServer } from "../../fleet/firmware/installer-server.ts";
import { lockDirectory } from "../../membership/data/instance-lock.ts";
import { systemClock as clock, pauseAtMost } from "../../platform/clock.ts";
import { NodeDirectory } from "../../platform/files/node-directory.ts";
import { systemFilesAt } from "../../platform/files/system-files.ts";
import { listenOnPath } from "../../platform/listen.ts";
import { createLineLogger } from "../../platform/logger.ts";
import { systemRandom as random } from "../../platform/random.ts";
import { passedFd } from "../../platform/service-manager.ts";
import { type Command, type FlagSpec, type ParsedArguments, UsageError } from "../command.ts";
import { durationFlag } from "../duration-flag.ts";

/** Must match the descriptor name in `systemd/trivet-firmware.socket`. */
const FD_NAME = "firmware";
/** The installer exits after this idle time. systemd restarts it on the next connection. */
const IDLE_MS = 30_000;
const STOP_MS = 100;
const REBOOT_MS = 60_000;
const BOOT_ID = "proc/sys/kernel/random/boot_id";
/** The built-in hooks, which are installed next to the program. */
const SHIPPED_HOOKS = fileURLToPath(new URL("./firmware-hooks", import.meta.url));
const SYSTEM_FILES = systemFilesAt("");

const FLAGS = {
  state: { name: "state", placeholder: "DIR", doc: "state directory (default /var/lib/trivet-firmware)" },
  hooks: {
    name: "hooks",
    placeholder: "DIR",
    isList: true,
    doc: "hook directory; repeatable, later ones take precedence (default: the built-in hooks, then /etc/trivet/firmware-hooks)",
  },
  keys: {
    name: "keys",
    placeholder: "DIR",
    doc: "directory of trusted public keys, *.pem (default /etc/trivet/artifact-keys)",
  },
  socket: {
    name: "socket",
    placeholder: "PATH",
    doc: "socket to listen on, if systemd does not pass one",
  },
  timeout: durationFlag({
    name: "hook-timeout",
    doc: "the timeout for each hook",
    default: "1h",
    maxMs: UNIT_MS.d,
  }),
  retry: durationFlag({
    name: "retry",
    doc: "the delay before retrying a hook (up to 30 attempts)",
    default: "60s",
    maxMs: UNIT_MS.d,
  }),
} as const satisfies Readonly<Record<string, FlagSpec>>;

export const installerCommand: Command = {
  name: "installer",
  summary: "run firmware hooks for signed artifacts, as root; systemd starts it",
  flags: Object.values(FLAGS),
  examples: { "trivet firmware install app-12.tvt": "sends an artifact to the installer" },
  async run(args) {
    const stop = new AbortController();
    for (const signal of ["SIGTERM", "SIGINT"] as const) process.once(signal, () => stop.abort());
    const logger = createLineLogger({
      level: () => "info",
      journal: process.env["JOURNAL_STREAM"] !== undefined,
      write: (line) => process.stderr.write(`${line}\n`),
    });
    const directory = await NodeDirectory.open(args.text("state") ?? "/var/lib/trivet-firmware");
    const lock = await lockDirectory(directory.path, { program: "installer", flag: "--state" });
    const hooks = args.list("hooks").map((path) => resolve(path));
    const state = (await NodeDirectory.open(join(directory.path, "hooks"))).path;
    const failed = new AbortController();
    const installer = await Installer.open({
      directory,
      clock,
      logger,
      signal: stop.signal,
      places: {
        hooks: hooks.length > 0 ? hooks : [SHIPPED_HOOKS, "/etc/trivet/firmware-hooks"],
        files: join(directory.path, "files"),
        state,
      },
      box: await thisBox(),
      hookTimeoutMs: FLAGS.timeout.readMs(args),
      retryMs: FLAGS.retry.readMs(args),
      onFailed: (error) => failed.abort(error),
    });
    const server = createInstallerServer({
      installer,
      systemFiles: SYSTEM_FILES,
      random,
      logger,
      trustedKeys: args.text("keys") ?? "/etc/trivet/artifact-keys",
    });
    const isPassed = await listen(server, args);
    const end = AbortSignal.any([stop.signal, failed.signal]);
    do await pauseAtMost(clock, IDLE_MS, end);
    while (!end.aborted && !(isPassed && (await isIdle(server, installer))));
    server.close();
    // Otherwise a slow upload could delay the shutdown indefinitely.
    server.closeAllConnections();
    while (installer.isRunning && !failed.signal.aborted) await pauseAtMost(clock, STOP_MS, failed.signal);
    failed.signal.throwIfAborted();
    await lock.release();
  },
};

/** Returns true if the socket came from systemd, which then starts this program on demand. */
async function listen(server: Server, args: ParsedArguments): Promise<boolean> {
  const fd = passedFd(process.env, process.pid, FD_NAME);
  const path = args.text("socket");
  if (path !== undefined) await listenOnPath(server, path);
  else if (fd !== null) await once(server.listen({ fd }), "listening");
  else
    throw new UsageError(
      "No socket to listen on. Start the installer through systemd, or pass --socket PATH",
    );
  return path === undefined;
}

async function isIdle(server: Server, installer: Installer): Promise<boolean> {
  const connections = await promisify(server.getConnections.bind(server))();
  return connections === 0 && !installer.isRunning;
}

async function thisBox(): Promise<Box> {
  return {
    bootId: (await SYSTEM_FILES.read(BOOT_ID)) ?? "",
    reboot: async () => {
      await promisify(execFile)("systemctl", ["reboot", "--no-block"], { timeout: REBOOT_MS });
    },
  };
}
