import { execFileSync, spawnSync } from "node:child_process";
import { cpSync, readFileSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { newDirectory } from "../../harness/bundle.ts";
import { projectPath } from "../../harness/project.ts";
import type { Edit } from "../../sim/mutations/mutation.ts";
import { plant } from "../../sim/rewrite-source.ts";

/** A copy of the checkout, in which bugs can be planted. */
export class PlantedTree {
  readonly #directory = newDirectory("planted");

  constructor() {
    const files = execFileSync("git", ["ls-files", "-z"], { cwd: projectPath(), encoding: "utf8" });
    for (const file of files.split("\0").filter(Boolean))
      cpSync(projectPath(file), join(this.#directory, file));
    symlinkSync(projectPath("node_modules"), join(this.#directory, "node_modules"));
  }

  /** Runs `npm test` on one path while the bug is planted, and returns what it prints. */
  test(bug: Edit, path: string): string {
    const file = join(this.#directory, "agent", bug.file);
    const original = readFileSync(file, "utf8");
    writeFileSync(file, plant(original, bug));
    // The copy has to build and test its own bundle.
    const env = { ...process.env, TEST_BUNDLE: undefined, TEST_SEED: undefined };
    const options = { cwd: this.#directory, env, encoding: "utf8", maxBuffer: 2 ** 26 } as const;
    const { stdout, stderr } = spawnSync(process.execPath, ["test/run/main.ts", path], options);
    writeFileSync(file, original);
    return stdout + stderr;
  }
}
