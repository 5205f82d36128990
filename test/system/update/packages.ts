import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { ARCH } from "../../harness/archives.ts";
import { makePackage } from "../../harness/bundle.ts";
import { projectPath } from "../../harness/project.ts";

export const { version: VERSION } = JSON.parse(readFileSync(projectPath("package.json"), "utf8"));

/** Returns a shell command that replaces a box's verify hook with a copy that has other limits, in seconds. */
export function shortenVerify(steadyS: number, deadlineS: number): string {
  return `sed 's/^steady=.*/steady=${steadyS} deadline=${deadlineS}/' /usr/lib/trivet/firmware-hooks/agent-answers |
    install -D -m 755 /dev/stdin /etc/trivet/firmware-hooks/verify/90-agent`;
}

/** Writes the agent's package under another version into `directory`, and returns its file name. `edit` runs in `/usr/lib/trivet`. */
export function repackAgent(directory: string, version: string, edit = ""): string {
  const name = `trivet_${version}_all.deb`;
  const script = `rm -rf tree; dpkg-deb --raw-extract "$1" tree
    sed -i 's/^Version: .*/Version: ${version}/' tree/DEBIAN/control
    (cd tree/usr/lib/trivet; sed -i 's/"${VERSION}"/"${version}"/' *.mjs; ${edit})
    dpkg-deb -Zgzip --build --root-owner-group tree ${name}`;
  execFileSync("sh", ["-ec", script, "sh", makePackage("deb")], { cwd: directory });
  return name;
}

/** Writes the package `node` under another version into `directory`, and returns its path. `edit` runs in its tree. */
export function repackNode(directory: string, node: string, version: string, edit = ""): string {
  const path = join(directory, `trivet-node_${version}_${ARCH}.deb`);
  const script = `rm -rf tree; dpkg-deb --raw-extract "$1" tree
    (cd tree; sed -i 's/^Version: .*/Version: ${version}/' DEBIAN/control; ${edit})
    dpkg-deb -Zzstd -z1 --build --root-owner-group tree "$2"`;
  execFileSync("sh", ["-ec", script, "sh", node, path], { cwd: directory });
  return path;
}
