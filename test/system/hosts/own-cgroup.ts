import { execFile } from "node:child_process";
import { existsSync, readdirSync } from "node:fs";
import { mkdir, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";

const ROOT = "/sys/fs/cgroup";

/**
 * A cgroup for all processes of one host. If hosts shared one, each systemd would find foreign processes in its services and be
 * unable to stop them.
 */
export class OwnCgroup {
  readonly #directories: readonly string[];

  /**
   * With `hasControllers`, creates the cgroup in all hierarchies, as containers on the host need. Otherwise only in those that
   * systemd uses to track processes (cgroups(7)).
   */
  constructor(name: string, hasControllers: boolean) {
    const beside = hasControllers ? readdirSync(ROOT) : ["systemd", "unified"];
    const roots = existsSync(join(ROOT, "cgroup.procs")) ? [ROOT] : beside.map((each) => join(ROOT, each));
    const hierarchies = roots.filter((root) => existsSync(join(root, "cgroup.procs")));
    this.#directories = hierarchies.map((root) => join(root, name));
  }

  async create(): Promise<void> {
    for (const directory of this.#directories) {
      await mkdir(directory, { recursive: true });
      // A v1 cpuset accepts no process until these are set.
      for (const file of directory.includes("/cpuset/") ? ["cpuset.cpus", "cpuset.mems"] : [])
        await writeFile(join(directory, file), await readFile(join(directory, "..", file)));
    }
  }

  /** The command prefix that runs a program in the cgroup. */
  get enter(): readonly string[] {
    const moves = this.#directories.map((directory) => `echo $$ > ${directory}/cgroup.procs`);
    return ["sh", "-ec", `${moves.join("\n")}\nexec "$@"`, "sh"];
  }

  /** To be called when no process is left there. */
  async remove(): Promise<void> {
    await promisify(execFile)("find", [...this.#directories, "-depth", "-type", "d", "-delete"]);
  }
}
