import { execFile, execFileSync } from "node:child_process";
import { once } from "node:events";
import { createReadStream, mkdirSync, readdirSync, readFileSync, symlinkSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { basename, join } from "node:path";
import { promisify } from "node:util";
import { projectPath } from "../../harness/project.ts";

const SOURCES = JSON.parse(readFileSync(projectPath("configs/kubernetes.json"), "utf8"));
const MAKE_DEB = projectPath("systemd/make-kubernetes-deb.mjs");
const SERVER = [
  "kube-apiserver",
  "kube-controller-manager",
  "kube-scheduler",
  "kube-proxy",
  "kubelet",
  "kubectl",
];

/**
 * Writes archives with upstream's layout and their checksums into `directory`, because the real ones cannot be downloaded here. `pathOf`
 * returns the path of each program.
 */
export function writeArchives(
  directory: string,
  arch: string,
  version: string,
  pathOf: (name: string) => string,
): void {
  const unpacked = join(directory, arch);
  const bin = join(unpacked, "kubernetes/server/bin");
  for (const path of [bin, join(unpacked, "kubernetes/LICENSES")]) mkdirSync(path, { recursive: true });
  for (const name of SERVER) symlinkSync(pathOf(name), join(bin, name));
  symlinkSync(pathOf("coredns"), join(unpacked, "coredns"));
  writeFileSync(join(bin, "kube-apiserver.docker_tag"), `${version}\n`);
  const pack = (name: string, content: string, algorithm: string): string => {
    const flags = ["--dereference", "--hard-dereference", "--use-compress-program=gzip -1"];
    execFileSync("tar", [...flags, "-cf", name, "-C", unpacked, content], { cwd: directory });
    return execFileSync(`${algorithm}sum`, [name], { cwd: directory, encoding: "utf8" });
  };
  const [server, dns] = [
    `kubernetes-server-linux-${arch}.tar.gz`,
    `coredns_${SOURCES[1].version}_linux_${arch}.tgz`,
  ];
  // Kubernetes publishes only the digits, and CoreDNS also the file's name.
  writeFileSync(join(directory, `${server}.sha512`), pack(server, "kubernetes", "sha512").slice(0, 128));
  writeFileSync(join(directory, `${dns}.sha256`), pack(dns, "coredns", "sha256"));
}

/** Runs `npm run deb:kubernetes` against a web server with the files of `directory`. The packages and the lock file go there, too. */
export async function makePackages(directory: string, ...flags: readonly string[]): Promise<void> {
  const server = createServer(({ url = "" }, response) => {
    createReadStream(join(directory, basename(url)))
      .on("error", () => response.writeHead(404).end())
      .pipe(response);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const origin = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  writeFileSync(join(directory, "sources.json"), JSON.stringify(SOURCES).replace(/https:\/\/[^/]+/g, origin));
  const args = [MAKE_DEB, "--sources", "sources.json", "--cache", "cache", "--to", ".", ...flags];
  await promisify(execFile)(process.execPath, args, { cwd: directory }).finally(() => server.close());
}

/** Builds trivet-kubernetes in `directory`. Resolves with the package's path and the version of Kubernetes. */
export async function makeKubernetesPackage(directory: string, pathOf: (name: string) => string) {
  const [version = ""] =
    /\d+\.\d+\.\d+/.exec(execFileSync(pathOf("kubelet"), ["--version"], { encoding: "utf8" })) ?? [];
  const arch = process.arch.replace("x64", "amd64");
  mkdirSync(directory);
  writeArchives(directory, arch, `v${version}`, pathOf);
  await makePackages(directory, "--arch", arch);
  return {
    version,
    path: join(directory, readdirSync(directory).find((name) => name.endsWith(".deb")) ?? ""),
  };
}
