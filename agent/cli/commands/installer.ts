import { join, resolve } from "node:path";
import { UNIT_MS } from "../../core/config/duration.ts";
import { SETTINGS } from "../../core/config/settings.ts";
import { lockDirectory } from "../../core/membership/data/instance-lock.ts";
import { systemClock as clock, pauseAtMost } from "../../platform/clock.ts";
import { NodeDirectory } from "../../platform/files/node-directory.ts";
import { systemFilesAt } from "../../platform/files/system-files.ts";
import { runProgram } from "../../platform/process/run-program.ts";
import { type Box, Installer } from "../../privileged/installer/installer.ts";
import { createInstallerServer } from "../../privileged/installer/installer-server.ts";
import { PROGRAM_COPY, SHIPPED_HOOKS } from "../../privileged/installer/transaction-file.ts";
import type { Command, FlagSpec, TopLevel } from "../command.ts";
import { durationFlag } from "../duration-flag.ts";
import { serveUntilIdle, startHelper } from "../root-helper.ts";

const IDLE_MS = 30_000;
const STOP_MS = 100;
const REBOOT_MS = 60_000;
const BOOT_ID = "proc/sys/kernel/random/boot_id";

const FLAGS = {
  state: { name: "state", placeholder: "DIR", doc: "state directory (default /var/lib/trivet-firmware)" },
  program: {
    name: "program",
    placeholder: "DIR",
    doc: "directory of the installed Trivet, which is copied to the state directory before each installation (default: that of this program)",
  },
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
    doc: "socket for root, if systemd does not pass one",
  },
  agentSocket: {
    name: "agent-socket",
    placeholder: "PATH",
    doc: "socket for the agent, if systemd does not pass one",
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

export const installerCommand: TopLevel<Command> = {
  name: "installer",
  flags: Object.values(FLAGS),
  examples: { "trivet update install app-12.tvt": "sends an artifact to the installer" },
  async run(args) {
    const { logger, signal } = startHelper();
    const directory = await NodeDirectory.open(args.text("state") ?? "/var/lib/trivet-firmware");
    const lock = await lockDirectory(directory.path, { program: "installer", flag: "--state" });
    const hooks = args.list("hooks").map((path) => resolve(path));
    const state = (await NodeDirectory.open(join(directory.path, "hooks"))).path;
    const failed = new AbortController();
    const installer = await Installer.open({
      directory,
      clock,
      logger,
      signal,
      program: args.text("program") ?? import.meta.dirname,
      places: {
        hooks:
          hooks.length > 0
            ? hooks
            : [join(directory.path, PROGRAM_COPY, SHIPPED_HOOKS), "/etc/trivet/firmware-hooks"],
        files: join(directory.path, "files"),
        state,
      },
      box: await thisBox(),
      hookTimeoutMs: FLAGS.timeout.readMs(args),
      retryMs: FLAGS.retry.readMs(args),
      onFailed: (error) => failed.abort(error),
    });
    const trustedKeys = args.text("keys") ?? SETTINGS.artifactKeys.defaultOf();
    const serve = (who: "root" | "agent") => createInstallerServer({ installer, trustedKeys, who, logger });
    // Each `fdName` must match the `FileDescriptorName` in its systemd unit: `trivet-firmware.socket` or `trivet-update.socket`.
    const sockets = [
      { server: serve("root"), fdName: "firmware", path: args.text("socket") },
      { server: serve("agent"), fdName: "update", path: args.text("agent-socket") },
    ];
    const helper = { sockets, flag: "--socket PATH", idleMs: IDLE_MS, isBusy: () => installer.isRunning };
    await serveUntilIdle(helper, AbortSignal.any([signal, failed.signal]));
    // Close open connections too, or a slow upload could delay the shutdown indefinitely.
    for (const { server } of sockets) server.close().closeAllConnections();
    while (installer.isRunning && !failed.signal.aborted) await pauseAtMost(clock, STOP_MS, failed.signal);
    failed.signal.throwIfAborted();
    await lock.release();
  },
};

async function thisBox(): Promise<Box> {
  return {
    bootId: (await systemFilesAt("").read(BOOT_ID)) ?? "",
    reboot: async () => {
      await runProgram("systemctl", ["reboot", "--no-block"], { timeoutMs: REBOOT_MS });
    },
  };
}
