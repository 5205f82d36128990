// `npm run tarball`: the agent with a Node of its own, for boxes without a package manager, one tarball for each
// architecture. Node and the libraries below it, the C library included, are Debian's: so it runs on any distribution,
// but only in /opt/trivet, which is written into them. It needs mmdebstrap (which has apt check Debian's signatures) and
// patchelf.
import {
  cpSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  renameSync,
  statSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { basename, join } from "node:path";
import { parseArgs } from "node:util";
import { isPackage, PROJECT, RELEASE, run, scratchDirectory, TO, UNITS, VERSION } from "./package.mjs";

const HOME = "/opt/trivet";
/** Node's name of an architecture, and Debian's two. */
const ARCHITECTURES = {
  arm64: { debian: "arm64", libraries: "aarch64-linux-gnu" },
  armv7l: { debian: "armhf", libraries: "arm-linux-gnueabihf" },
  x64: { debian: "amd64", libraries: "x86_64-linux-gnu" },
};
const { values: flags } = parseArgs({
  options: {
    arch: { type: "string", multiple: true, default: Object.keys(ARCHITECTURES) },
    mirror: { type: "string" },
    to: TO,
  },
});
for (const arch of flags.arch) {
  if (!(arch in ARCHITECTURES))
    throw new Error(`--arch must be one of ${Object.keys(ARCHITECTURES).join(", ")}`);
  const directory = scratchDirectory();
  const debian = unpackDebianNode(ARCHITECTURES[arch].debian, join(directory, "debian"));
  const home = join(directory, HOME);
  addNode(debian, ARCHITECTURES[arch].libraries, home);
  addAgent(home);
  const file = join(flags.to, `trivet-${VERSION}-linux-${arch}.tar.xz`);
  pack(directory, file);
  process.stdout.write(`${file}: ${statSync(file).size} bytes\n`);
}

function unpackDebianNode(architecture, root) {
  // Nothing of it is run, so anybody may do it, on any architecture.
  const options = ["--variant=extract", "--mode=chrootless", "--include=nodejs", "--quiet"];
  // The packages' files stay: their names tell what is in the tarball.
  const keep = ["--skip=essential/unlink", "--skip=cleanup/apt"];
  const mirror = flags.mirror === undefined ? [] : [flags.mirror];
  run("mmdebstrap", `--architectures=${architecture}`, ...options, ...keep, RELEASE, root, ...mirror);
  return root;
}

function addNode(debian, architecture, home) {
  for (const name of ["bin", "lib"]) mkdirSync(join(home, name), { recursive: true });
  const node = join(home, "bin/node");
  cpSync(join(debian, "usr/bin/node"), node);
  const libraries = librariesOf(node, join(debian, "usr/lib", architecture));
  for (const library of libraries)
    cpSync(library, join(home, "lib", basename(library)), { dereference: true });
  // The kernel starts Node by its own loader, which finds all of its libraries here, those of libraries included.
  const loader = libraries.map((path) => basename(path)).find((name) => name.startsWith("ld-linux"));
  renameSync(join(home, "lib", loader), join(home, "lib/ld.so"));
  symlinkSync("ld.so", join(home, "lib", loader));
  replaceInBinary(node, /\/lib\d*\/ld-linux[^\0]+/g, () => `${HOME}/lib/ld.so`);
  run("patchelf", "--force-rpath", "--set-rpath", "$ORIGIN/../lib", node);
  // Parts of itself, which it reads at every start.
  const libnode = readdirSync(join(home, "lib")).find((name) => name.startsWith("libnode.so"));
  replaceInBinary(join(home, "lib", libnode), /\/usr\/share\/nodejs\/([\w./-]+\.js)/g, (script, path) => {
    cpSync(join(debian, script), join(home, "share", path), { dereference: true });
    return `${HOME}/share/${path}`;
  });

  const archives = readdirSync(join(debian, "var/cache/apt/archives")).filter((name) =>
    name.endsWith(".deb"),
  );
  const licences = join(home, "licences");
  cpSync("/usr/share/common-licenses", join(licences, "common-licenses"), {
    recursive: true,
    dereference: true,
  });
  writeFileSync(join(licences, "debian-packages.txt"), `${archives.join("\n")}\n`);
  for (const [name] of archives.map((archive) => archive.split("_")))
    cpSync(join(debian, "usr/share/doc", name, "copyright"), join(licences, name), { dereference: true });
}

/** All that a program is linked with, directly or not. */
function librariesOf(program, directory) {
  const found = new Set();
  const visit = (file) => {
    for (const name of run("patchelf", "--print-needed", file).trim().split("\n").filter(Boolean)) {
      const library = join(directory, name);
      if (found.has(library)) continue;
      found.add(library);
      visit(library);
    }
  };
  visit(program);
  return [...found];
}

/** Puts other texts into the room of those that are there. */
function replaceInBinary(file, pattern, replace) {
  const binary = readFileSync(file, "latin1");
  const changed = binary.replace(pattern, (...match) => replace(...match).padEnd(match[0].length, "\0"));
  if (changed === binary || changed.length !== binary.length)
    throw new Error(`Cannot patch ${file}: unexpected content`);
  writeFileSync(file, changed, "latin1");
}

function addAgent(home) {
  const program = join(home, "program");
  cpSync(join(PROJECT, "dist"), program, {
    recursive: true,
    filter: (path) => !isPackage(path),
  });
  const main = join(program, "trivet.mjs");
  rewrite(main, "#!/usr/bin/env node", `#!${HOME}/bin/node`);
  for (const name of ["trivet.yaml", "mosquitto.conf", "mosquitto.acl"])
    cpSync(join(PROJECT, "configs", name), join(home, "configs", name));
  const units = join(home, "systemd");
  for (const name of UNITS) cpSync(join(PROJECT, "systemd", name), join(units, name));
  for (const name of UNITS.filter((each) => each.endsWith(".service"))) {
    if (name !== "trivet-fence.service") rewrite(join(units, name), "/usr/bin/node", `${HOME}/bin/node`);
    rewrite(join(units, name), "/usr/lib/trivet", `${HOME}/program`);
    rewrite(join(units, name), "man:trivet(1)", `file:${HOME}/README.md`);
  }
  // What installs something here is up to the operator.
  const hooks = join(program, "firmware-hooks");
  cpSync(join(PROJECT, "firmware-hooks"), hooks, {
    recursive: true,
    verbatimSymlinks: true,
    filter: (path) => !/(?:50-backend|debian-packages|[/-]system)$/.test(path),
  });
  for (const name of ["README.md", "LICENSE", "docs", "examples"])
    cpSync(join(PROJECT, name), join(home, name), { recursive: true });
  for (const name of ["install.sh", "uninstall.sh"]) cpSync(join(PROJECT, "systemd", name), join(home, name));
}

function rewrite(file, from, to) {
  const text = readFileSync(file, "utf8");
  if (!text.includes(from)) throw new Error(`Cannot patch ${file}: ${from} not found`);
  writeFileSync(file, text.replaceAll(from, to));
}

/** The same bytes from the same files. The time is 1970, which no box's clock can be before. */
function pack(directory, file) {
  const same = [
    "--sort=name",
    "--mtime=@0",
    "--owner=0",
    "--group=0",
    "--numeric-owner",
    "--mode=u=rwX,go=rX",
  ];
  run("tar", "--directory", directory, ...same, "--xz", "--create", "--file", file, HOME.slice(1));
}
