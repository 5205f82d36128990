// `npm run deb`: a Debian package of what `npm run build` has made. It needs dpkg-deb, which every Debian has.
import {
  chmodSync,
  cpSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  statSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { join } from "node:path";
import { parseArgs } from "node:util";
import { gzipSync } from "node:zlib";
import { isPackage, PROJECT, run, scratchDirectory, TO, trivet, UNITS, VERSION } from "./package.mjs";

const SCRIPTS = ["postinst", "prerm", "postrm"];
const buildDate = new Date(1_000 * Number(process.env.SOURCE_DATE_EPOCH ?? Date.now() / 1_000));

const { values: flags } = parseArgs({ options: { to: TO } });
const root = scratchDirectory();
chmodSync(root, 0o755);
addProgram();
addDocuments();
addControl();
const file = join(flags.to, `trivet_${VERSION}_all.deb`);
run("dpkg-deb", "--build", "--root-owner-group", "-Zxz", root, file);
process.stdout.write(`${file}: ${statSync(file).size} bytes\n`);

function addProgram() {
  const library = make("usr/lib/trivet");
  for (const name of readdirSync(join(PROJECT, "dist")).filter((each) => !isPackage(each)))
    add(
      join("dist", name),
      join(library, name),
      ["trivet.mjs", "addons.mjs", "fence.sh"].includes(name) ? 0o755 : 0o644,
    );
  make("usr/bin");
  symlinkSync("../lib/trivet/trivet.mjs", join(root, "usr/bin/trivet"));
  const units = make("usr/lib/systemd/system");
  for (const name of UNITS) add(join("systemd", name), join(units, name));
  add(
    "systemd/kubelet-fence.conf",
    join(make("usr/lib/systemd/system/trivet-kube@kubelet.service.d"), "fence.conf"),
  );
  const hooks = join(library, "firmware-hooks");
  cpSync(join(PROJECT, "firmware-hooks"), hooks, { recursive: true, verbatimSymlinks: true });
  run("chmod", "--recursive", "u=rwX,go=rX", hooks);
  add("configs/trivet.yaml", join(make("etc/trivet"), "trivet.yaml"));
  make("etc/trivet/artifact-keys");
  writeFileSync(join(make("usr/share/bash-completion/completions"), "trivet"), trivet("completion", "bash"));
  writeFileSync(join(make("usr/share/zsh/vendor-completions"), "_trivet"), trivet("completion", "zsh"));
}

function addDocuments() {
  const documents = make("usr/share/doc/trivet");
  add("systemd/debian/copyright", join(documents, "copyright"));
  add("README.md", join(documents, "README.md"));
  cpSync(join(PROJECT, "docs"), join(documents, "docs"), {
    recursive: true,
    filter: (path) => !path.endsWith(".mjs"),
  });
  add("systemd/debian/lintian-overrides", join(make("usr/share/lintian/overrides"), "trivet"));
  const examples = make("usr/share/doc/trivet/examples");
  cpSync(join(PROJECT, "examples"), examples, { recursive: true });
  run("chmod", "--recursive", "u=rwX,go=rX", documents);
  for (const name of ["mosquitto.conf", "mosquitto.acl"]) add(join("configs", name), join(examples, name));
  const date = buildDate.toUTCString().replace("GMT", "+0000");
  const entry = `trivet (${VERSION}) unstable; urgency=medium\n\n  * Version ${VERSION}.\n\n -- ${maintainer()}  ${date}\n`;
  writePacked(join(documents, "changelog.gz"), entry);
  writePacked(join(make("usr/share/man/man1"), "trivet.1.gz"), manualPage());
}

function addControl() {
  const control = make("DEBIAN");
  const kib = Math.ceil(sizeOf(root) / 1_024);
  const text = readFileSync(join(PROJECT, "systemd/debian/control"), "utf8");
  writeFileSync(join(control, "control"), text.replace("@VERSION@", VERSION).replace("@SIZE@", String(kib)));
  writeFileSync(join(control, "conffiles"), "/etc/trivet/trivet.yaml\n");
  for (const name of SCRIPTS) add(join("systemd/debian", name), join(control, name), 0o755);
}

/** What `trivet help` says, command by command, in the form that man(1) takes. */
function manualPage() {
  const literal = (text) =>
    `.nf\n${text
      .trimEnd()
      .replaceAll("\\", "\\e")
      .replaceAll("-", "\\-")
      .replace(/^([.'])/gm, "\\&$1")}\n.fi\n`;
  const overview = trivet("help");
  /** A section for each command that `help` lists, and for its subcommands. */
  const sections = (help, path) =>
    [...help.matchAll(/^ {2}(?!help )([a-z][a-z-]*) {2}/gm)].flatMap(([, name]) => {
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
  return /^Maintainer: (.*)$/m.exec(readFileSync(join(PROJECT, "systemd/debian/control"), "utf8"))[1];
}

function make(path) {
  mkdirSync(join(root, path), { recursive: true });
  return join(root, path);
}

/** With the rights that it is to have, whatever they are here. */
function add(from, to, mode = 0o644) {
  cpSync(join(PROJECT, from), to);
  chmodSync(to, mode);
}

function writePacked(path, text) {
  writeFileSync(path, gzipSync(text, { level: 9 }), { mode: 0o644 });
}

function sizeOf(directory) {
  return readdirSync(directory, { withFileTypes: true }).reduce((sum, entry) => {
    const path = join(directory, entry.name);
    return sum + (entry.isDirectory() ? sizeOf(path) : entry.isFile() ? statSync(path).size : 0);
  }, 0);
}
