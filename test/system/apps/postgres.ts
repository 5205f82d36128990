import { execFile, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { cpSync, mkdirSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { chmod, mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import type { Backup } from "../../../agent/protocol/backups/backup.ts";
import { repositoriesOf } from "../../../agent/protocol/backups/repository.ts";
import { parseEnrolment } from "../../../agent/protocol/documents/enrolment.ts";
import type { Office } from "../../harness/fleet/desk.ts";
import { POSTGRES_BIN } from "../../harness/postgres.ts";
import { addBusybox, writeImage } from "../kubernetes/images.ts";
import { type Box, eventually } from "../kubernetes/shop.ts";
import { listOf, workloadOf } from "../kubernetes/workloads.ts";
import { QUICKLY } from "./scene.ts";

/** Debian's PostgreSQL as an app, with pgbench as its till. */

const run = promisify(execFile);
const IMAGE = "shop.example/postgres:1";
const USER = 999;
const PSQL = ["psql", "--username=postgres", "--tuples-only", "--no-align", "--command"];
/** Each of pgbench's transactions adds the same amount to all four sums. */
const BOOKS = `SELECT count(*), coalesce(sum(delta), 0), (SELECT sum(abalance) FROM pgbench_accounts),
  (SELECT sum(tbalance) FROM pgbench_tellers), (SELECT sum(bbalance) FROM pgbench_branches) FROM pgbench_history`;

export function writePostgresImage(file: string): void {
  writeImage(file, IMAGE, (root) => {
    addBusybox(root);
    const copy = (path: string) => cpSync(path, join(root, path), { recursive: true, dereference: true });
    const programs = ["postgres", "initdb", "psql", "pgbench"].map((name) => join(POSTGRES_BIN, name));
    const modules = ["plpgsql.so", "dict_snowball.so"].map((name) => join(POSTGRES_BIN, "../lib", name));
    const libraries = execFileSync("ldd", programs, { encoding: "utf8" }).match(/\/\S+(?= \()/g) ?? [];
    const shared = [join(POSTGRES_BIN.replace("/lib/", "/share/"), ".."), "/usr/share/zoneinfo/UTC"];
    for (const path of new Set([...programs, ...modules, ...libraries, ...shared])) copy(path);
    mkdirSync(join(root, "etc"), { recursive: true });
    writeFileSync(join(root, "etc/passwd"), `postgres:x:${USER}:${USER}::/:/bin/sh\n`);
  });
}

interface Wanted {
  readonly kind: "StatefulSet" | "Deployment";
  /** The box that the pod prefers. */
  readonly box: string;
  readonly annotations?: Readonly<Record<string, string>>;
  /** pgbench's scale factor. Each step adds 100,000 accounts and 15 MB. */
  readonly scale?: number;
}

/** Deploys the app `name`, and resolves with its claim once pgbench's tables exist. The desk must have the image as `postgres.tar`. */
export async function deployPostgres(office: Office, name: string, wanted: Wanted): Promise<string> {
  const { kind, box, annotations = {}, scale = 2 } = wanted;
  const script = `
    set -e
    [ -d $PGDATA ] || { initdb --no-sync --no-locale --auth=trust $PGDATA.new; mv $PGDATA.new $PGDATA; isNew=1; }
    [ ! $isNew ] || (until pgbench --initialize --quiet --scale=${scale}; do sleep 1; done; touch /data/ready) &
    exec postgres -c cluster_name=${name} -c jit=off -c unix_socket_directories=/data -c lc_messages=C`;
  const env = { PATH: `${POSTGRES_BIN}:/bin`, PGDATA: "/data/postgres", PGHOST: "/data" };
  const container = {
    name: "postgres",
    image: IMAGE,
    command: ["/bin/sh", "-c", script],
    env: Object.entries(env).map(([variable, value]) => ({ name: variable, value })),
    volumeMounts: [{ name: "data", mountPath: "/data" }],
    readinessProbe: {
      exec: { command: ["sh", "-c", "[ -f /data/ready ] && psql -c ''"] },
      periodSeconds: 2,
      timeoutSeconds: 20,
    },
  };
  const there = { matchExpressions: [{ key: "kubernetes.io/hostname", operator: "In", values: [box] }] };
  const pod = {
    containers: [container],
    terminationGracePeriodSeconds: 2,
    securityContext: { runAsUser: USER, runAsGroup: USER },
    affinity: {
      nodeAffinity: { preferredDuringSchedulingIgnoredDuringExecution: [{ weight: 100, preference: there }] },
    },
  };
  const spec = { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "1Gi" } } };
  const claim = {
    apiVersion: "v1",
    kind: "PersistentVolumeClaim",
    metadata: { name: "data", annotations },
    spec,
  };
  const volumes = [{ name: "data", persistentVolumeClaim: { claimName: "data" } }];
  const objects =
    kind === "StatefulSet"
      ? [workloadOf(kind, name, pod, { volumeClaimTemplates: [claim] })]
      : [claim, workloadOf(kind, name, { ...pod, volumes })];
  await office.write({ [`${name}.json`]: listOf(...objects) });
  await office.run(`app deploy ${name}.json postgres.tar`, ...QUICKLY);
  return `${name}/${kind === "StatefulSet" ? `data-${name}-0` : "data"}`;
}

/** Resolves with the name and the box of the app's pod, once it is ready on a box that `isWanted`. */
export function untilReady(via: Box, app: string, isWanted = (_box: string) => true) {
  return eventually(`${app} is ready`, async () => {
    const shown = await via.kubectl(`get pods --namespace=${app} --no-headers --output=wide`);
    const [, pod = "", box = ""] = /^(\S+) +1\/1 +Running .* (shop-\d+) /m.exec(shown) ?? [];
    if (pod !== "" && isWanted(box)) return { pod, box };
    throw new Error(shown);
  });
}

/** Runs a command in the app's pod. */
export async function inPod(via: Box, app: string, ...command: readonly string[]): Promise<string> {
  return via.kubectl(`exec --namespace=${app} ${(await untilReady(via, app)).pod} --`, ...command);
}

export function query(via: Box, app: string, sql: string): Promise<string> {
  return inPod(via, app, ...PSQL, sql);
}

/** Starts pgbench in the app's pod. It runs as long as that pod. */
export async function startLoad(via: Box, app: string, perSecond: number): Promise<void> {
  const pgbench = `pgbench --no-vacuum --client=4 --rate=${perSecond} --time=86400`;
  await inPod(via, app, "sh", "-c", `${pgbench} > /dev/null 2>&1 &`);
  await eventually("a sale", async () => (await readBooks(via, app)).sales > 0);
}

export async function readBooks(via: Box, app: string) {
  return parseBooks(await query(via, app, BOOKS));
}

function parseBooks(row: string): { readonly sales: number; readonly isBalanced: boolean } {
  const [sales, ...sums] = row.trim().split("|");
  return { sales: Number(sales), isBalanced: sums.length === 4 && new Set(sums).size === 1 };
}

/** Returns the cgroup of each pod on this machine in which the app's server is running. */
export function findServers(app: string): ReadonlySet<string> {
  const pods = readdirSync("/proc").flatMap((pid) => {
    try {
      if (!readFileSync(`/proc/${pid}/cmdline`, "latin1").startsWith(`postgres\0-c\0cluster_name=${app}\0`))
        return [];
      return /\/pod[0-9a-f-]{36}/.exec(readFileSync(`/proc/${pid}/cgroup`, "latin1"))?.[0] ?? [];
    } catch {
      // The entry is no process, or the process has ended.
      return [];
    }
  });
  return new Set(pods);
}

/** Restores a backup at the desk with plain restic, starts PostgreSQL on it, and checks it. Rejects if `pg_amcheck` finds a fault. */
export async function inspectBackup(office: Office, { id, parts }: Backup) {
  const enrolment = parseEnrolment(await office.read("secrets/0421.site"));
  const [repository] = repositoriesOf({ enrolment, backupTo: null, backupPassword: null, bytesPerS: null });
  const directory = await mkdtemp(join(tmpdir(), "trivet-backup-"));
  try {
    await chmod(directory, 0o777);
    const restic = [
      "restic",
      "--no-cache",
      `--cacert=${office.path("server/ca.crt")}`,
      "restore",
      id,
      `--target=${directory}`,
    ];
    const [program = "", ...args] = [...(office.options.enter ?? []), ...restic];
    const secrets = {
      RESTIC_REPOSITORY: `rest:${repository?.access.url}`,
      RESTIC_PASSWORD: repository?.access.password,
    };
    await run(program, args, { env: { ...process.env, ...secrets } });
    const data = join(directory, parts[0]?.name ?? "", "postgres");
    // The pod's server had the process id 1, which is in use here.
    await rm(join(data, "postmaster.pid"));
    const options = {
      cwd: directory,
      uid: USER,
      gid: USER,
      env: { PATH: POSTGRES_BIN, PGHOST: directory, PGUSER: "postgres" },
    };
    const server = spawn("postgres", ["-D", data, "-k", directory, "-h", "", "-F"], {
      ...options,
      stdio: "ignore",
    });
    const ended = once(server, "exit");
    try {
      const { stdout } = await eventually("PostgreSQL has recovered", () =>
        run("psql", [...PSQL.slice(1), BOOKS], options),
      );
      await run(
        "pg_amcheck",
        ["--install-missing", "--heapallindexed", "--parent-check", "postgres"],
        options,
      );
      return parseBooks(stdout);
    } finally {
      server.kill("SIGQUIT");
      await ended;
    }
  } finally {
    await rm(directory, { recursive: true });
  }
}
