import { execFile } from "node:child_process";
import {
  cpSync,
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  renameSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { promisify } from "node:util";
import { t } from "tap";
import { BUNDLE } from "../../harness/bundle.ts";
import { needPrograms, pathOf } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import { CACHE } from "../hosts/debian-base.ts";
import { VirtualNetwork } from "../network/virtual-network.ts";
import { buildRelease } from "../release.ts";
import { BUSYBOX, writeBusyboxImage } from "./images.ts";
import { eventually, stepsOf } from "./shop.ts";

needPrograms("podman", "runc", "mmdebstrap", "kubectl", "curl");

const run = promisify(execFile);

const BASE = join(CACHE, "trixie-minbase.tar");
const PAGE = readFileSync(projectPath("docs/kubernetes.md"), "utf8");
const [START = "", RUN_IMAGE = "", DELETE = ""] = Array.from(
  PAGE.matchAll(/^```sh container\n(.*?)^```$/gms),
  ([, block]) => block,
);
const THREE_READY = /(?:node-\d +Ready.*\n){3}/;
const KUBECTL = "kubectl --kubeconfig kubeconfig";

/** Podman's default limits need CAP_SYS_RESOURCE, which a test machine may lack. */
const PODMAN_SETTINGS = `[containers]
default_ulimits = ["nofile=16384:16384", "nproc=16384:16384"]
[engine]
runtime = "runc"
`;

/** Returns shell functions for the user's programs. Podman plays Docker, and keeps everything in `directory`. */
function definePrograms(directory: string): string {
  writeFileSync(join(directory, "containers.conf"), PODMAN_SETTINGS);
  const podman = `podman --root ${directory}/storage --runroot ${directory}/run --tmpdir ${directory}/tmp`;
  return `export CONTAINERS_CONF=${directory}/containers.conf
docker() {
  # Only a build leaves the test's network, because apt needs a mirror.
  if [ "$1" = build ]; then nsenter --target ${process.pid} --net ${podman} "$@" --quiet --network host; else ${podman} "$@"; fi
}
kubectl() { ${pathOf("kubectl")} --cache-dir ${directory}/cache "$@"; }
trivet() { ${process.execPath} ${BUNDLE} "$@"; }
`;
}

/** Creates the stand-in for Debian's image if it is missing. It has no extra packages, so the Containerfile must install all that it needs. */
async function makeBase(): Promise<void> {
  if (existsSync(BASE)) return;
  mkdirSync(dirname(BASE), { recursive: true });
  const unfinished = `${BASE}.unfinished`;
  await run("unshare", [
    "--mount",
    "mmdebstrap",
    "--quiet",
    "--variant=minbase",
    "--format=tar",
    "trixie",
    unfinished,
  ]);
  renameSync(unfinished, BASE);
}

async function copyRelease(directory: string): Promise<string> {
  const release = join(directory, "release");
  cpSync(await buildRelease(), release, { recursive: true, filter: (path) => !/\.(?:img|tvt)$/.test(path) });
  // apt would reject these, so the build fails if it picks one.
  for (const name of ["trivet-kubernetes_1_riscv64.deb", "trivet-node_1_riscv64.deb"])
    writeFileSync(join(release, name), "");
  return release;
}

t.test("the container's flags reject wrong usage", async (t) => {
  const trivet = (...args: string[]) => run(process.execPath, [BUNDLE, ...args]);
  await t.rejects(trivet("dev", "--publish"), { code: 2, stderr: /--publish needs --kubernetes/ });
  await t.rejects(trivet("kubeconfig", "--server", "localhost:6443"), { code: 2, stderr: /must be a URL/ });
});

t.test("the container, with the commands of docs/kubernetes.md", async (t) => {
  // The published ports and Podman's bridge stay off this machine's own network.
  const network = await VirtualNetwork.create(1, "192.168.9");
  const directory = mkdtempSync(join(tmpdir(), "trivet-container-"));
  const programs = definePrograms(directory);
  const [cwd] = await Promise.all([copyRelease(directory), makeBase()]);
  const enter = `--net=${network.hosts[0]?.namespace}`;
  const sh = async (script: string): Promise<string> =>
    (await run("nsenter", [enter, "sh", "-ec", programs + script], { cwd })).stdout;
  t.teardown(async () => {
    await sh("docker rm --all --force");
    await network.remove();
    rmSync(directory, { recursive: true });
  });
  const step = stepsOf(t);
  const podServes = (): Promise<string> =>
    eventually("the pod serves", () =>
      sh(`${KUBECTL} get --raw /api/v1/namespaces/default/services/web:80/proxy/version`),
    );
  await sh(`docker import ${BASE} debian:13-slim`);

  await step("kubectl on the host lists three ready nodes", async (t) => {
    t.match(await sh(START), THREE_READY);
  });

  await step("the dashboard and SQL are on the host's loopback, and on no other address", async (t) => {
    t.match(await sh("curl --fail http://127.0.0.1:4001"), "<title>");
    await sh(`trivet sql "CREATE TABLE sale (cents); INSERT INTO sale VALUES (250)"`);
    t.match(await sh(`trivet sql --api http://127.0.0.1:4003 "SELECT cents FROM sale"`), "250");
    for (const port of [4001, 6443])
      await t.rejects(
        sh(`curl http://${network.hosts[0]?.address}:${port}`),
        { code: 7 },
        `port ${port} is refused`,
      );
  });

  await step("a local image runs as a pod", async (t) => {
    writeBusyboxImage(join(directory, "busybox.tar"), BUSYBOX, "first");
    await sh(`docker load -i ${directory}/busybox.tar
      printf 'FROM ${BUSYBOX}\\nCMD ["httpd", "-f"]' | docker build -t localhost/web:1 -`);
    await sh(RUN_IMAGE);
    await sh(`${KUBECTL} expose deployment web --port 80`);
    t.equal(await podServes(), "first");
    t.match(await sh(`${KUBECTL} exec deployment/web -- hostname`), /^web-/);
  });

  await step("it stops cleanly, and comes back with its data and the same kubeconfig", async (t) => {
    await sh("docker stop --time 60 shop");
    t.equal(await sh("docker wait shop"), "0\n");
    await sh("docker start shop");
    t.equal(await podServes(), "first");
    t.match(await sh(`trivet sql "SELECT cents FROM sale"`), "250");
  });

  await step("it also comes back after a kill", async (t) => {
    await sh("docker kill shop; docker wait shop; docker start shop");
    t.equal(await podServes(), "first");
  });

  await step("nothing is left after the last commands", async (t) => {
    await sh(DELETE);
    t.equal(await sh("docker ps --all --quiet; docker volume ls --quiet"), "");
  });
});
