import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import { mkdir, mkdtempDisposable, rename } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { projectPath } from "../../harness/project.ts";
import { CACHE } from "../hosts/debian-base.ts";

const COMMIT = "fe4f2127";
const BUILD = `git -C "$1" archive ${COMMIT} | tar --extract; npm ci; npm run deb`;

/** Builds Trivet 0.1.0 from its commit, unless an earlier run has. Resolves with the paths of its program and of its Debian package. */
export async function buildReleased(): Promise<{ readonly bundle: string; readonly deb: string }> {
  const dist = join(CACHE, `trivet-${COMMIT}`);
  if (!existsSync(dist)) {
    await mkdir(CACHE, { recursive: true });
    await using checkout = await mkdtempDisposable(`${dist}-`);
    await promisify(execFile)("sh", ["-ec", BUILD, "sh", projectPath()], { cwd: checkout.path });
    await rename(join(checkout.path, "dist"), dist);
  }
  return { bundle: join(dist, "trivet.mjs"), deb: join(dist, "trivet_0.1.0_all.deb") };
}
