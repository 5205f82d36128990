import { fstatSync } from "node:fs";
import { LiveSettings } from "../../core/startup/live-settings.ts";
import { systemClock } from "../../platform/clock.ts";
import { createLineLogger, type LoggedLine } from "../../platform/logger.ts";
import { findServiceManager } from "../../platform/process/service-manager.ts";
import { agentSettings, readAuthorities, SETTING_FLAGS } from "../agent-settings.ts";
import { type Command, EXIT_CODE, type TopLevel } from "../command.ts";

/** The limits on the log that is kept in memory if there is no journal. */
const LOG_LINES_MAX = 500;
const LOG_LINE_LENGTH_MAX = 1_000;

/** `trivet agent` runs one node in the foreground until a signal stops it. */
export const agentCommand: TopLevel<Command> = {
  name: "agent",
  flags: SETTING_FLAGS,
  examples: {
    "trivet agent --data /var/lib/trivet --name shop-1": "runs a single-node cluster",
    "trivet agent --key trivet-key --mqtt 0.0.0.0:8883 --peer mqtts://shop-1:8883":
      "forms a cluster with nodes on other machines that have the same key",
    "trivet agent --token-file /etc/trivet.token --mqtt 0.0.0.0:8883":
      "joins an existing cluster with a token from `trivet token create --join`",
    "TRIVET_DATA=/srv/trivet trivet agent":
      "every flag has an environment variable; the flag takes precedence",
  },
  async run(args) {
    const { settings, clusterKey, token, faults, sources, withRemote, stored } = await agentSettings(
      args,
      process.env,
    );
    const siteAuthorities = settings.peerCa === null ? null : readAuthorities(settings.peerCa);
    // Drop log lines that cannot be written (closed pipe, full disk) rather than crash the agent.
    process.stderr.on("error", () => undefined);
    const journal = isJournal();
    const isWatched = process.stderr.isTTY === true;
    const nodeNames = new Map<string, string>();
    const logLines: LoggedLine[] | null = journal ? null : [];
    const logger = createLineLogger({
      nodeNames,
      level: () => settings.logLevel,
      journal,
      ...(journal || isWatched ? {} : { wallMs: systemClock.wallMs }),
      write: (line, level, text) => {
        process.stderr.write(`${line}\n`);
        const logged = { atMs: systemClock.wallMs(), level, text: text.slice(0, LOG_LINE_LENGTH_MAX) };
        if (logLines !== null && logLines.push(logged) > LOG_LINES_MAX) logLines.shift();
      },
    });
    for (const { message: reason } of faults)
      logger.log("warn", "Ignoring an unusable key or join token. Using the stored cluster keys.", {
        reason,
      });
    if (clusterKey?.isOpenToOthers === true)
      logger.log("warn", "The cluster key file is accessible to all users. Run chmod 600 on it.", {
        file: settings.key,
      });
    if (args.list("peer").some((url) => url.includes("@")))
      logger.log(
        "warn",
        "The broker password in --peer is visible to all local users. Move it to the --config file or TRIVET_PEER.",
      );
    // Imported lazily, so that other commands start without loading the broker and the database.
    const { runAgent } = await import("../../agent.ts");
    const files = { clusterKey: clusterKey?.key ?? null, siteAuthorities };
    const manager = findServiceManager(process.env, process.pid, logger);
    // Ignore a token for another cluster. It may be left over from a cluster that this box was in before.
    const ownToken = token?.cluster === settings.cluster ? token : null;
    if (token !== null && ownToken === null)
      logger.log(
        "warn",
        `Ignoring the join token for cluster ${token.cluster}: this node is in ${settings.cluster}. Remove the token, or start with --cluster ${token.cluster} to move the node.`,
      );
    const signal = stopSignal();
    const live = new LiveSettings({ settings, sources }, withRemote, stored);
    const known = { settings, live, ...files, token: ownToken };
    await runAgent({ ...known, manager, logger, logLines, nodeNames, signal });
  },
};

/** Whether stderr is connected to the journal, which understands priority prefixes (systemd.exec(5), $JOURNAL_STREAM). */
function isJournal(): boolean {
  if (process.env["JOURNAL_STREAM"] === undefined) return false;
  const { dev, ino } = fstatSync(2);
  return process.env["JOURNAL_STREAM"] === `${dev}:${ino}`;
}

/**
 * Returns an `AbortSignal` that fires on SIGTERM, SIGINT or SIGHUP, or when an IPC parent (`trivet dev`) sends a message or exits. If one
 * of those three signals arrives while the agent is already stopping, the process exits immediately.
 */
function stopSignal(): AbortSignal {
  const controller = new AbortController();
  const stop = (reason: string): void => {
    if (controller.signal.aborted) process.exit(EXIT_CODE.failed);
    controller.abort(reason);
  };
  for (const name of ["SIGTERM", "SIGINT", "SIGHUP"] as const) process.on(name, () => stop(name));
  if (process.connected) {
    process.once("message", () => controller.abort("requested by the parent process"));
    process.once("disconnect", () => controller.abort("parent process exited"));
  }
  return controller.signal;
}
