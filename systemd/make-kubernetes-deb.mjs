// `npm run deb:kubernetes -- [--arch ARCH]... [--sources FILE] [--cache DIR] [--to DIR]`: downloads upstream's Kubernetes and CoreDNS, and
// builds a Debian package of them for each architecture. The first download of an archive records upstream's checksum in a lock file beside
// the sources, and later ones must match it.
import { createHash } from "node:crypto";
import {
  chmodSync,
  cpSync,
  createReadStream,
  existsSync,
  mkdirSync,
  readFileSync,
  renameSync,
  statSync,
  writeFileSync,
} from "node:fs";
import { writeFile } from "node:fs/promises";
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
/** The flags and settings of `agent/privileged/kubernetes-host/programs.ts` are for these. 1.35 is the last one for containerd 1. */
const RELEASES = /^v(1\.3[345]\.\d+)$/;
const DOWNLOAD_MS = 3_600_000;
const SOURCES = join(PROJECT, "systemd/kubernetes");

try {
  const options = {
    arch: { type: "string", multiple: true, default: ARCHITECTURES },
    sources: { type: "string", default: join(PROJECT, "configs/kubernetes.json") },
    cache: { type: "string", default: join(PROJECT, "node_modules/.cache/kubernetes") },
    to: TO,
  };
  const { values } = parseArgs({ options });
  for (const arch of values.arch) await makePackage(arch, values);
} catch (error) {
  process.stderr.write(`${error.message}\n`);
  process.exitCode = 1;
}

async function makePackage(arch, { sources, cache, to }) {
  if (!ARCHITECTURES.includes(arch)) throw new Error(`--arch must be ${ARCHITECTURES.join(" or ")}.`);
  const archives = [];
  for (const { version, url, checksum } of JSON.parse(readFileSync(sources, "utf8"))) {
    const source = url.replaceAll("VERSION", version).replaceAll("ARCH", arch);
    archives.push(
      await download(source, checksum, join(cache, version), sources.replace(/(\.json)?$/, ".lock.json")),
    );
  }
  const unpacked = scratchDirectory();
  for (const path of archives) run("tar", "--no-same-owner", "-xzf", path, "-C", unpacked);
  const bin = join(unpacked, "kubernetes/server/bin");
  const tag = readFileSync(join(bin, "kube-apiserver.docker_tag"), "utf8").trim();
  const release = RELEASES.exec(tag)?.[1];
  if (release === undefined)
    throw new Error(`${archives[0]} is Kubernetes ${tag}, but it must be 1.33, 1.34 or 1.35.`);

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
  for (const name of ["preinst", "postinst", "prerm", "postrm"]) {
    cpSync(join(SOURCES, "debian", name), join(control, name));
    chmodSync(join(control, name), 0o755);
  }
  mkdirSync(to, { recursive: true });
  const file = join(to, `trivet-kubernetes_${version}_${arch}.deb`);
  // A small board unpacks zstd many times faster than xz.
  run("dpkg-deb", "--build", "--root-owner-group", "-Zzstd", root, file);
  process.stdout.write(`${file}: ${statSync(file).size} bytes\n`);
}

/** Returns the path of the verified archive. Upstream publishes its checksum at the archive's URL, plus a dot and the algorithm's name. */
async function download(url, algorithm, directory, lockFile) {
  const path = join(directory, basename(url));
  const key = `${basename(directory)}/${basename(url)}`;
  const lock = existsSync(lockFile) ? JSON.parse(readFileSync(lockFile, "utf8")) : {};
  const wanted = lock[key] ?? (await (await get(`${url}.${algorithm}`)).text()).trim().split(/\s/)[0];
  const isIntact = async () => {
    const hash = createHash(algorithm);
    for await (const chunk of createReadStream(path)) hash.update(chunk);
    return hash.digest("hex") === wanted;
  };
  if (!existsSync(path) || !(await isIntact())) {
    mkdirSync(directory, { recursive: true });
    await writeFile(path, (await get(url)).body);
    const origin = key in lock ? `in ${lockFile}` : "that upstream has published";
    if (!(await isIntact()))
      throw new Error(`${url} does not match the checksum ${origin}, so no package was built.`);
  }
  writeFileSync(lockFile, `${JSON.stringify({ ...lock, [key]: wanted }, null, 2)}\n`);
  return path;
}

async function get(url) {
  const response = await fetch(url, { signal: AbortSignal.timeout(DOWNLOAD_MS) }).catch((error) => ({
    status: (error.cause ?? error).message,
  }));
  if (!response.ok) throw new Error(`Cannot download ${url}: ${response.status}`);
  return response;
}
