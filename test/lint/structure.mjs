import { readdirSync, readFileSync } from "node:fs";
import { dirname, join, normalize } from "node:path";

/** The entries of `agent/`, from the bottom up. No file imports from a later entry than its own, so `core/` sees only `platform/`. */
const LEVELS = [
  "platform",
  "core",
  "protocol",
  "services",
  "agent.ts",
  "privileged",
  "cli",
  "server",
  "desk",
  "commands.ts",
  "main.ts",
  "launch.ts",
];

/**
 * The finer rules. A file may import from its own layer, from earlier layers of its folder, and from the listed folders and packages.
 * A layer is a subfolder, a single file, or `.` for the folder itself.
 */
const FOLDERS = {
  platform: {
    layers: [".", "async", "encoding", "crypto", "files", "limits", "process", "text"],
    packages: ["node:*", "@noble/curves/*", "js-yaml", "lossless-json", "protobufjs/minimal.js"],
  },
  "core/config": {
    folders: ["platform/encoding/codec.ts"],
    packages: ["node:net", "node:path", "ipaddr.js", "js-yaml", "leven", "valibot"],
  },
  "core/raft": { folders: ["platform/invariant.ts"] },
  "core/log": { folders: ["core/raft/types.ts", "platform"], packages: ["node:zlib"] },
  "core/store": {
    layers: [
      "data",
      "sql",
      "engine",
      ".",
      "keyvalue",
      "stream",
      "backup",
      "apply",
      "report",
      "snapshot",
      "worker",
    ],
    folders: ["platform"],
    packages: ["node:*", "node-sqlite3-wasm"],
  },
  "core/tls": { folders: ["platform"], packages: ["node:*", "@noble/curves/*", "ipaddr.js"] },
  "core/bus": {
    layers: [".", "encryption", "datagrams", "broker", "mesh", "requests", "bus.ts"],
    folders: ["core/tls", "platform"],
    packages: ["node:crypto", "node:events", "node:net", "node:stream", "mqtt", "mqtt-packet", "aedes"],
  },
  "core/discovery": {
    folders: ["platform"],
    packages: ["node:dgram", "node:dns/promises", "node:net", "node:os", "dns-packet"],
  },
  "core/replica": {
    layers: [".", "consensus", "snapshot", "member", "health"],
    folders: ["core/raft", "core/log", "core/store", "core/bus", "platform"],
    packages: ["node:zlib"],
  },
  "core/datastore": {
    layers: [".", "services", "client", "connection"],
    folders: ["core/replica", "core/raft", "core/store", "core/bus", "platform"],
    packages: ["lru-cache"],
  },
  "core/security/keys": {
    folders: [
      "core/store/data/objects.ts",
      "core/security/access-tokens.ts",
      "core/datastore",
      "core/replica",
      "core/bus",
      "platform",
    ],
    packages: ["node:crypto"],
  },
  "core/security": { folders: ["core/datastore", "core/replica", "platform"], packages: ["node:crypto"] },
  "core/placement": {
    layers: ["measure", "plan", "."],
    folders: ["platform"],
    packages: ["node:os", "node:url", "node:util", "node:zlib", "systeminformation/*"],
  },
  "core/status": {
    folders: [
      "core/security/keys",
      "core/security/access-tokens.ts",
      "core/replica",
      "core/placement",
      "core/bus",
      "platform",
    ],
  },
  "core/membership": {
    layers: [".", "data", "controller", "lifecycle"],
    folders: [
      "core/status",
      "core/store/data/types.ts",
      ...["core/store/data/objects.ts", "core/security/keys", "core/security/access-tokens.ts"],
      ...["core/datastore", "core/replica", "core/placement", "core/bus", "platform"],
    ],
    packages: ["node:crypto", "node:events", "node:net", "node:path", "node:fs/promises"],
  },
  "core/api": {
    layers: ["http", "routes", "hrana", "web-socket", "."],
    folders: [
      ...["core/store/data/types.ts", "core/store/data/objects.ts"],
      ...["core/store/sql/parse-statements.ts", "core/store/sql/encode-results.ts"],
      "core/store/data/limits.ts",
      "core/store/data/statement-error.ts",
      "core/store/sql/sql-check.ts",
      "core/store/sql/sql-shape.ts",
      "core/store/sql/sql-tokens.ts",
      ...["core/security/access-tokens.ts", "core/security/keys/operator-token.ts"],
      "core/security/stolen-tokens.ts",
      "core/security/token-lineage.ts",
      ...[
        "core/config/duration.ts",
        "core/tls",
        "core/datastore",
        "core/replica",
        "core/membership",
        "core/status",
        "platform",
      ],
    ],
    packages: [
      "node:buffer",
      "node:crypto",
      "node:events",
      "node:http",
      "node:net",
      "node:stream",
      "node:tls",
      "node:zlib",
      "valibot",
      "ws",
    ],
  },
  "core/startup": { folders: ["*"], packages: ["node:*"] },
  protocol: {
    layers: [
      "keys",
      "link/broker-url.ts",
      "artifacts",
      "documents",
      "link",
      "reports",
      "tunnel",
      "apps",
      "backups",
      "kubernetes",
    ],
    folders: [
      "core/bus/mqtt-frames.ts",
      "core/config",
      "core/security/access-tokens.ts",
      "core/status",
      "core/store/data/limits.ts",
      "core/store/data/row-change.ts",
      "core/store/data/stream.ts",
      "core/tls",
      "platform",
    ],
    packages: ["node:*", "aws4fetch", "js-yaml", "modern-tar", "valibot", "ws"],
  },
  "services/grpc": {
    folders: ["core/status", "core/replica", "platform"],
    packages: ["node:events", "node:net", "node:stream", "node:tls"],
  },
  "services/etcd": {
    folders: [
      "services/grpc",
      "core/config/setting-kind.ts",
      "core/security/access-tokens.ts",
      "core/tls",
      "core/membership",
      "core/status",
      "core/datastore",
      "core/replica",
      "core/store",
      "platform",
    ],
    packages: ["node:crypto", "node:events", "node:http", "node:net", "node:stream", "node:tls"],
  },
  "services/failover": {
    folders: [
      "core/store/data/objects.ts",
      "core/config",
      "core/membership",
      "core/status",
      "core/datastore",
      "core/replica",
      "core/bus",
      "platform",
    ],
    packages: ["node:*", "valibot"],
  },
  "services/kubernetes": {
    layers: [".", "node"],
    folders: [
      ...["core/discovery/served-networks.ts", "core/config"],
      ...["core/tls", "core/security/keys", "services/failover", "services/logs/log-search.ts"],
      "core/security/access-tokens.ts",
      "protocol",
      ...["core/membership", "core/status", "core/datastore", "core/replica", "core/bus", "platform"],
    ],
    packages: ["node:*", "js-yaml", "modern-tar", "modern-tar/fs", "valibot"],
  },
  "services/fleet": {
    layers: [
      "store/fleet-objects.ts",
      "programs/program-files.ts",
      "store",
      "apps-link.ts",
      "fleet-report.ts",
      "data",
      "link",
      "programs",
      "access",
      ".",
    ],
    folders: [
      "protocol",
      ...[
        "core/config",
        "core/datastore",
        "core/replica",
        "core/bus/mqtt-frames.ts",
        "core/tls",
        "core/security/access-tokens.ts",
        "core/security/stolen-tokens.ts",
        "core/store/data/published.ts",
        "core/store/data/row-change.ts",
        "core/store/sql/sql-tokens.ts",
        "core/store/data/stream.ts",
      ],
      ...["core/bus/bus.ts", "core/bus/broker-client.ts", "core/membership", "core/status", "platform"],
    ],
    packages: ["node:*", "valibot"],
  },
  "services/update": {
    folders: [
      "protocol",
      ...[
        "core/store/data/objects.ts",
        "core/config",
        "services/fleet",
        "services/kubernetes",
        "core/placement",
      ],
      ...["core/startup/live-settings.ts", "core/security/access-tokens.ts", "services/failover"],
      ...["core/membership", "core/status", "core/datastore", "core/replica", "core/bus", "platform"],
    ],
    packages: ["node:*", "valibot"],
  },
  "services/apps": {
    layers: ["site", "tables", "site-apps.ts"],
    folders: [
      "protocol",
      ...["core/store/data/published.ts", "core/store/data/types.ts", "core/store/sql/sql-tokens.ts"],
      ...["core/store/data/limits.ts", "core/security/access-tokens.ts", "core/config"],
      ...["services/fleet", "services/kubernetes", "services/update"],
      ...["core/status", "core/datastore", "core/bus", "platform"],
    ],
    packages: ["node:*", "modern-tar/fs", "valibot"],
  },
  "services/logs": {
    folders: ["services/kubernetes", "protocol", "core/config", "core/status", "core/bus", "platform"],
    packages: ["node:*", "valibot"],
  },
  "services/backup": {
    layers: [".", "site"],
    folders: [
      ...["core/bus/bus.ts", "core/security/access-tokens.ts", "core/store/data/objects.ts"],
      "core/store/data/replaced.ts",
      "core/store/data/saved-objects.ts",
      "core/store/worker/prepare-load.ts",
      "protocol",
      "core/config",
      "core/membership",
      "core/status",
      "core/datastore",
      "core/replica",
      "platform",
    ],
    packages: ["node:*", "valibot"],
  },
  "services/devices": {
    folders: [
      ...[
        "core/bus/bus.ts",
        "core/bus/broker/client-limiter.ts",
        "core/bus/mqtt-frames.ts",
        "core/store/data/stream.ts",
        "core/store/data/stream-request.ts",
        "core/security/passwords.ts",
      ],
      ...[
        "core/config",
        "core/security/access-tokens.ts",
        "core/tls",
        "core/membership",
        "core/status",
        "core/datastore",
        "core/replica",
        "platform",
      ],
    ],
    packages: ["node:*", "mqtt-packet", "ws"],
  },
  "services/start": { folders: ["*"], packages: ["node:*"] },
  services: { folders: ["*"], packages: ["node:*"] },
  privileged: {
    layers: ["installer", "kubernetes-host", "addons"],
    folders: ["*"],
    packages: ["node:*", "js-yaml", "lru-cache", "modern-tar", "modern-tar/fs", "valibot"],
  },
  cli: {
    layers: [".", "tables", "sql", "verify", "commands", "dev", "doctor"],
    folders: ["*"],
    packages: ["*"],
  },
  server: {
    layers: ["systemd.ts", "gate", "backup-store", "fleet", "database", "collector"],
    folders: [
      "cli/agent-settings.ts",
      "cli/command.ts",
      "cli/read-text-file.ts",
      "cli/sql-mode.ts",
      "cli/sql/sql-shell.ts",
      "protocol",
      "core/*",
      "platform",
    ],
    packages: ["*"],
  },
  desk: {
    layers: [
      "fleet/directory",
      "fleet/broker",
      "fleet/rollout",
      "fleet",
      "backups",
      "apps",
      "tables",
      "rekey.ts",
      "collector",
      "remote",
      "card",
      "commands",
    ],
    folders: ["server", "cli/*", "protocol", "core/*", "platform"],
    packages: ["*"],
  },
};

