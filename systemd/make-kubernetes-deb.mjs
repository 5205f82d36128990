// `npm run deb:kubernetes -- --from DIR --sums FILE`: a Debian package of upstream's Kubernetes and CoreDNS, for each architecture
// whose archives are in DIR. FILE has upstream's checksums, as sha512sum prints them. The packages go to dist/, or --to DIR.
import { createHash } from "node:crypto";
import {
  chmodSync,
  cpSync,
  createReadStream,
  existsSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  renameSync,
  statSync,
  writeFileSync,
} from "node:fs";
import { basename, join } from "node:path";
import { parseArgs } from "node:util";
import { PROJECT, run, scratchDirectory, TO, VERSION } from "./package.mjs";

const ARCHITECTURES = ["amd64", "arm64"];
const PROGRAMS = [
  "kube-apiserver",
  "kube-controller-manager",
  "kube-scheduler",
  "kube-proxy",
  "kubelet",
  "kubectl",
];
/** The flags and settings of `agent/kubernetes/host/programs.ts` are for these. 1.35 is the last one for containerd 1. */
const RELEASES = /^v(1\.3[45]\.\d+)$/;
/** By the number of hexadecimal digits. CoreDNS publishes only SHA-256. */
const HASHES = { 128: "sha512", 64: "sha256" };
const SOURCES = join(PROJECT, "systemd/kubernetes");

try {
  const text = { type: "string" };
  const { values } = parseArgs({ options: { from: text, sums: text, to: TO } });
  if (!values.from || !values.sums)
    throw new Error("usage: npm run deb:kubernetes -- --from DIR --sums FILE [--to DIR]");
  const found = ARCHITECTURES.filter((arch) => existsSync(join(values.from, serverArchiveOf(arch))));
  if (found.length === 0)
    throw new Error(`${values.from} has no ${ARCHITECTURES.map(serverArchiveOf).join(" or ")}.`);
  for (const arch of found) await makePackage(arch, values);
} catch (error) {
  process.stderr.write(`${error.message}\n`);
  process.exitCode = 1;
}

function serverArchiveOf(arch) {
  return `kubernetes-server-linux-${arch}.tar.gz`;
}

async function makePackage(arch, { from, sums, to }) {
  const dns = readdirSync(from).filter((name) => new RegExp(`^coredns_.*_linux_${arch}\\.tgz$`).test(name));
  if (dns.length !== 1)
    throw new Error(`Expected one coredns_VERSION_linux_${arch}.tgz in ${from}, found ${dns.length}.`);
  const archives = [serverArchiveOf(arch), ...dns].map((name) => join(from, name));
  for (const path of archives) await verify(path, readFileSync(sums, "utf8"));
  const unpacked = scratchDirectory();
  for (const path of archives) run("tar", "--no-same-owner", "-xzf", path, "-C", unpacked);
  const bin = join(unpacked, "kubernetes/server/bin");
  const tag = readFileSync(join(bin, "kube-apiserver.docker_tag"), "utf8").trim();
  const release = RELEASES.exec(tag)?.[1];
  if (release === undefined)
    throw new Error(`${archives[0]} is Kubernetes ${tag}, but it must be 1.34 or 1.35.`);

  const root = scratchDirectory();
  const make = (path) => mkdirSync(join(root, path), { recursive: true }) && join(root, path);
  const library = make("usr/lib/trivet/kubernetes");
  for (const name of PROGRAMS) renameSync(join(bin, name), join(library, name));
  renameSync(join(unpacked, "coredns"), join(library, "coredns"));
  cpSync(join(SOURCES, "reserve-disk.sh"), join(library, "reserve-disk.sh"));
  cpSync(join(SOURCES, "units"), make("usr/lib/systemd/system"), { recursive: true });
  writeFileSync(join(make("usr/lib/sysusers.d"), "trivet-kubernetes.conf"), "g trivet-kubernetes -\n");
  const documents = make("usr/share/doc/trivet-kubernetes");
  cpSync(join(SOURCES, "debian/copyright"), join(documents, "copyright"));
  renameSync(join(unpacked, "kubernetes/LICENSES"), join(documents, "LICENSES"));
  run("chmod", "--recursive", "u=rwX,go=rX", root);

  const version = `${release}+${VERSION}`;
  const fields = {
    VERSION: version,
    TRIVET: VERSION,
    ARCH: arch,
    SIZE: Number.parseInt(run("du", "-sk", root), 10),
  };
  const control = make("DEBIAN");
  chmodSync(control, 0o755);
  const template = readFileSync(join(SOURCES, "debian/control"), "utf8");
  writeFileSync(
    join(control, "control"),
    template.replace(/@(\w+)@/g, (_, name) => fields[name]),
  );
  for (const name of ["postinst", "prerm", "postrm"]) {
    cpSync(join(SOURCES, "debian", name), join(control, name));
    chmodSync(join(control, name), 0o755);
  }
  mkdirSync(to, { recursive: true });
  const file = join(to, `trivet-kubernetes_${version}_${arch}.deb`);
  // A small board unpacks zstd many times faster than xz.
  run("dpkg-deb", "--build", "--root-owner-group", "-Zzstd", root, file);
  process.stdout.write(`${file}: ${statSync(file).size} bytes\n`);
}

async function verify(path, sums) {
  const name = basename(path);
  const lines = sums.split("\n").map((line) => line.trim().split(/\s+\*?/));
  const [wanted = ""] = lines.find(([, listed = ""]) => basename(listed) === name) ?? [];
  const algorithm = HASHES[wanted.length];
  if (algorithm === undefined)
    throw new Error(`The list of checksums has no SHA-512 or SHA-256 for ${name}.`);
  const hash = createHash(algorithm);
  for await (const chunk of createReadStream(path)) hash.update(chunk);
  if (hash.digest("hex") !== wanted.toLowerCase())
    throw new Error(`${path} does not match its checksum, so no package was built. Download the file again.`);
}
