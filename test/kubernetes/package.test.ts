import { spawnSync } from "node:child_process";
import { appendFileSync, existsSync, readdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { type Test, t } from "tap";
import { MAKE_DEB, writeArchives } from "./archives.ts";

const skip = existsSync("/usr/bin/dpkg-deb") ? false : "it needs dpkg-deb";

/**
 * Builds the packages from archives with a stand-in for each program. `change` may corrupt the archives, and returns the checksum
 * list to use.
 */
function make(t: Test, version: string, change = (_directory: string, sums: string): string => sums) {
  const directory = t.testdir({ out: {} });
  const sums = ["amd64", "arm64"]
    .map((arch) => writeArchives(directory, arch, version, () => "/bin/true"))
    .join("");
  writeFileSync(join(directory, "sums"), change(directory, sums));
  const flags = ["--from", ".", "--sums", "sums", "--to", "out"];
  const { status, stderr } = spawnSync(process.execPath, [MAKE_DEB, ...flags], {
    cwd: directory,
    encoding: "utf8",
  });
  return {
    status,
    stderr,
    made: readdirSync(join(directory, "out")).map((name) => join(directory, "out", name)),
  };
}

t.test("deb:kubernetes makes a package for each architecture", { skip }, async (t) => {
  const { status, made } = make(t, "v1.34.3");
  t.equal(status, 0);
  t.match(made, [/trivet-kubernetes_1\.34\.3\+.*_amd64\.deb$/, /_arm64\.deb$/]);
  const show = (...args: readonly string[]): string =>
    spawnSync("dpkg-deb", args, { encoding: "utf8" }).stdout;
  t.equal(show("--field", made[1] ?? "", "Architecture"), "arm64\n");
  t.match(
    show("--contents", made[1] ?? ""),
    /-rwxr-xr-x root\/root .* \.\/usr\/lib\/trivet\/kubernetes\/kubelet\n/,
  );
});

t.test("deb:kubernetes refuses an archive that does not match its checksum", { skip }, async (t) => {
  const spoil = (directory: string, sums: string): string => {
    appendFileSync(join(directory, "kubernetes-server-linux-amd64.tar.gz"), "x");
    return sums;
  };
  t.match(make(t, "v1.34.3", spoil), {
    status: 1,
    stderr: /amd64.tar.gz does not match its checksum/,
    made: { length: 0 },
  });
});

t.test("deb:kubernetes refuses an archive that is not in the list", { skip }, async (t) => {
  const { status, stderr } = make(t, "v1.34.3", (_, sums) => sums.replace(/^.*coredns.*$/m, ""));
  t.match(
    { status, stderr },
    { status: 1, stderr: /no SHA-512 or SHA-256 for coredns_1.0.0_linux_amd64.tgz/ },
  );
});

t.test("deb:kubernetes refuses a release that the agent does not know", { skip }, async (t) => {
  t.match(make(t, "v1.36.0"), { status: 1, stderr: /v1.36.0, but it must be 1.34 or 1.35/ });
});