const IMPORT = /^(?:import\b|export [^=\n]*\bfrom |\} from )[^"\n]*"([^"\n]+)"|\bimport\(\s*"([^"\n]+)"/gm;
/** Packages that only one file may import. Everything else uses that file. */
const WRAPPED = {
  "cbor-x/decode": "platform/encoding/codec.ts",
  "cbor-x/encode": "platform/encoding/codec.ts",
  "string-width": "platform/text/text-table.ts",
};
/** Packages that every folder may import, unless it may import no packages at all. */
const COMMON = ["lru-cache"];

const ERROR_TABLE = readFileSync("agent/platform/errors.ts", "utf8").split("const PUBLIC_ERRORS = {")[1];
const ERROR_CODES = new Set(Array.from(ERROR_TABLE.matchAll(/^ {2}"?([a-z-]+)"?: /gm), ([, code]) => code));
/** An array of two or more words, or a call that ends with four or more. A `catch` may name up to three codes that it handles. */
const WORD_LIST = /\[\s*(?:"[a-z-]+",?\s*){2,}\]|(?:"[a-z-]+",?\s*){4,}\)/g;

/** A part that manages its own lifetime: a timer in a field, a stopped flag, a stored unsubscribe function, or a `stop` method. */
const OWN_LIFETIME =
  /^ {2}(?:readonly )?(?:#\w+: .*\bTimer\b|#(?:isStopped|stopping|stop[A-Z]\w*)\b(?!\()|#closing = |(?:async )?stop\(\).*\{$)/m;
/** These files and folders do without a `Scope`, for the reason given. */
const WITHOUT_SCOPE = {
  "core/api/routes/watch-handler.ts": "ending the watches is the first step of the server's cleanup",
  "core/bus/broker/client-limiter.ts": "its timer belongs to one connection",
  "services/kubernetes/node/kube-client.ts": "it is a connection pool, which closes like a socket",
};

/** A hand-made retry loop: a pause for a retry interval or a backoff. */
const OWN_RETRY = /\bpause(?:AtMost)?\(.*(?:RETRY|retryMs|backoff)/;
/** These files do without `retry`, for the reason given. */
const WITHOUT_RETRY = {
  "platform/async/retry.ts": "it is the implementation",
  "services/failover/failover.ts": "one loop renews on schedule, retries, and can be woken",
  "privileged/installer/installer.ts": "its loop runs the steps, and pauses only before repeating one",
  "services/fleet/data/data-sender.ts": "a receipt or a reconnect ends its pause",
  "core/datastore/client/change-feed.ts": "its loop waits for changes, and pauses only after a failed read",
  "core/datastore/client/remote-datastore.ts": "it pauses only after every node has failed",
  "core/replica/snapshot/snapshot-manager.ts":
    "it must end in the same tick as its last check, or lose a new request",
  "core/store/worker/worker-supervisor.ts": "it pauses only while the disk is full",
};

/** Only these files start a program without `runProgram`, for the reason given. */
const WITH_CHILD_PROCESS = {
  "platform/process/run-program.ts": "it is the implementation",
  "privileged/kubernetes-host/helm/private-network.ts": "its child hands over a socket",
  "cli/commands/kubernetes.ts": "the program takes over the terminal",
  "cli/dev/dev-kubernetes.ts":
    "its relays keep running, and a cable must be pulled in the same tick as a kill",
  "cli/dev/dev-node.ts": "it supervises an agent",
  "privileged/installer/hooks.ts": "it supervises a process group, which writes to the installer's own log",
  "privileged/kubernetes-host/supervisor.ts": "it supervises the programs of Kubernetes",
  "privileged/kubernetes-host/volumes/freezer.ts": "its guard must outlive this process",
  "server/gate/main.ts": "it supervises the broker",
};

/** The names through which a file gets at a command line. A `Command` receives one in its `run`. */
const RAW_ARGUMENTS =
  /^import [^;]*\b(ParsedArguments|parseArguments|Command|CommandGroup)\b[^;]*\/command\.ts";/m;
/** Only these files and folders know raw arguments, for the reason given. All others take a typed request. */
const WITH_ARGUMENTS = {
  "main.ts": "it parses the command line",
  "commands.ts": "it lists the commands",
  "cli/help-text.ts": "it describes the commands",
  "cli/commands/": "these are the commands",
  "desk/commands/": "these are the commands",
  "cli/dev/dev.ts": "it is a command",
  "cli/doctor/doctor.ts": "it is a command",
  "cli/doctor/print-results.ts": "it prints what that command finds, as --json and --site ask",
  "cli/doctor/box.ts":
    "it parses that command's flags as an agent would, and reports their errors as findings",
  "cli/agent-settings.ts": "it parses the settings' flags",
  "cli/api-flags.ts": "it parses --api",
  "cli/cluster-apis.ts": "it chooses the default of --api",
  "cli/operator-keys.ts": "it parses --data",
  "cli/confirm.ts": "it parses --yes",
  "cli/device-flags.ts": "it parses the flags of a device's token",
  "cli/duration-flag.ts": "it parses durations",
  "cli/tables/csv-flags.ts": "it parses the flags of a CSV file",
};

/** The names that read a private key, or sign with one. */
const SIGNING = /\b(?:sign[A-Z]\w*|parseSigningKey|parseSealingKeys|keyFlag)(?=\()/;
/** A server verifies, and has no key that the sites obey. Only this file of `server/` reads a key, which is the collector's own. */
const WITH_OWN_KEY = "server/fleet/secret-files.ts";

const faults = [];
/** What each file imports, apart from packages. */
const imports = new Map();
const files = readdirSync("agent", { recursive: true })
  .map((file) => file.replaceAll("\\", "/"))
  .filter((file) => file.endsWith(".ts") && !file.startsWith("dashboard/"));
for (const file of files) {
  const source = readFileSync(join("agent", file), "utf8");
  for (const codes of errorListsIn(source))
    faults.push(
      `agent/${file} lists the error codes ${codes.join(", ")}: use a trait in platform/errors.ts.`,
    );
  const ownLifetime = OWN_LIFETIME.exec(source)?.[0].trim();
  if (ownLifetime && !Object.keys(WITHOUT_SCOPE).some((path) => file.startsWith(path)))
    faults.push(`agent/${file} has \`${ownLifetime}\`: take a Scope, see platform/async/scope.ts.`);
  if (OWN_RETRY.test(source) && !(file in WITHOUT_RETRY))
    faults.push(`agent/${file} retries by hand: use retry() from platform/async/retry.ts, or Scope.every().`);
  if (source.includes('"node:child_process"') && !(file in WITH_CHILD_PROCESS))
    faults.push(`agent/${file} starts a program by hand: use platform/process/run-program.ts.`);
  const [, rawName] = RAW_ARGUMENTS.exec(source) ?? [];
  if (rawName && !Object.keys(WITH_ARGUMENTS).some((path) => file.startsWith(path)))
    faults.push(`agent/${file} imports ${rawName}: parse the flags in commands/, and pass a typed request.`);
  const [signing] = SIGNING.exec(source) ?? [];
  if (signing && file.startsWith("server/") && file !== WITH_OWN_KEY)
    faults.push(`agent/${file} calls ${signing}: a server has no signing key, so this belongs in desk/.`);
  // These files wire the folders together.
  if (LEVELS.includes(file)) continue;
  const home = folderOf(file);
  if (home === undefined) {
    faults.push(`agent/${file} is in no folder that test/lint/structure.mjs knows.`);
    continue;
  }
  for (const [, stated, loaded] of source.matchAll(IMPORT)) {
    const name = stated ?? loaded;
    const target = name.startsWith(".") ? normalize(join(dirname(file), name)).replaceAll("\\", "/") : null;
    if (target !== null) imports.getOrInsert(file, []).push(target);
    const isAllowed = target === null ? mayUse(home, file, name) : mayImport(home, file, target);
    if (!isAllowed)
      faults.push(`agent/${file} may not import ${target ?? name}: see test/lint/structure.mjs.`);
  }
}
// The desk may go this way, because it shares commands with a box's own command line.
for (const file of files.filter((each) => each.startsWith("server/")))
  for (const target of imports.get(file)?.filter((each) => each.startsWith("cli/")) ?? []) {
    const reached = findSiteCode(target);
    if (reached)
      faults.push(`agent/${file} reaches ${reached} through ${target}: move what they share to protocol/.`);
  }
for (const fault of faults) console.error(fault);
process.exitCode = faults.length > 0 ? 1 : 0;

/** Returns a file of a site's services that `start` imports, directly or not. */
function findSiteCode(start) {
  const reached = new Set([start]);
  for (const file of reached) {
    if (/^(?:services|privileged)\//.test(file)) return file;
    for (const target of imports.get(file) ?? []) reached.add(target);
  }
  return null;
}

function errorListsIn(source) {
  const lists = Array.from(source.matchAll(WORD_LIST), ([list]) => list.match(/[a-z-]+/g));
  return lists.filter((words) => words.every((word) => ERROR_CODES.has(word)));
}

/** The longest matching folder: `core/security/keys` wins over `core/security`. */
function folderOf(file) {
  const names = Object.keys(FOLDERS).filter((folder) => file.startsWith(`${folder}/`));
  return names.sort((a, b) => b.length - a.length)[0];
}

function mayUse(home, file, name) {
  if (name in WRAPPED) return WRAPPED[name] === file;
  const { packages = [] } = FOLDERS[home];
  if (COMMON.includes(name)) return packages.length > 0;
  return packages.some((pattern) => matches(pattern, name));
}

function matches(pattern, name) {
  return pattern === name || (pattern.endsWith("*") && name.startsWith(pattern.slice(0, -1)));
}

function mayImport(home, file, target) {
  const level = (path) => LEVELS.indexOf(path.split("/")[0]);
  if (level(target) < 0 || level(target) > level(file)) return false;
  const { folders = [], layers = ["."] } = FOLDERS[home];
  if (folderOf(target) !== home)
    return folders.some((one) => matches(one, target) || one === folderOf(target));
  const place = (path) => {
    const inside = path.slice(home.length + 1);
    const named = layers.findIndex((layer) => inside === layer || inside.startsWith(`${layer}/`));
    return named >= 0 || inside.includes("/") ? named : layers.indexOf(".");
  };
  return place(target) >= 0 && place(target) <= place(file);
}
