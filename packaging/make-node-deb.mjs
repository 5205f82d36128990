// Downloads upstream's Node, and builds the Debian package trivet-node for each architecture. It takes the same flags as
// make-kubernetes-deb.mjs.
import { readdirSync, renameSync } from "node:fs";
import { join } from "node:path";
import { buildDeb, fail, makeDirectory, scratchDirectory, VERSION } from "./package.mjs";
import { parseFlags, unpackUpstream } from "./upstream.mjs";

const flags = parseFlags("node");
for (const arch of flags.arch) {
  const unpacked = await unpackUpstream(arch.replace("amd64", "x64"), flags);
  // The archive has one directory, node-vVERSION-linux-ARCH.
  const [name = ""] = readdirSync(unpacked);
  const release =
    /^node-v([\d.]+)-/.exec(name)?.[1] ?? fail(`The archive holds "${name}", which is not Node.`);
  const root = scratchDirectory();
  renameSync(join(unpacked, name, "bin/node"), join(makeDirectory(root, "usr/lib/trivet-node"), "node"));
  renameSync(
    join(unpacked, name, "LICENSE"),
    join(makeDirectory(root, "usr/share/doc/trivet-node"), "LICENSE"),
  );
  const fields = { VERSION: `${release}+${VERSION}`, ARCH: arch };
  buildDeb(root, "packaging/node", fields, { to: flags.to, compression: "zstd" });
}
