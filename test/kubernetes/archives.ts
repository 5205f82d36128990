import { execFileSync } from "node:child_process";
import { mkdirSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

export const MAKE_DEB = fileURLToPath(new URL("../../../systemd/make-kubernetes-deb.mjs", import.meta.url));
const SERVER = [
  "kube-apiserver",
  "kube-controller-manager",
  "kube-scheduler",
  "kube-proxy",
  "kubelet",
  "kubectl",
];

/**
 * Writes archives with upstream's layout into `directory`, because the real ones cannot be downloaded here. `pathOf` returns the
 * path of each program. Returns the checksum list.
 */
export function writeArchives(
  directory: string,
  arch: string,
  version: string,
  pathOf: (name: string) => string,
): string {
  const unpacked = join(directory, arch);
  const bin = join(unpacked, "kubernetes/server/bin");
  for (const path of [bin, join(unpacked, "kubernetes/LICENSES")]) mkdirSync(path, { recursive: true });
  for (const name of SERVER) symlinkSync(pathOf(name), join(bin, name));
  symlinkSync(pathOf("coredns"), join(unpacked, "coredns"));
  writeFileSync(join(bin, "kube-apiserver.docker_tag"), `${version}\n`);
  const pack = (name: string, content: string, sum: string): string => {
    const flags = ["--dereference", "--hard-dereference", "--use-compress-program=gzip -1"];
    execFileSync("tar", [...flags, "-cf", name, "-C", unpacked, content], { cwd: directory });
    return execFileSync(sum, [name], { cwd: directory, encoding: "utf8" });
  };
  return (
    pack(`kubernetes-server-linux-${arch}.tar.gz`, "kubernetes", "sha512sum") +
    pack(`coredns_1.0.0_linux_${arch}.tgz`, "coredns", "sha256sum")
  );
}
