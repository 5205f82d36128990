import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { chmod, copyFile, mkdir, mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { promisify } from "node:util";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import { logPath } from "../../harness/logs.ts";
import { needPrograms } from "../../harness/programs.ts";
import { until } from "../../harness/until.ts";
import { type VirtualHost, VirtualNetwork } from "../network/virtual-network.ts";
import { baseOf, type DebianRelease, makeBase } from "./debian-base.ts";
import { OwnCgroup } from "./own-cgroup.ts";

const run = promisify(execFile);
const SUBNET = "10.77.0";
const DISK_BYTES = 512 * 1024 * 1024;
const DEADLINE_MS = 120_000;
/** The exit code with which systemd-nspawn asks its caller to restart it (systemd's EXIT_FORCE_RESTART). */
const REBOOT_EXIT_CODE = 133;
/** Root's PATH on Debian. */
const PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const OUTPUT_BYTES_MAX = 16 * 1024 * 1024;
/** What `server/install.sh` installs. A host has no Internet access, so a test must download them first. */
export const SERVER_PACKAGES = ["mosquitto", "nginx", "docker-registry", "victoria-metrics", "restic"];
/** The fence adds the site address, which a container may not do by default. */
const FOR_AGENTS = ["--capability=CAP_NET_ADMIN", "--boot"];
/**
 * Grants what a real box has but a container lacks. The final script runs before systemd, because the cgroup v1 controllers are
 * mounted read-only. A read-only /sys tells systemd that there is no udev to wait for.
 */
const FOR_CONTAINERS = [
  "--capability=all",
  "--system-call-filter=@keyring bpf",
  "--bind=/dev/kmsg",
  "sh",
  "-ec",
  'for each in $(findmnt -nl -t cgroup -o TARGET); do mount -o remount,bind,rw "$each"; done; mount -o remount,bind,ro /sys; exec /sbin/init',
];

/** The operating system of a host. */
export interface HostSystem {
  /** The directory with its root file system, which stays unchanged. */
  readonly base: string;
  readonly runsContainers: boolean;
  /** Mounts further disks below `root`, before the first boot. Their contents go into `directory`. */
  prepare(root: string, directory: string, name: string): Promise<void>;
}

/** Resolves with a minimal Debian. */
export async function debian(release: DebianRelease): Promise<HostSystem> {
  await makeBase(release);
  const runsContainers = release !== "trixie" && release !== "trixie+nodejs";
  const prepare: HostSystem["prepare"] = async (root, directory, name) => {
    // The data gets its own disk, so that a test can fill it.
    const data = join(root, "var/lib/private");
    await mkdir(data, { recursive: true, mode: 0o700 });
    if (!runsContainers)
      await run("mount", ["-t", "tmpfs", "tmpfs", "-o", `size=${DISK_BYTES},mode=700`, data]);
    else {
      // The package trivet-kubernetes gives the agent the reserved blocks of ext4.
      await mountNewDisk(join(directory, "data"), "1G", data);
      await chmod(data, 0o700);
      // containerd's overlays cannot be on top of another overlay.
      const disk = join(directory, "disk");
      const state = join(root, "var/lib/trivet-kubernetes");
      for (const path of [disk, state]) await mkdir(path, { mode: 0o700 });
      await run("mount", ["--bind", disk, state]);
    }
    await writeFile(join(root, "etc/machine-id"), "");
    await writeFile(join(root, "etc/hostname"), name);
  };
  return { base: baseOf(release), runsContainers, prepare };
}

/** Creates an ext4 file system in the file `image`, and mounts it. */
export async function mountNewDisk(image: string, size: string, at: string): Promise<void> {
  await run("mkfs.ext4", ["-q", image, size]);
  await run("mount", ["--mkdir", "-o", "loop", image, at]);
}

/** Debian machines on one network, each with its own systemd. They are systemd-nspawn containers whose disks are overlays on one base. */
export class DebianHosts {
  readonly network: VirtualNetwork;
  readonly hosts: readonly DebianHost[];
  readonly #directory: string;

  static async boot(count: number, release: DebianRelease): Promise<DebianHosts> {
    const created = await DebianHosts.create(Array(count).fill(await debian(release)));
    await Promise.all(created.hosts.map((host) => host.boot()));
    return created;
  }

  /** Creates one host for each system. They are off. `subnet` is the first three octets of their addresses. */
  static async create(systems: readonly HostSystem[], subnet = SUBNET): Promise<DebianHosts> {
    needPrograms("systemd-nspawn", "nsenter", "dpkg-deb");
    const directory = await mkdtemp(join(tmpdir(), "trivet-hosts-"));
    const created = new DebianHosts(directory, await VirtualNetwork.create(systems.length, subnet), systems);
    for (const host of created.hosts) await host.mount();
    return created;
  }

  private constructor(directory: string, network: VirtualNetwork, systems: readonly HostSystem[]) {
    this.#directory = directory;
    this.network = network;
    this.hosts = network.hosts.map(
      (host, nth) =>
        new DebianHost(
          join(directory, `shop-${nth + 1}`),
          `shop-${nth + 1}`,
          host,
          systems[nth] as HostSystem,
        ),
    );
  }

  async end(): Promise<void> {
    await Promise.all(this.hosts.map((host) => host.scrap()));
    await this.network.remove();
    await rm(this.#directory, { recursive: true });
  }
}

export class DebianHost {
  readonly name: string;
  readonly place: VirtualHost;
  readonly #directory: string;
  readonly #system: HostSystem;
  readonly #cgroup: OwnCgroup;
  #machine: ChildProcess | null = null;
  #isMounted = false;

  constructor(directory: string, name: string, place: VirtualHost, system: HostSystem) {
    this.#directory = directory;
    this.name = name;
    this.place = place;
    this.#system = system;
    this.#cgroup = new OwnCgroup(basename(place.namespace), this.#system.runsContainers);
  }

  /** Boots the host. Resolves once systemd is up. */
  async boot(): Promise<void> {
    this.#switchOn();
    await until(`${this.name} has booted`, DEADLINE_MS, async () => {
      const state = await this.run("systemctl", "is-system-running").catch(
        (error: { stdout?: string }) => error.stdout,
      );
      return /running|degraded/.test(state ?? "") ? true : null;
    });
  }

  #switchOn(): void {
    const [program = "", ...args] = [
      ...KILL_WITH_PARENT,
      ...this.#cgroup.enter,
      "systemd-nspawn",
      "--quiet",
      "--register=no",
      "--keep-unit",
      "--console=pipe",
      "--directory",
      this.#root,
      "--hostname",
      this.name,
      "--resolv-conf=off",
      `--network-namespace-path=${this.place.namespace}`,
      ...(this.#system.runsContainers ? FOR_CONTAINERS : FOR_AGENTS),
    ];
    const env = {
      ...process.env,
      ...(this.#system.runsContainers && { SYSTEMD_NSPAWN_API_VFS_WRITABLE: "1" }),
    };
    const machine = spawn(program, args, { stdio: "ignore", env });
    this.#machine = machine;
    machine.once("exit", (code) => {
      if (code === REBOOT_EXIT_CODE && this.#machine === machine) this.#switchOn();
    });
  }

  /** Runs a command on the host, as root. Rejects if it fails. */
  async run(...command: readonly string[]): Promise<string> {
    const init = await this.#initOf(this.#machine);
    const namespaces = ["--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup"];
    const options = { maxBuffer: OUTPUT_BYTES_MAX, env: { PATH } };
    // Do not let nsenter fork the command: it would stop forever if systemd stops that command for a reboot.
    const started = ["--no-fork", "sh", "-c", '"$@"; exit', "sh", ...command];
    const { stdout } = await run("nsenter", ["--target", init, ...namespaces, ...started], options);
    return stdout;
  }

  /** Downloads packages into the host's apt cache through this machine's network, because the host cannot reach a mirror. */
  async download(...packages: readonly string[]): Promise<void> {
    await copyFile("/etc/resolv.conf", join(this.#root, "etc/resolv.conf"));
    const script = 'apt-get update -qq && apt-get install -qq --download-only --no-install-recommends "$@"';
    await run("chroot", [this.#root, "sh", "-c", script, "sh", ...packages], { env: { PATH } });
  }

  /** The path on this machine of the host's file `path`. */
  pathOf(path: string): string {
    return join(this.#root, path);
  }

  /** Copies a file from this machine to `path` on the host. */
  async put(file: string, path: string): Promise<void> {
    await copyFile(file, join(this.#root, path));
  }

  /** Copies Debian packages into the host's `/root`, and installs them together. */
  async install(...packages: readonly string[]): Promise<void> {
    for (const path of packages) await this.put(path, `root/${basename(path)}`);
    const copies = packages.map((path) => `/root/${basename(path)}`);
    await this.run("apt-get", "install", "--yes", "--no-install-recommends", ...copies);
  }

  async write(path: string, text: string): Promise<void> {
    await mkdir(join(this.#root, path, ".."), { recursive: true });
    await writeFile(join(this.#root, path), text, { mode: 0o600 });
  }

  /** Puts the agent's data into a directory of this machine. To be called while the host is off. */
  async useDataDisk(path: string): Promise<void> {
    await chmod(path, 0o700);
    await run("mount", ["--bind", path, join(this.#root, "var/lib/private")]);
  }

  /** Cuts the power. */
  async kill(): Promise<void> {
    const machine = this.#machine;
    this.#machine = null;
    if (machine === null || machine.exitCode !== null || machine.signalCode !== null) return;
    const closed = once(machine, "close");
    // Killing the init process kills all others (pid_namespaces(7)). Killing systemd-nspawn might leave its children running.
    process.kill(Number(await this.#initOf(machine)), "SIGKILL");
    await closed;
  }

  async shutDown(): Promise<void> {
    const machine = this.#machine;
    if (machine === null) return;
    const closed = once(machine, "close", { signal: AbortSignal.timeout(DEADLINE_MS) });
    await this.run("systemctl", "poweroff", "--no-block");
    await closed;
    this.#machine = null;
  }

  /** Kills the host and deletes its files. */
  async scrap(): Promise<void> {
    await this.kill();
    if (!this.#isMounted) return;
    // A host that never booted has no journal.
    const journal = existsSync(this.pathOf("data")) ? "/data/var/log/journal" : "/var/log/journal";
    const save = `chroot "$0" journalctl --directory ${journal} > "$1" 2>&1 || true`;
    await run("sh", ["-c", save, this.#root, logPath(`${basename(this.place.namespace)}.log`)]);
    await run("umount", ["--recursive", this.#root]);
    await this.#cgroup.remove();
  }

  get #root(): string {
    return join(this.#directory, "root");
  }

  /** Mounts the host's disks. `DebianHosts` calls this once. */
  async mount(): Promise<void> {
    const [upper, work] = ["upper", "work"].map((name) => join(this.#directory, name));
    for (const path of [upper, work, this.#root]) await mkdir(path ?? "", { recursive: true });
    const layers = `lowerdir=${this.#system.base},upperdir=${upper},workdir=${work}`;
    await this.#cgroup.create();
    await run("mount", ["-t", "overlay", "overlay", "-o", layers, this.#root]);
    this.#isMounted = true;
    await this.#system.prepare(this.#root, this.#directory, this.name);
  }

  /** The PID of the container's init process. */
  async #initOf(machine: ChildProcess | null): Promise<string> {
    const pid = machine?.pid;
    const children = await readFile(`/proc/${pid}/task/${pid}/children`, "latin1");
    const [init = ""] = children.trim().split(" ");
    if (init === "") throw new Error(`${this.name} is off`);
    return init;
  }
}
