// `npm run deb`: a Debian package of what `npm run build` has made. It needs dpkg-deb, which every Debian has.
import { chmodSync, cpSync, readdirSync, readFileSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { parseArgs } from "node:util";
import { gzipSync } from "node:zlib";
import {
  buildDeb,
  controlField,
  isDocument,
  isPackage,
  makeDirectory,
  PROJECT,
  scratchDirectory,
  TO,
  trivet,
  VERSION,
} from "./package.mjs";

const LIBRARY = "usr/lib/trivet";
const UNITS = "usr/lib/systemd/system";
const buildDate = new Date(1_000 * Number(process.env["SOURCE_DATE_EPOCH"] ?? Date.now() / 1_000));

const { values: flags } = parseArgs({ options: { to: TO } });
const root = scratchDirectory();
addProgram();
addDocuments();
writeFileSync(join(make("DEBIAN"), "conffiles"), "/etc/trivet/trivet.yaml\n");
buildDeb(root, "packaging/debian", { VERSION }, { to: flags.to, compression: "xz" });

function addProgram() {
  add("dist", LIBRARY, (path) => !isPackage(path));
  for (const name of readdirSync(join(root, LIBRARY))) chmodSync(join(root, LIBRARY, name), 0o644);
  add("firmware-hooks", `${LIBRARY}/firmware-hooks`);
  symlinkSync("/usr/lib/trivet-node/node", join(root, LIBRARY, "node"));
  add("packaging/card.sh", `${LIBRARY}/card.sh`);
  for (const path of ["trivet.mjs", "addons.mjs", "fence.sh"].map((name) => join(root, LIBRARY, name))) {
    writeFileSync(
      path,
      readFileSync(path, "utf8").replace(/^#!\/usr\/bin\/env (?:-S )?node/, `#!/${LIBRARY}/node`),
    );
    chmodSync(path, 0o755);
  }
  symlinkSync("../lib/trivet/trivet.mjs", join(make("usr/bin"), "trivet"));
  for (const name of readdirSync(join(PROJECT, "systemd")).filter((each) => each.startsWith("trivet")))
    add(`systemd/${name}`, `${UNITS}/${name}`);
  add("systemd/kubelet-fence.conf", `${UNITS}/trivet-kube@kubelet.service.d/fence.conf`);
  add("configs/trivet.yaml", "etc/trivet/trivet.yaml");
  make("etc/trivet/artifact-keys");
  writeFileSync(join(make("usr/share/bash-completion/completions"), "trivet"), trivet("completion", "bash"));
  writeFileSync(join(make("usr/share/zsh/vendor-completions"), "_trivet"), trivet("completion", "zsh"));
}

function addDocuments() {
  const documents = "usr/share/doc/trivet";
  add("README.md", `${documents}/README.md`);
  add("docs", `${documents}/docs`, isDocument);
  add("examples", `${documents}/examples`);
  for (const name of ["mosquitto.conf", "mosquitto.acl"])
    add(`configs/${name}`, `${documents}/examples/${name}`);
  add("packaging/debian/lintian-overrides", "usr/share/lintian/overrides/trivet");
  const date = buildDate.toUTCString().replace("GMT", "+0000");
  const entry = `trivet (${VERSION}) unstable; urgency=medium\n\n  * Version ${VERSION}.\n\n -- ${maintainer()}  ${date}\n`;
  writePacked(join(root, documents, "changelog.gz"), entry);
  writePacked(join(make("usr/share/man/man1"), "trivet.1.gz"), manualPage());
}

/** What `trivet help` says, command by command, in the form that man(1) takes. */
function manualPage() {
  /** @param {string} text */
  const literal = (text) =>
    `.nf\n${text
      .trimEnd()
      .replaceAll("\\", "\\e")
      .replaceAll("-", "\\-")
      .replace(/^([.'])/gm, "\\&$1")}\n.fi\n`;
  const overview = trivet("help", "--all");
  /**
   * A section for each command that `help` lists, and for its subcommands.
   * @type {(help: string, path: string[]) => string[]}
   */
  const sections = (help, path) =>
    [...help.matchAll(/^ {2}(?!help )([a-z][a-z-]*) {2}/gm)].flatMap(([, name = ""]) => {
      const words = [...path, name];
      const text = trivet("help", ...words);
      return [`.SS trivet ${words.join(" ")}\n${literal(text)}`, ...sections(text, words)];
    });
  return [
    `.TH TRIVET 1 "${buildDate.toISOString().slice(0, 10)}" "trivet ${VERSION}" "User Commands"\n`,
    ".SH NAME\ntrivet \\- zero-ops edge agent for a highly available Kubernetes and SQL cluster\n",
    `.SH SYNOPSIS\n.B trivet\n.I COMMAND\n[\\fIFLAGS\\fR]\n.SH COMMANDS\n${literal(overview)}`,
    ...sections(overview, []),
  ].join("");
}

function maintainer() {
  return controlField(readFileSync(join(PROJECT, "packaging/debian/control"), "utf8"), "Maintainer");
}

/** @param {string} path */
function make(path) {
  return makeDirectory(root, path);
}

/**
 * Copies a file or a folder of the project into the package.
 * @param {string} from
 * @param {string} to
 * @param {(path: string) => boolean} [filter]
 */
function add(from, to, filter = () => true) {
  cpSync(join(PROJECT, from), join(root, to), { recursive: true, verbatimSymlinks: true, filter });
}

/**
 * @param {string} path
 * @param {string} text
 */
function writePacked(path, text) {
  writeFileSync(path, gzipSync(text, { level: 9 }));
}
