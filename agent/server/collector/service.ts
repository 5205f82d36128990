import { existsSync } from "node:fs";
import { mkdir, rename, rm, symlink } from "node:fs/promises";
import { join, resolve } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { printLines, UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { quoteText } from "../../core/store/sql/sql-tokens.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { DEFAULT_FILE, openSqliteFile, readSqliteFile } from "../database/sqlite-file.ts";
import { FLEET_FILE, knownFleet } from "../fleet/fleet-file.ts";
import { PUBLISHED } from "../fleet/published.ts";
import { COLLECTOR_KEY, passwordPath, SECRETS } from "../fleet/secret-files.ts";
import { commandLine, run } from "../systemd.ts";

/**
 * The collector parses what any site sends, so it must not run as the user who has the signing keys. As a service, it has a user of its
 * own, and a fleet directory of its own with only its key and its password.
 */
export const SERVICE_NAME = "trivet-collector";
const CONFIG = `/etc/${SERVICE_NAME}`;
const STATE = `/var/lib/${SERVICE_NAME}`;
const UNITS = "/etc/systemd/system";
/** The package trivet-node installs it. */
const NODE = "/usr/lib/trivet-node/node";
const DATABASE = join(STATE, DEFAULT_FILE);
const SETTINGS = join(CONFIG, "flags.json");
/** The flags that name a file. The service gets a copy. */
const FILE_FLAGS = ["token-file", "broker-ca", "client-cert", "client-key"];
const PLAIN_FLAGS = ["http", "part", "site-quota", "message-days", "proxy"];
/** The flags of `trivet fleet collect` that the service takes over. */
export const SERVICE_FLAGS = [...FILE_FLAGS, ...PLAIN_FLAGS, "into", "broker"];
/** The service counts as started if it is still running after this time. */
const START_MS = 5_000;

/** The values of the service's flags. A flag that names a file has that file's text. */
type Settings = Readonly<Record<string, string>>;

export interface InstallRequest {
  /** The collector's key, unless that is the one in `secrets/`. */
  readonly keyFile: string | undefined;
  /** The values of those `SERVICE_FLAGS` that were given. They stay text, because the service parses them together with its earlier ones. */
  readonly flags: ReadonlyMap<string, string>;
}

/** Installs the service, or updates its flags and keys, and starts it. Rejects with a `UsageError` or `command-failed`. */
export async function installService(request: InstallRequest): Promise<void> {
  if (process.getuid?.() !== 0 || !existsSync("/run/systemd/system"))
    throw new UsageError("--install needs systemd, and must run as root. Put sudo before the command");
  if (!existsSync(NODE))
    throw new UsageError("The service runs on the package trivet-node. Install that from Trivet's release");
  const { fleet } = knownFleet();
  COLLECTOR_KEY.read(request.keyFile);
  const settings = readSettings(request.flags);
  if (settings["into"]?.includes("://") === false)
    throw new UsageError(
      `With --install, --into must be a postgres:// URL. Without it, the service uses ${DATABASE}`,
    );
  const installed = join(CONFIG, FLEET_FILE);
  if (existsSync(installed) && JSON.parse(readTextFile(installed)).fleet !== fleet)
    throw new UsageError(
      `This machine runs the collector of another fleet. To replace that one, remove ${CONFIG} and ${STATE} first`,
    );

  await replaceFileAt(
    `/usr/lib/sysusers.d/${SERVICE_NAME}.conf`,
    `u ${SERVICE_NAME} - "Trivet collector" ${STATE}\n`,
    0o644,
  );
  await run("systemd-sysusers", `${SERVICE_NAME}.conf`);
  const isMoved = await adoptDatabase();
  await writeConfig(request.keyFile, settings);
  const flags = [
    ...FILE_FLAGS.filter((name) => name in settings).map((name) => `--${name}=${SECRETS}/${name}`),
    ...PLAIN_FLAGS.filter((name) => name in settings).map((name) => `--${name}=${settings[name]}`),
  ];
  await replaceFileAt(`${UNITS}/${SERVICE_NAME}.service`, collectorUnit(fleet, flags), 0o644);
  await replaceFileAt(`${UNITS}/${SERVICE_NAME}-sync.service`, syncUnit(fleet), 0o644);
  await start();
  printLines([
    ...(isMoved
      ? [`Moved the data to ${settings["into"] ? STATE : DATABASE}. You can delete ${DEFAULT_FILE}.old.`]
      : []),
    `The collector is running as the user ${SERVICE_NAME}, and writes to ${settings["into"] ? "PostgreSQL" : DATABASE}.`,
    `To read its log, run: sudo journalctl -u ${SERVICE_NAME}`,
  ]);
}

/**
 * If the service has an SQLite file, makes this process the service's user, in that file's directory. Root must not open the file, because a
 * collector that has been taken over could have replaced it with a link. Throws a `UsageError` unless this is root.
 */
export function maybeBecomeService(): void {
  if (!existsSync(STATE)) return;
  if (process.getuid?.() !== 0)
    throw new UsageError(`${DATABASE} belongs to the service ${SERVICE_NAME}. Put sudo before the command`);
  if (!existsSync(DATABASE)) return;
  process.chdir(STATE);
  process.setgroups?.([]);
  process.setgid?.(SERVICE_NAME);
  process.setuid?.(SERVICE_NAME);
}

/** Flags that are left out keep their values. Otherwise a new key could switch the service from PostgreSQL to an empty file. */
function readSettings(flags: InstallRequest["flags"]): Settings {
  const given = Array.from(flags, ([name, value]) => [
    name,
    FILE_FLAGS.includes(name) ? readTextFile(value) : value,
  ]);
  return { ...(existsSync(SETTINGS) && JSON.parse(readTextFile(SETTINGS))), ...Object.fromEntries(given) };
}

/** Root owns this directory, so the service can change none of it. */
async function writeConfig(keyFile: string | undefined, settings: Settings): Promise<void> {
  const password = passwordPath("collector");
  const variables = {
    TRIVET_FLEET_INTO: settings["into"] ?? DATABASE,
    TRIVET_FLEET_BROKER: settings["broker"] ?? "",
  };
  const files = {
    [FLEET_FILE]: readTextFile(FLEET_FILE),
    [COLLECTOR_KEY.defaultPath]: readTextFile(keyFile ?? COLLECTOR_KEY.defaultPath),
    ...(existsSync(password) && { [password]: readTextFile(password) }),
    ...Object.fromEntries(
      FILE_FLAGS.filter((name) => name in settings).map((name) => [`${SECRETS}/${name}`, settings[name]]),
    ),
    // These URLs may have passwords, which any user could read in a unit or a command line.
    environment: Object.entries(variables)
      .map(([name, value]) => `${name}=${JSON.stringify(value)}\n`)
      .join(""),
  };
  await mkdir(join(CONFIG, SECRETS), { recursive: true, mode: 0o700 });
  for (const [path, text] of Object.entries(files)) await replaceFileAt(join(CONFIG, path), text, 0o600);
  await replaceFileAt(SETTINGS, JSON.stringify(settings), 0o600);
  await rm(join(CONFIG, PUBLISHED), { force: true });
  await symlink(join(STATE, PUBLISHED), join(CONFIG, PUBLISHED));
  await run("chgrp", "--recursive", SERVICE_NAME, CONFIG);
  await run("chmod", "--recursive", "g+rX", CONFIG);
}

/** Gives a new service the database of a collector that was run by hand, whose purged and gone rows no site can send again. */
async function adoptDatabase(): Promise<boolean> {
  if (!existsSync(DEFAULT_FILE) || existsSync(STATE)) return false;
  const adopted = await openSqliteFile(DEFAULT_FILE);
  const unfinished = `${STATE}.new`;
  await rm(unfinished, { recursive: true, force: true });
  await mkdir(unfinished, { mode: 0o700 });
  await readSqliteFile(DEFAULT_FILE, async (file) =>
    file.exec(`VACUUM INTO ${quoteText(join(unfinished, DEFAULT_FILE))}`),
  );
  await run("chown", "--recursive", `${SERVICE_NAME}:`, unfinished);
  await rename(unfinished, STATE);
  await adopted.retire();
  return true;
}

async function start(): Promise<void> {
  await run("systemctl", "daemon-reload");
  await run("systemctl", "enable", SERVICE_NAME);
  // If this fails, the log below says why.
  await run("systemctl", "restart", SERVICE_NAME, `${SERVICE_NAME}-sync`).catch(() => undefined);
  await delay(START_MS);
  const state = await run("systemctl", "show", "--property=SubState,NRestarts", SERVICE_NAME);
  if (/^SubState=running$/m.test(state) && /^NRestarts=0$/m.test(state)) return;
  const log = await run("journalctl", "--no-pager", "--lines=10", `--unit=${SERVICE_NAME}`);
  throw new TrivetError(
    "command-failed",
    `${log}${SERVICE_NAME} does not start. Stop any collector that you have started by hand, and check that Trivet is not in a home directory. Then run this command again.`,
  );
}

function collectorUnit(fleet: string, flags: readonly string[]): string {
  return `[Unit]
Description=Collector of the Trivet fleet ${fleet}
After=network.target
Wants=${SERVICE_NAME}-sync.service
StartLimitIntervalSec=0

[Service]
Type=exec
User=${SERVICE_NAME}
WorkingDirectory=${CONFIG}
EnvironmentFile=${CONFIG}/environment
StateDirectory=${SERVICE_NAME} ${SERVICE_NAME}/${PUBLISHED}
StateDirectoryMode=0700
ExecStart=${commandLine(NODE, process.argv[1] ?? "", "fleet", "collect", ...flags)}
Restart=always
RestartSec=5

CapabilityBoundingSet=
NoNewPrivileges=yes
PrivateDevices=yes
PrivateTmp=yes
ProtectHome=yes
ProtectSystem=strict

[Install]
WantedBy=multi-user.target
`;
}

/** A path unit would miss a change that is made while the previous one is being copied. */
function syncUnit(fleet: string): string {
  const copy = `install --group=${SERVICE_NAME} --mode=640 "$1" "$2.new" && mv "$2.new" "$2"`;
  const loop = `while sleep 2; do cmp --silent "$1" "$2" || { ${copy}; }; done`;
  return `[Unit]
Description=Passes new sites of the Trivet fleet ${fleet} on to its collector
PartOf=${SERVICE_NAME}.service

[Service]
ExecStart=${commandLine("/bin/sh", "-c", loop, "sh", resolve(FLEET_FILE), join(CONFIG, FLEET_FILE))}
Restart=always
RestartSec=2
`;
}
